"""Optional features are registered with the worker's event loop only while they are in use."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from ps.client.client import Client
from ps.messages import (
    EnrollReply,
    LeaseDeferred,
    LeaseGranted,
    P2PAck,
    P2PMessage,
    PeerEnded,
    PeerFactors,
    PeerStarted,
    PlaceSlices,
    PullReply,
)
from ps.messages.collectives import CollectiveDone
from ps.messages.outage import Dropped, KeepWaiting
from ps.messages.state_transfer import ModelWanted, StateDownload, StateUploadAck, StateWanted
from tests.sim.helpers import simulate


def registered(client: Client) -> tuple[set[type], int]:
    """Return the message types that optional features handle, and the number of feature timers."""
    features = client._worker.features
    handled = {*features.from_controller, *features.from_servers, *features.from_workers}
    always = {StateDownload, StateUploadAck, StateWanted, Dropped, EnrollReply, KeepWaiting}  # for joins and outages
    always |= {CollectiveDone, ModelWanted}  # for collectives and readers
    return handled - always, len(features.timers)


@pytest.mark.parametrize(
    ("options", "handled", "timers"),
    [
        ({}, set(), 0),
        ({"parts": 2}, {PeerStarted, PeerEnded, PlaceSlices, P2PMessage, P2PAck}, 1),
        ({"factors": "workers"}, {PeerStarted, PeerEnded, PullReply, PeerFactors}, 1),
    ],
)
def test_only_configured_features_are_registered(options: dict[str, Any], handled: set[type], timers: int) -> None:
    assert simulate(registered, seed=1, workers=2, **options).results == [(handled, timers)] * 2


def test_probe_unregisters_and_datasets_share_lease_handlers() -> None:
    def train(client: Client) -> tuple[set[type], int]:
        client.register({"w": np.zeros(2)})
        client.measure_link()
        for name, size in (("train", 4), ("test", 2)):
            assert client.leases(name, 100, 1, size).take(5.0) == (0, size)
        return registered(client)

    assert simulate(train, seed=1, workers=1).results == [({LeaseGranted, LeaseDeferred}, 0)]
