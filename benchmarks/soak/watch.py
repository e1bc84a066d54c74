"""Print a line of JSON whenever a job's primaries, unprotected shards or repeated examples change.

Usage: python -m benchmarks.soak.watch ADDRESS KEY_FILE
"""

from __future__ import annotations

import json
import sys
import time
from contextlib import suppress

from ps.control.admin_client import fetch_status
from ps.errors import DeadlineError
from ps.transport.key import key_of_environment

POLL_S = 0.5


def main() -> None:
    address, key, previous = sys.argv[1], key_of_environment(sys.argv[2]), None
    while True:
        with suppress(DeadlineError):
            status = fetch_status(address, key=key)
            shards = status["servers"]
            state = {
                "primaries": [shard["host"] for shard in shards],
                "repeated": sum(dataset["repeated"] for dataset in status["data"]),
                "unprotected": [shard["shard"] for shard in shards if not shard["protected"]],
            }
            if state != previous:
                print(json.dumps({"time": time.strftime("%X"), "at": time.monotonic(), **state}), flush=True)
            previous = state
        time.sleep(POLL_S)


if __name__ == "__main__":
    main()
