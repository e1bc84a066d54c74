"""A one-element training loop that `ps.predict.fit_cost_model` runs to measure the fixed cost per message."""

from __future__ import annotations

from contextlib import suppress

import numpy as np

import ps


def main() -> None:
    """Pull, push and tick until the job stops."""
    params = {"w": np.zeros(1, np.float32)}
    with ps.connect() as client, suppress(ps.StoppedError):
        client.register(params)
        while not client.should_stop:
            client.pull()
            client.push(params)
            client.tick()


if __name__ == "__main__":
    main()
