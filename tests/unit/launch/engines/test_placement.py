"""Tests for placing processes on hosts that vanish, return or are added."""

import threading

import pytest

from ps.config import RunConfig
from ps.errors import ConfigError
from ps.launch.engines import host_pool
from ps.launch.engines.base import BackendRequest
from ps.launch.engines.host_probe import ProbedHost
from ps.launch.engines.placement import ProcessPlacer
from ps.launch.engines.remote_process_proxy import DISCONNECTED_MARKER
from ps.launch.engines.ssh import Ssh
from ps.launch.process.supervisor import ProcessExit


@pytest.fixture
def down(monkeypatch):
    """The names of the hosts that fail their probe."""
    names = set()

    def probe_hosts(flag, engine, files):
        if failed := names.intersection(engine.hosts):
            raise ConfigError(f"{min(failed)}: no route")
        return "launcher", {name: ProbedHost(name, f"ip-{name}", 4) for name in engine.hosts}

    monkeypatch.setattr(host_pool, "probe_hosts", probe_hosts)
    monkeypatch.setattr(host_pool, "RETRY_S", 0.0)
    return names


def make_placer(hosts, needs_all=True, can_move=True, **options):
    engine = Ssh(BackendRequest(hosts, None, 1))
    pool = host_pool.HostPool("--on ssh", engine, [], hosts, needs_all)
    return ProcessPlacer(RunConfig(**options), engine, pool, can_move)


def place(placer, *names, **options):
    return [placer.assigned[name] if placer.acquire(name, **options) else None for name in names]


def disconnect(placer, name):
    return placer.release(ProcessExit(name, 255, False, 0.0, ["No route to host", DISCONNECTED_MARKER]))


def probe_again(placer):
    notices = []
    for _ in range(2):
        before = set(threading.enumerate())
        notices += placer.poll()
        for thread in set(threading.enumerate()) - before:
            thread.join()
    return notices


def test_restart_avoids_a_dead_host_until_it_returns(down):
    placer = make_placer("a,b,c", workers=2, workers_max=3)
    assert place(placer, "worker 0", "worker 1") == ["a", "b"]
    down.add("b")
    assert disconnect(placer, "worker 1")
    probe_again(placer)
    assert place(placer, "worker 1") == ["c"] and not placer.has_free_slot
    down.clear()
    assert "Host b is available." in probe_again(placer) + probe_again(placer)
    assert placer.has_free_slot and place(placer, "worker 2") == ["b"]


@pytest.mark.parametrize(("code", "host"), [(-9, "b"), (255, "b"), (143, "c")])
def test_worker_restarts_on_its_host_unless_that_is_shutting_down(down, code, host):
    placer = make_placer("a,b,c", workers=2)
    place(placer, "worker 0", "worker 1")
    assert not placer.release(ProcessExit("worker 1", code, False, 0.0, []))
    assert place(placer, "worker 1") == [host]


def test_replacement_server_avoids_the_host_of_the_other_copy(down):
    placer = make_placer("a slots=4,b slots=4,c", servers=2, replicas=2)
    assert place(placer, *(f"server {number}" for number in range(4))) == ["a", "b", "c", "a"]
    disconnect(placer, "server 2")
    assert place(placer, "server 2", avoid=["ip-b"]) == ["a"]


def test_worker_that_moves_gets_an_unused_local_rank(down):
    placer = make_placer("a,b", workers=2)
    place(placer, "worker 0", "worker 1")
    disconnect(placer, "worker 0")
    env = placer.acquire("worker 0").env
    assert (env["PS_LOCAL_RANK"], env["PS_LOCAL_SIZE"]) == ("1", "2")


def test_worker_with_a_reserved_slot_waits_for_it(down):
    placer = make_placer("a,b", can_move=False, workers=2)
    place(placer, "worker 0", "worker 1")
    disconnect(placer, "worker 1")
    assert place(placer, "worker 1") == [None]
    probe_again(placer)
    assert place(placer, "worker 1") == ["b"]


def test_hosts_file_is_read_again_and_a_mistake_keeps_the_list(down, tmp_path):
    (path := tmp_path / "hosts").write_text("a\n")
    placer = make_placer(str(path))
    path.write_text("a\nb slots=2\n")
    probe_again(placer)
    path.write_text("a\nb slots=\n")
    assert sum("expected lines like" in notice for notice in probe_again(placer)) == 1
    assert placer.hosts == ["a", "b", "b"]


def test_elastic_job_starts_without_its_dead_hosts(down):
    down.add("a")
    assert make_placer("a,b", needs_all=False).hosts == ["b"]
    for hosts, needs_all in (("a,b", True), ("a", False)):
        with pytest.raises(ConfigError, match="a: no route"):
            make_placer(hosts, needs_all)


def test_host_that_was_shutting_down_must_pass_a_probe(down, monkeypatch):
    monkeypatch.setattr(host_pool, "LEAVING_S", 0.0)
    placer = make_placer("a,b,c", workers=3)
    place(placer, "worker 0", "worker 1", "worker 2")
    down.add("b")
    for rank in (1, 2):
        placer.release(ProcessExit(f"worker {rank}", 143, False, 0.0, []))
    assert placer.hosts == ["a"]
    assert sorted(probe_again(placer)) == ["Host c is available.", "b: no route. Trying it again every 0 s."]
    assert placer.hosts == ["a", "c"]
