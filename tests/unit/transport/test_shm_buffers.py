"""Two processes that read each other's buffers in place, over ways that lose messages: nothing torn, nothing kept."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from random import Random

import numpy as np
import pytest

from ps.buffers import Buffer, Pool
from ps.errors import OutboxFull
from ps.transport import shm_buffers
from ps.transport.base import Message
from ps.transport.shm_buffers import WORDS, Neighbour, ends_of
from ps.transport.shm_region import PLACED_BYTES, Region, mapped

SIZE = PLACED_BYTES // 8


class Side:
    """One process: its region, a pool in it, and what it thinks of the other one."""

    def __init__(self) -> None:
        self.region = Region()
        self.pool = Pool(self.region.empty)

    def meet(self, other: Side) -> None:
        theirs = mapped(os.getpid(), other.region.fd, other.region.token)
        assert theirs is not None
        self.other = Neighbour(self.region, other.region.token, theirs, self.region.take(8 * WORDS))

    def large(self) -> Message:
        return Message(b"header", [self.region.empty(SIZE, "int64")])


@pytest.fixture
def sides() -> tuple[Side, Side]:
    one, two = Side(), Side()
    one.meet(two)
    two.meet(one)
    one.other.has_table(two.other.table)
    two.other.has_table(one.other.table)
    return one, two


def lend(side: Side, number: int, send: Callable[[Message], object], gone: list[int]) -> Buffer:
    """Sends a buffer that is full of this number."""
    buffer = side.pool.take("int64", SIZE)
    buffer.array[:] = number

    def release() -> None:
        gone.append(number)
        buffer.release()

    message = Message(b"header", [buffer.array], release)
    assert side.other.reads(message)
    side.other.lend(message, send)
    return buffer


@pytest.mark.parametrize("seed", range(100))
def test_nothing_is_torn_and_nothing_stays_away_when_messages_are_lost(
    sides: tuple[Side, Side], seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shm_buffers, "NUDGE_S", 0.0)
    dice, (one, two) = Random(seed), sides
    way, held, gone, sent = list[Message](), list[tuple[int, Message]](), list[int](), 0

    def take(message: Message) -> None:
        assert ends_of(message) == (one.region.token, two.region.token)
        taken = two.other.take(message)
        if taken is not None:
            held.append((int(taken.buffers[0].view(np.int64)[0]), taken))

    def check() -> None:
        for number, message in held:
            assert (message.buffers[0].view(np.int64) == number).all(), f"{number} was written to while it was read"

    for _ in range(300):
        match dice.choice(["send", "send", "arrive", "arrive", "lose", "late", "release", "look"]):
            case "send":
                sent += 1
                lend(one, sent, way.append, gone)
            case "arrive" if way:
                take(way.pop(0))
            case "lose" if way:
                way.pop(dice.randrange(len(way)))
            case "late" if len(way) > 1:  # one overtakes, and the other comes behind it
                take(way.pop(1))
            case "release" if held:
                held.pop(dice.randrange(len(held)))[1].release()
            case "look":
                one.other.look()
        check()
    while way:
        take(way.pop(0))
    check()
    for _, message in held:
        message.release()
    one.other.nudge(take)
    one.other.look()
    assert sorted(gone) == list(range(1, sent + 1)), "each message is released once"
    assert one.other.unseen_bytes == 0


def test_what_was_refused_leaves_nothing_behind(sides: tuple[Side, Side]) -> None:
    one, two = sides
    gone: list[int] = []

    def refuse(message: Message) -> None:
        raise OutboxFull

    with suppress(OutboxFull):
        lend(one, 1, refuse, gone)
    assert (gone, one.other.unseen_bytes) == ([], 0)
    way: list[Message] = []
    lend(one, 2, way.append, gone)
    taken = two.other.take(way[0])
    assert taken is not None and taken.buffers[0].view(np.int64)[0] == 2


def test_only_what_lies_in_the_region_in_one_piece_is_lent(sides: tuple[Side, Side]) -> None:
    one, two = sides
    inside, small, way = one.region.empty(SIZE, "int64"), np.arange(3.0), list[Message]()
    twice = one.region.empty(2 * SIZE, "int64")
    for buffers in ([np.zeros(SIZE)], [inside, np.zeros(SIZE)], [twice[::2]], [twice.reshape(2, -1).T], [small], []):
        assert not one.other.reads(Message(b"header", buffers))
    inside[:] = range(SIZE)
    message = Message(b"header", [small, inside, twice[SIZE:], small])
    assert one.other.reads(message)
    expected = [buffer.tobytes() for buffer in message.buffers]
    one.other.lend(message, way.append)
    taken = two.other.take(way[0])
    assert taken is not None and [buffer.tobytes() for buffer in taken.buffers] == expected


def test_an_interrupt_after_it_has_left_frees_nothing(sides: tuple[Side, Side]) -> None:
    one, two = sides
    gone: list[int] = []
    way: list[Message] = []

    def send(message: Message) -> None:
        way.append(message)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        lend(one, 1, send, gone)
    lend(one, 2, way.append, gone)
    first, second = (two.other.take(message) for message in way)
    assert first is not None and second is not None
    assert [int(taken.buffers[0].view(np.int64)[0]) for taken in (first, second)] == [1, 2]
    first.release()
    one.other.look()
    assert gone == [1]


def test_a_process_can_hold_so_many_messages_and_no_more(sides: tuple[Side, Side]) -> None:
    one, two = sides
    held = list[Message]()
    for _ in range(shm_buffers.HELD_MAX):
        assert one.other.reads(one.large())
        one.other.lend(one.large(), lambda placed: held.append(two.other.take(placed) or placed))
    assert not one.other.reads(one.large())
    held[5].release()
    for _ in range(3 * shm_buffers.HELD_MAX):  # the others, which it never lets go of, are in nobody's way
        assert one.other.reads(one.large())
        one.other.lend(one.large(), lambda placed: held.append(two.other.take(placed) or placed))
        held.pop().release()
    assert [message.buffers != () for message in held].count(True) == shm_buffers.HELD_MAX - 1


def test_who_closes_or_ends_gives_back_what_it_has_not_read(sides: tuple[Side, Side]) -> None:
    one, two = sides
    gone: list[int] = []
    way: list[Message] = []
    for number in (1, 2):
        lend(one, number, way.append, gone)
    taken = two.other.take(way[0])
    assert taken is not None
    two.other.end()  # it closes, and still reads the first
    one.other.look()
    assert gone == [2]
    assert not one.other.reads(one.large())
    one.other.end()  # now its process has ended
    assert gone == [2, 1]


def test_a_forked_child_lets_go_of_nothing(sides: tuple[Side, Side]) -> None:
    one, two = sides
    gone: list[int] = []
    way: list[Message] = []
    lend(one, 1, way.append, gone)
    taken = two.other.take(way[0])
    assert taken is not None
    if (child := os.fork()) == 0:
        taken.release()
        os._exit(0)
    os.waitpid(child, 0)
    one.other.look()
    assert gone == []
    taken.release()
    one.other.look()
    assert gone == [1]
