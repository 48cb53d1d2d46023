"""Tests of reading the protocol frames of an interactive debug shell in a step's container.

They come from the supervisor, a helper program in the container, which is untrusted because a step can replace it.
"""

import random
import struct

import pytest

from pistage.agent.runtimes.common.contract import ShellLauncher
from pistage.agent.runtimes.supervisor.shell import ShellGoneError, SupervisedShell
from pistage.errors import PistageError
from pistage.wire.shells import DATA_BYTES_MAX, ShellAnswer, ShellFrame, ShellOrder, unpack_shell_frame
from tests.support.cases import each


class Printed:
    """Fake pipes that return the given bytes in chunks of random size."""

    def __init__(self, data: bytes, rng: random.Random) -> None:
        self._data, self._rng = data, rng

    async def write(self, data: bytes) -> None:
        pass

    async def read(self) -> bytes:
        count = self._rng.choice([1, 3, 40, 100_000])
        piece, self._data = self._data[:count], self._data[count:]
        return piece


def a_shell(data: bytes, rng: random.Random) -> SupervisedShell:
    return SupervisedShell(ShellLauncher(pipes=Printed(data, rng), env={}, workdir="/"))


def piped(frames: list[ShellFrame]) -> bytes:
    return b"".join(struct.pack(">cI", one.kind.encode(), len(one.data)) + one.data for one in frames)


async def test_split_frames_are_read_and_corrupt_ones_raise() -> None:
    rng = random.Random(7)
    for _ in range(60):
        kinds = rng.choices([ShellAnswer.STDOUT, ShellAnswer.STDERR], k=rng.randrange(5))
        frames = [ShellFrame(kind, rng.randbytes(rng.choice([0, 5, DATA_BYTES_MAX]))) for kind in kinds]
        frames.append(ShellFrame(ShellAnswer.EXIT, b"7"))
        shell = a_shell(piped(frames), rng)
        assert [await shell.receive() for _ in frames] == frames
        with pytest.raises(ShellGoneError):
            await shell.receive()
        damaged = bytearray(piped(frames))
        damaged[rng.randrange(6)] = rng.randrange(256)
        shell = a_shell(bytes(damaged), rng)
        with pytest.raises(PistageError) as refused:
            while True:
                assert len((await shell.receive()).data) <= DATA_BYTES_MAX
        assert refused.value.message.isprintable()


async def test_engine_error_instead_of_a_frame_is_reported() -> None:
    shell = a_shell(b"OCI runtime exec failed:\x1b no such file\r\n", random.Random(0))
    with pytest.raises(PistageError, match="no shell could be opened: OCI runtime exec failed: no such file"):
        await shell.start((), None)


@each("message", [b"", b"S/\0", b"1x", b"R", b"R1", b"R1 -2", b"R1 2 3", b"I" + bytes(DATA_BYTES_MAX + 1)])
def test_invalid_client_frame_is_rejected(message: bytes) -> None:
    with pytest.raises(PistageError, match="invalid shell frame"):
        unpack_shell_frame(message, ShellOrder)
