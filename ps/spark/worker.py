"""The worker entry point for `ps.spark.Estimator.fit`: `python -m ps.spark.worker package.module:function`."""

from __future__ import annotations

import os
import sys

import pyarrow as pa

import ps
from ps.spark.columns import columns_to_arrays, import_function


def main() -> None:
    """Run the user's training function on this Spark task's partition."""
    train = import_function("train", sys.argv[1])
    with pa.memory_map(os.environ["PS_PARTITION"]) as file:
        data = columns_to_arrays(pa.ipc.open_file(file).read_all())
        with ps.connect() as client:
            train(client, data)


if __name__ == "__main__":
    main()
