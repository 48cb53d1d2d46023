"""Tests of the messages between masters: valid ones round-trip, and malformed ones are rejected."""

from typing import Any

import pytest

from pistage import raft, wire
from pistage.errors import PistageError
from pistage.wire.peers import (
    pack_clock_answer,
    pack_clock_question,
    pack_peer_message,
    unpack_clock_answer,
    unpack_peer_message,
)

ENTRIES = (
    raft.Entry(index=8, term=2, payload=b"x"),
    raft.Entry(index=9, term=3, kind=raft.EntryKind.NOOP),
    raft.Entry(index=10, term=3, kind=raft.EntryKind.CONFIG, payload=raft.Membership(voters=("a", "b")).encode()),
)
APPEND = raft.Append(src="a", dst="b", term=3, prev_index=7, prev_term=2, entries=ENTRIES, commit=7)
PLAIN: list[Any] = wire.unpack_value(pack_peer_message(APPEND))


@pytest.mark.parametrize("kind", raft.MESSAGE_KINDS)
def test_every_message_kind_round_trips(kind: type[Any]) -> None:
    made = {"int": 1, "str": "a", "bool": True, "bytes": b"d", "tuple[Entry, ...]": ()}
    types = {name: one for base in reversed(kind.__mro__) for name, one in getattr(base, "__annotations__", {}).items()}
    message = kind(**{name: made[types[name]] for name in kind.__struct_fields__})
    assert unpack_peer_message(pack_peer_message(message)) == message


def test_clock_probe_round_trips_and_is_distinct_from_raft_messages() -> None:
    question = pack_clock_question(1 << 40)
    answer = pack_clock_answer(question, 7, 8)
    assert answer is not None and unpack_clock_answer(answer) == (1 << 40, 7, 8)
    other = pack_peer_message(APPEND)
    assert pack_clock_answer(other, 7, 8) is unpack_clock_answer(other) is None


def test_entries_round_trip() -> None:
    assert unpack_peer_message(pack_peer_message(APPEND)) == APPEND


@pytest.mark.parametrize(
    "garbage",
    [
        None,
        [],
        {},
        7,
        [99],
        ["x"],
        [0],
        [0, "a", "b", "3", 1, 1],
        [0, "a", "b", None, 1, 1],
        [0, "a", "b", -1, 1, 1],
        [0, "a", "b", 1 << 63, 1, 1],
        [0, "a", "b", True, 1, 1],
        [0, b"a", "b", 3, 1, 1],
        [0, "a", "b", 3, 1, 1, 1],
        [3, "a", "b", 3, 1],
        [3, "a", "b", 3, "yes"],
    ],
)
def test_malformed_message_is_rejected(garbage: object) -> None:
    with pytest.raises(PistageError, match="not a message"):
        unpack_peer_message(wire.pack_value(garbage))


@pytest.mark.parametrize(
    "entries",
    [
        [[9, 2, "normal", b""]],  # a gap
        [[8, 1, "normal", b""]],  # the term decreases
        [[8, 4, "normal", b""]],  # a term that its leader has not reached
        [[8, 3, "normal", b""], [8, 3, "normal", b""]],
        [[8, 3, "normal", "text"]],
        [[8, 3, "odd", b""]],
        [[8, 3, "config", b"{}"]],
        [[8, 3, "config", b"["]],
        [[8, 3]],
        [8],
        8,
    ],
)
def test_invalid_entries_are_rejected(entries: object) -> None:
    plain = [entries if one == PLAIN[6] else one for one in PLAIN]
    assert plain != PLAIN
    with pytest.raises(PistageError, match="not a message"):
        unpack_peer_message(wire.pack_value(plain))
