"""A long elastic job on emulated hosts under faults. See `python -m benchmarks.soak --help`."""
