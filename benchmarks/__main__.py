"""The entry point of `python -m benchmarks` and `make bench`."""

import sys

from benchmarks.harness import main

sys.exit(main())
