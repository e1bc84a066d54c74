"""Performance prediction: profile a training script, simulate its timing at scale, and recommend settings."""
