"""An evaluator that prints every new parameter version, including the final one."""

import ps

version, last = 0, False
with ps.connect("reader") as reader:
    while not last:
        last = reader.should_stop
        snapshot = reader.snapshot(have=version)
        if snapshot is not None:
            assert snapshot.version > version
            version = snapshot.version
            print("sees", *sorted({float(x) for array in snapshot.values.values() for x in array.flat}), flush=True)
