"""A parameter server: owns one shard of the model, applies pushes and answers pulls."""
