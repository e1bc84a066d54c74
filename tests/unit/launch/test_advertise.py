"""`--advertise HOST[:PORT]` determines the endpoint that workers dial."""

from __future__ import annotations

import pytest

from ps.errors import ConfigError
from ps.launch.advertise import advertised_endpoint


@pytest.mark.parametrize(
    ("advertise", "expected"),
    [
        ("", "tcp://0.0.0.0:7071"),
        ("node3", "tcp://node3:7071"),
        ("node3:31000", "tcp://node3:31000"),
        ("2001:db8::1", "tcp://[2001:db8::1]:7071"),
        ("[2001:db8::1]", "tcp://[2001:db8::1]:7071"),
        ("[2001:db8::1]:31000", "tcp://[2001:db8::1]:31000"),
    ],
)
def test_advertised_address_replaces_the_bound_one(advertise: str, expected: str) -> None:
    assert advertised_endpoint(advertise, "tcp://0.0.0.0:7071") == expected


@pytest.mark.parametrize("advertise", ["node3:", ":7071", "node3:70000", "node3:1:2", "tcp://node3:1", "0.0.0.0"])
def test_address_that_cannot_be_dialed_is_refused(advertise: str) -> None:
    with pytest.raises(ConfigError, match="--advertise: expected"):
        advertised_endpoint(advertise, "tcp://0.0.0.0:7071")
