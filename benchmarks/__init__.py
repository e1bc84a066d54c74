"""Benchmarks for `ps`. `python -m benchmarks` runs the `bench_*.py` suites; other benchmarks are standalone."""
