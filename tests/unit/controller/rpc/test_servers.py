"""Who leads, who follows, and who is given up because it says nothing."""

from __future__ import annotations

import pytest

from ps.config import RunConfig
from ps.control.handshake import Hello
from ps.controller.core.replica_roles import Seats
from ps.controller.rpc.connection import Line
from ps.controller.rpc.servers import LEASE_S_MAX, Servers
from ps.types import PeerId, server_peer


class Cast:
    """Two shards, each with a server that leads and one that follows; the follower of shard 1 has not got all yet."""

    def __init__(self) -> None:
        self.routes: dict[PeerId, Line] = {}
        config = RunConfig.check({"servers": 2, "replicas": 2})
        self.seats = Seats()
        self.servers = Servers(config, self.seats, self.routes, 1.5)
        self.servers.silent(0.0)  # the first look
        for shard in (0, 1):
            self.routes[server_peer(shard)] = self._line(shard, follows=False)
            self.servers.addresses[shard] = f"tcp://127.0.0.1:{7000 + shard}"
            self.servers.following[shard] = self._line(shard, follows=True)
            seat = self.seats.follow(shard)
            if shard == 0:
                self.seats.has(shard, seat)

    def _line(self, shard: int, follows: bool) -> Line:
        line = Line(0)
        line.shard, line.follows = shard, follows
        return line

    def silent(self, *speaking: Line, until: float = 2.0) -> list[Line]:
        """Who is given up when only these speak."""
        now, found = 0.0, list[Line]()
        while now < until:
            now += 0.25
            for line in speaking:
                line.heard_at = now
            found += [line for line in self.servers.silent(now) if line not in found]
        return found


def test_a_silent_server_is_given_up_only_for_one_that_has_everything_and_speaks() -> None:
    cast = Cast()
    leading, following = [cast.routes[server_peer(shard)] for shard in (0, 1)], cast.servers.following
    assert cast.silent(following[0], following[1], until=1.5) == []
    assert cast.silent(following[0], following[1]) == [leading[0]]  # of shard 1 there is no other whole copy
    cast = Cast()
    leading, following = [cast.routes[server_peer(shard)] for shard in (0, 1)], cast.servers.following
    assert cast.silent() == [following[0], following[1]]  # who leads may be cut off together with them
    assert leading[0] not in cast.servers.given_up


def test_nobody_is_given_up_for_a_time_in_which_this_machine_slept() -> None:
    cast = Cast()
    assert cast.silent(*cast.routes.values(), *cast.servers.following.values()) == []
    assert cast.servers.silent(500.0) == [] and cast.servers.silent(501.0) == []
    assert len(cast.servers.silent(502.0)) == 2


def test_who_was_only_slow_is_given_more_time() -> None:
    cast = Cast()
    [slow, *_] = cast.silent()
    for _ in range(3):
        cast.servers.heard_late(slow)
    assert cast.servers.lease_s == 3.0  # once for each
    for line in cast.servers.given_up * 3:
        line.was_slow = False
        cast.servers.heard_late(line)
    assert cast.servers.lease_s == LEASE_S_MAX


def test_a_new_server_follows_where_the_copy_is_on_another_machine() -> None:
    cast = Cast()
    cast.servers.following.clear()
    hello = Hello("server", data_address="tcp://127.0.0.1:1", machine="a")
    for shard, machine in enumerate(("a", "b")):
        cast.routes[server_peer(shard)].hello = Hello("server", machine=machine)
    line = Line(9)
    line.hello = hello
    assert cast.servers.place(line, hello) == (1, True)
    cast.servers.following = {0: line, 1: line}
    assert cast.servers.place(line, hello) is None  # it waits until it is needed


def test_a_seat_is_never_given_twice_and_only_its_own_word_counts() -> None:
    seats = Seats()
    first, second = seats.follow(0), seats.follow(0)
    seats.has(0, first)  # from a server that was given up meanwhile
    assert seats.whole == set() and second > first
    with pytest.raises(AssertionError, match="does not have all"):
        seats.lead(0)
    seats.has(0, second)
    assert seats.lead(0) == second == seats.leading[0]
    assert seats.follow(0) > second and seats.whole == set()
