"""Tests of the framed protocol between the agent and the supervisor, Pistage's helper program inside containers.

Frames survive any chunk boundaries, and other output is rejected.
"""

from contextlib import suppress
from random import Random

import pytest

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.supervisor.frames import FrameReader, SupervisorAnswer, SupervisorOrder, frame, order


def test_frames_are_read_at_any_chunk_boundaries() -> None:
    for seed in range(200):
        rng, reader, read = Random(seed), FrameReader(ConnectionError), []
        sent = [(rng.choice(list(SupervisorAnswer)), rng.randbytes(rng.choice((0, 1, 300)))) for _ in range(8)]
        data = b"".join(frame(*one) for one in sent)
        while data:
            cut = rng.randint(1, 400)
            reader.feed(data[:cut])
            data = data[cut:]
            read += iter(reader.next, None)
        assert (read, reader.rest()) == (sent, b""), seed


def test_random_bytes_yield_bounded_frames_or_an_error() -> None:
    for seed in range(500):
        rng, reader = Random(seed), FrameReader(ConnectionError)
        reader.feed(bytes(rng.choice(b"\0\0\0\1\2C1O\xff") for _ in range(40)))
        with suppress(ConnectionError):
            assert sum(5 + len(one.data) for one in iter(reader.next, None)) + len(reader.rest()) == 40


def test_unexpected_output_is_quoted_in_the_error() -> None:
    reader = FrameReader(ConnectionError)
    reader.feed(b"OCI runtime exec failed")
    with pytest.raises(ConnectionError, match="unexpected output: OCI runtime exec failed"):
        reader.next()


def test_argument_with_a_zero_byte_is_rejected() -> None:
    assert order(SupervisorOrder.LINK, "a\udcff", 7) == b"Y\0\0\0\5a\xff\x007\0"
    with pytest.raises(ExecutionError, match="zero byte"):
        order(SupervisorOrder.START, "A=1\0B=2")
