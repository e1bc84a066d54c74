"""`LocalCluster` shutdown: killed workers and servers, timeouts, interrupts and `close`."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import ps
from ps.worker.ops import registration
from tests.integration.helpers import (
    DEADLINE_S,
    assert_equal,
    live_ps_threads,
    make_cluster,
    train_until_stopped,
    training_loop,
)

CHECKOUT = Path(__file__).resolve().parents[2]
MODELS = ["bsp", "ssp:staleness=1", "async"]


# ---- crashes --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("model_name", MODELS)
def test_killed_worker_is_dropped_and_the_rest_finishes(seed: int | None, model_name: str) -> None:
    def crash(client: ps.Client, _: Any) -> None:
        if client.rank == 1 and client.clock == 4:
            local.kill("worker:1")

    with make_cluster(seed, workers=3, servers=2, consistency=model_name) as local:
        first, killed, third = local.run(training_loop(10, crash), timeout=DEADLINE_S)
        assert killed is None
        if not model_name.startswith("ssp"):  # under ssp each may read its own cache
            assert_equal(first, third)
        states = [(worker["state"], worker["clock"]) for worker in local.status()["workers"]]
        assert states[0] == states[2] == ("done", 10) and states[1][0] == "lost" and states[1][1] <= 4


@pytest.mark.parametrize("model_name", ["bsp", "ssp:staleness=1"])
def test_job_fails_if_lost_worker_does_not_restart(seed: int | None, model_name: str) -> None:
    def crash(client: ps.Client, _: Any) -> None:
        if client.rank == 1 and client.clock == 4:
            local.kill("worker:1")

    options = {"on_worker_loss": "wait", "restart_s": 0.2}
    text = r"worker 1 was lost at clock \d and was not replaced within 0.2 s"
    with (
        make_cluster(seed, workers=3, consistency=model_name, **options) as local,
        pytest.raises(ps.StoppedError, match=text),
    ):
        local.run(training_loop(10, crash), timeout=DEADLINE_S)


def test_async_workers_do_not_wait_for_restart(seed: int | None) -> None:
    def train(client: ps.Client) -> int:
        client.register({"w": np.zeros(3, np.float32)})
        for _ in range(10):
            client.pull()
            client.push({"w": np.ones(3, np.float32)})
            client.tick()
            if client.rank == 1 and client.clock == 4:
                local.kill("worker:1")
        return client.clock

    with make_cluster(seed, workers=3, consistency="async", on_worker_loss="wait") as local:
        assert local.run(train, timeout=DEADLINE_S) == [10, None, 10]


@pytest.mark.parametrize("model_name", MODELS)
def test_killed_server_fails_job_and_reports_lost_slices(seed: int | None, model_name: str) -> None:
    ended: list[type[BaseException]] = []

    def crash(client: ps.Client, _: Any) -> None:
        if client.rank == 1 and client.clock == 4:
            local.kill("server:0")

    def train(client: ps.Client) -> None:
        try:
            training_loop(1000, crash)(client)
        except BaseException as error:
            ended.append(type(error))
            raise

    with make_cluster(seed, workers=3, servers=2, consistency=model_name) as local:
        pattern = r"server 0 was lost \(it was killed\|its process was killed\) with the only copy of"
        with pytest.raises(ps.StoppedError, match=pattern.replace(r"\|", "|")) as raised:
            local.run(train, timeout=DEADLINE_S)
        assert "bundle of 2 ('w' ...)" in str(raised.value) and "restart the job" in str(raised.value)
        assert ended == [ps.StoppedError] * 3
        with pytest.raises((ps.StoppedError, ps.DeadlineError), match="server 0"):
            local.pull(timeout=5.0)
        local.kill("server:0")  # killing twice is harmless


def test_kill_from_main_thread_during_run(seed: int | None) -> None:
    started = threading.Event()

    def train(client: ps.Client) -> int:
        client.register({"w": np.zeros(3, np.float32)})
        while not client.should_stop:
            client.push_pull({"w": np.ones(3, np.float32)})
            started.set()
        return client.clock

    with make_cluster(seed, workers=3) as local:
        local.start(train)
        assert started.wait(DEADLINE_S)
        local.kill("worker:2")
        local.kill("worker:2")
        local.stop("enough")
        assert local.results(timeout=DEADLINE_S)[2] is None


@pytest.mark.parametrize(
    "peer", ["worker:2", "server:1", "worker", "worker:x", "worker:-1", "worker:²", "controller", ""]
)
def test_kill_of_unknown_peer_lists_valid_peers(seed: int | None, peer: str) -> None:
    with make_cluster(seed) as local:
        local.run(lambda client: None, timeout=DEADLINE_S)
        with pytest.raises(ps.ConfigError, match="kill: expected one of worker:0 to worker:1, server:0 to server:0"):
            local.kill(peer)


# ---- deadlines and shutdown -----------------------------------------------------------------------------------------


def test_results_timeout_names_running_workers(seed: int | None) -> None:
    release = threading.Event()

    def train(client: ps.Client) -> None:
        client.register({"w": np.zeros(3, np.float32)})
        client.push_pull({"w": np.ones(3, np.float32)})
        if client.rank == 1:
            release.wait(DEADLINE_S)  # in the simulator this blocks all workers

    with make_cluster(seed, timeout_s=2.0) as local:
        local.start(train)
        with pytest.raises(ps.DeadlineError, match=r"After 0.5 s, train has not returned in .*worker 1 \(at clock 1\)"):
            local.results(timeout=0.5)
        release.set()
        assert local.results(timeout=DEADLINE_S) == [None, None]


def test_blocked_simulation_raises_with_explanation() -> None:
    inside, release = threading.Event(), threading.Event()

    def train(client: ps.Client) -> None:
        inside.set()
        release.wait(DEADLINE_S)

    with make_cluster(1, timeout_s=0.2) as local:
        local.start(train)
        assert inside.wait(DEADLINE_S)
        with pytest.raises(ps.DeadlineError, match=r"Virtual time has not advanced .*only one worker runs at a time"):
            local.status()
        release.set()
        local.results(timeout=DEADLINE_S)


def test_simulation_without_events_raises() -> None:
    def train(client: ps.Client) -> None:
        client.register({"w": np.zeros(3, np.float32)})
        client.spend(float("inf"))

    with make_cluster(1) as local:
        local.start(train)
        with pytest.raises(ps.DeadlineError, match="The simulation has no events left"):
            local.results()


def test_close_ends_workers_that_still_run(seed: int | None) -> None:
    running = threading.Event()

    def train(client: ps.Client) -> None:
        client.register({"w": np.zeros(3, np.float32)})
        running.set()
        if client.rank == 0:
            client.spend(10_000.0)
        else:
            until_stopped_or_killed(client)

    def until_stopped_or_killed(client: ps.Client) -> None:
        while True:
            client.spend(0.001)
            client.log(at=client.clock)

    with make_cluster(seed) as local:
        local.start(train)
        assert running.wait(DEADLINE_S)
    assert live_ps_threads() == []
    with pytest.raises(ps.StoppedError, match=r"closed while workers \[0, 1\] were running"):
        local.results()


def test_calls_before_start_and_after_close_raise(seed: int | None) -> None:
    with make_cluster(seed) as local:
        with pytest.raises(ps.ConfigError, match="pull: No job has started"):
            local.pull()
        with pytest.raises(ps.ConfigError, match="kill: No job has started"):
            local.kill("worker:0")
        with pytest.raises(ps.ConfigError, match="results: No job has started"):
            local.results()
        with pytest.raises(ps.ConfigError, match="run: timeout: expected seconds > 0, or None for no limit, got 0"):
            local.run(train_until_stopped, timeout=0)
        with pytest.raises(ps.ConfigError, match="expected a function that takes a client, got 3"):
            local.run(3)  # type: ignore[arg-type]
        assert local.run(lambda client: 1, timeout=DEADLINE_S) == [1, 1]
    local.close()
    for call in (local.pull, lambda: local.kill("worker:0"), local.stop, lambda: local.start(train_until_stopped)):
        with pytest.raises(ps.ConfigError, match="This cluster is closed"):
            call()
    assert local.status()["stopped"] == "all workers are done" and local.results() == [1, 1] and local.checksum()


def test_train_may_close_its_own_cluster(seed: int | None) -> None:
    local = make_cluster(seed)
    local.start(lambda client: local.close())
    with pytest.raises(ps.StoppedError, match="closed while workers"):
        local.results(timeout=DEADLINE_S)
    local.close()


INTERRUPTED = """
import signal, sys, threading
import numpy as np
import ps

signal.signal(signal.SIGINT, signal.default_int_handler)  # background jobs of a shell ignore SIGINT

def train(client):
    client.register({"w": np.zeros(3, np.float32)})
    while True:
        client.push_pull({"w": np.ones(3, np.float32)})
        if client.rank == 0 and client.clock == 3:
            print("training", flush=True)

try:
    with ps.LocalCluster(workers=2, seed=eval(sys.argv[1])) as cluster:
        cluster.run(train)
except KeyboardInterrupt:
    print("interrupted,", threading.active_count(), "thread", flush=True)
"""


def test_keyboard_interrupt_stops_run_and_threads(seed: int | None) -> None:
    command = [sys.executable, "-c", INTERRUPTED, str(seed)]
    environment = {**os.environ, "PYTHONPATH": str(CHECKOUT)}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None and process.stdout.readline() == "training\n"
            process.send_signal(signal.SIGINT)
            assert process.communicate(timeout=DEADLINE_S)[0] == "interrupted, 1 thread\n"
        finally:
            process.kill()
    assert process.returncode == 0


def test_repeated_clusters_leak_no_threads(seed: int | None, tmp_path: Path) -> None:
    before = threading.active_count()
    for attempt in range(8):
        with make_cluster(
            seed, servers=2, workers=3, checkpoint_dir=str(tmp_path), checkpoint_every="1clocks"
        ) as local:
            if attempt % 4 == 0:
                local.run(partial(training_loop(2)), timeout=DEADLINE_S)
                local.pull()
            elif attempt % 4 == 1:
                with pytest.raises(ZeroDivisionError):
                    local.run(lambda client: 1 // 0, timeout=DEADLINE_S)
            elif attempt % 4 == 2:
                local.start(train_until_stopped)
        assert live_ps_threads() == [] and threading.active_count() == before


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"workers": 0}, "workers: expected greater than or equal to 1, got 0"),
        ({"servers": "two"}, "servers: expected a number >= 1, or colocated, got 'two'"),
        ({"consistensy": "bsp"}, "consistensy: expected one of .*consistency.*got an unknown option"),
        ({"consistency": "bulk"}, "consistency: expected one of async, .*, ssp or package.module:Class, got 'bulk'"),
        ({"consistency": "ssp:staleness=-1"}, "consistency: ssp: staleness: expected greater than or equal to 0"),
        ({"consistency": "ssp:bound=1"}, "consistency: ssp expected one of staleness, got 'bound'"),
        ({"consistency": "ssp"}, "consistency: ssp: staleness: expected a value, got none"),
        ({"optimizer": "sdg:lr=1"}, "optimizer: expected one of adagrad, .*sgd or package.module:Class, got 'sdg'"),
        ({"optimizer": "sgd:lr=0"}, "optimizer: sgd: lr: expected greater than 0, got '0'"),
        ({"optimizer": "sgd:rate=1"}, "optimizer: sgd expected one of lr, .*got 'rate'"),
        ({"schedule": "linear"}, "schedule: expected one of .*cosine.*got 'linear'"),
        ({"on_worker_loss": "ignore"}, "on_worker_loss: expected 'wait' or 'drop', got 'ignore'"),
        ({"timeout_s": 0}, "timeout_s: expected greater than 0, got 0"),
        ({"seed": -1}, "seed: expected greater than or equal to 0, got -1"),
    ],
    ids=lambda value: next(iter(value)) if isinstance(value, dict) else "",
)
def test_invalid_options_are_rejected(options: dict[str, Any], text: str) -> None:
    with pytest.raises(ps.ConfigError, match=text):
        ps.LocalCluster(**options)
    assert live_ps_threads() == []


def test_stop_interrupts_pending_registration(seed: int | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registration, "STOP_GRACE_S", 0.01)

    def train(client: ps.Client) -> str:
        if client.rank == 1:
            client.stop("enough")
            while not notified:  # stay in the job so that worker 0 keeps waiting
                client.spend(0.01)
            return "left"
        with pytest.raises(ps.StoppedError, match="register: the job has stopped: worker 1: enough"):
            client.register({"w": np.zeros(3, np.float32)})
        notified.append(True)
        return "notified"

    notified: list[bool] = []

    with make_cluster(seed) as local:
        assert local.run(train, timeout=DEADLINE_S) == ["notified", "left"]
