"""Tests of reading spool files, in which a container records the output of a step, through a fake Docker engine.

Engine messages and tar headers must not end up in step logs.
"""

import asyncio
import tarfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import AsyncMock

import pytest

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.contract import STDERR, STDOUT, ExecutionError
from pistage.agent.runtimes.docker.command import DockerContainer
from pistage.agent.runtimes.docker.engine.errors import ChannelError, EngineError
from pistage.agent.runtimes.docker.spool import read_stopped
from pistage.agent.runtimes.supervisor.channel import OpenChannels
from pistage.agent.runtimes.supervisor.command import SupervisedCommand
from pistage.agent.runtimes.supervisor.frames import SupervisorAnswer, frame
from tests.support.agent.runtimes.channels import ChannelEngine, QueuedPipes, ScriptedSupervisor

NONCE = "0" * 24
COMPLAINT = b'connection error: desc = "transport: Error while dialing dial unix containerd.sock"\r\n'


class Kept:
    """A log sink that stores its streams in memory."""

    is_discarding = False

    def __init__(self) -> None:
        self.streams = {STDOUT: b"", STDERR: b""}

    async def write(self, stream: int, offset: int, chunk: bytes) -> None:
        self.streams[stream] = self.streams[stream][:offset] + chunk

    def length_of(self, stream: int) -> int:
        return len(self.streams[stream])

    async def note_gap(self, stream: int, offset: int) -> None:
        raise AssertionError("a spool misses nothing")


async def test_engine_errors_and_broken_channels_change_neither_log_nor_result() -> None:
    trailer, verbs = b"\x01%s:7\n" % NONCE.encode(), []

    def respond(words: list[str]) -> tuple[list[tuple[int, bytes]], int | None]:
        verbs.append(words[0])
        if words[0] == "drain":
            return [], 0
        rest = b"first\nsecond\n"[sink.length_of(STDOUT) :] + trailer
        start = frame(SupervisorAnswer.CLOCK, b"1") + frame(SupervisorAnswer.BEGUN, b"")
        if len(verbs) == 2:
            return [(STDOUT, start + frame(SupervisorAnswer.STDOUT, rest[:-9]))], 137
        return [(STDOUT, start + frame(SupervisorAnswer.STDOUT, rest) + frame(SupervisorAnswer.STDERR, trailer))], 0

    engine: Any = ChannelEngine(
        QueuedPipes(COMPLAINT), ScriptedSupervisor(lambda _: ([], None)), ScriptedSupervisor(respond)
    )
    sink = Kept()
    sink.streams[STDOUT] = b"fir"  # received before the engine went down
    assert (await SupervisedCommand(DockerContainer(engine, "c", ""), "1", NONCE).ended(sink)).code == 7
    await engine.close()
    assert sink.streams == {STDOUT: b"first\nsecond\n", STDERR: b""}
    assert verbs == ["drain", "respond"] * 2


class PackingEngine:
    """A fake engine that returns the next tar archive for each file. The last archive repeats."""

    def __init__(self, *tars: bytes) -> None:
        self._tars = list(tars)

    async def inspect(self, container: str) -> dict[str, Any]:
        return {"State": {"Status": "exited"}}

    @asynccontextmanager
    async def packed(self, container: str, path: str, **_: object) -> AsyncIterator[asyncio.StreamReader]:
        reader = asyncio.StreamReader()
        if path.endswith(("/out", "/err")):
            reader.feed_data(self._tars.pop(0) if len(self._tars) > 1 else self._tars[0])
        reader.feed_eof()
        yield reader


def tar_of(content: bytes, **extended: str) -> bytes:
    member = tarfile.TarInfo("out")
    member.size, member.pax_headers = 0 if "size" in extended else len(content), extended
    return member.tobuf(tarfile.PAX_FORMAT) + content + bytes(2048)


@pytest.mark.parametrize("size", [0, 1, 511, 512, 513, 262_144, 600_000])
@pytest.mark.parametrize("extended", [(), ("mtime",), ("mtime", "size")])
async def test_spool_of_a_stopped_container_is_read_with_any_pax_headers(size: int, extended: tuple[str]) -> None:
    content, sink = (b"9 size=7\n\0" * size)[:size], Kept()
    await read_stopped(PackingEngine(tar_of(content, **dict.fromkeys(extended, str(size)))), "c", "1", NONCE, sink)
    assert sink.streams == {STDOUT: content, STDERR: content}


@pytest.mark.parametrize("tar", [b"", bytes(1024), tar_of(b"x" * 100)[:600]], ids=["nothing", "no file", "cut"])
async def test_truncated_tar_is_downloaded_again_and_then_an_engine_error(tar: bytes) -> None:
    await read_stopped(PackingEngine(tar, tar_of(b"x" * 100)), "c", "1", NONCE, sink := Kept())
    assert sink.streams == {STDOUT: b"x" * 100, STDERR: b"x" * 100}
    with pytest.raises(EngineError, match=r"only a part of /\.pistage/1/out"):
        await read_stopped(PackingEngine(tar), "c", "1", NONCE, Kept())


class RefusingEngine:
    """A fake engine that rejects execs while the container keeps running."""

    channels = OpenChannels(ChannelError, asyncio.create_task)  # noqa: TID251 - as in `Engine`

    async def status(self, container: str) -> str:
        return "running"

    async def create_exec(self, container: str, body: Any) -> str:
        return "e"

    async def start_exec(self, exec_id: str) -> None:
        raise EngineError(500, "no room for an exec")

    async def inspect(self, container: str) -> dict[str, Any]:
        return {"State": {"Status": "running"}}

    async def wait(self, container: str) -> None:
        await asyncio.Event().wait()


async def test_spool_of_a_running_container_is_not_downloaded() -> None:
    with pytest.raises(ExecutionError, match="no room for an exec") as raised:
        await SupervisedCommand(DockerContainer(RefusingEngine(), "c", ""), "1", NONCE).ended(Kept())
    assert raised.value.is_cut_off


class StarvedEngine(PackingEngine, RefusingEngine):
    """A fake engine whose container runs, but has no memory for an exec. `owner` is the user of its steps."""

    lines: tuple[str, ...] | None = (f"{supervisor.PATH} obey 11",)

    async def processes(self, container: str) -> tuple[str, ...] | None:
        return self.lines

    def __init__(self, owner: str, spool: bytes) -> None:
        super().__init__(tar_of(spool))
        self._owner = owner

    async def inspect(self, container: str) -> dict[str, Any]:
        state = {"Status": "running", "OOMKilled": True}
        return {"State": state, "Path": supervisor.PATH, "Args": ["init", self._owner, "/workspace", "--"]}


class KeptWithGaps(Kept):
    def __init__(self, received: bytes) -> None:
        self.streams, self.gaps = dict.fromkeys((STDOUT, STDERR), received), []

    async def note_gap(self, stream: int, offset: int) -> None:
        self.gaps.append((stream, offset))


@pytest.mark.parametrize("trailer", [b"", b"\x01%s:7\n" % NONCE.encode()])
@pytest.mark.parametrize(
    ("owner", "received", "logged", "gaps"),
    [
        ("", b"first", b"first second", []),
        ("1001", b"first", b"first", [(STDOUT, 5), (STDERR, 5)]),
        ("1001", b"first second", b"first second", []),
    ],
)
async def test_download_from_a_starved_container_is_logged_only_if_its_steps_run_as_root(
    owner: str, received: bytes, logged: bytes, gaps: list[tuple[int, int]], trailer: bytes
) -> None:
    engine, sink = StarvedEngine(owner, b"first second" + trailer), KeptWithGaps(received)
    assert (await SupervisedCommand(DockerContainer(engine, "c", owner), "1", NONCE).ended(sink)).code == (
        7 if trailer else 137
    )
    assert (sink.streams, sink.gaps) == ({STDOUT: logged, STDERR: logged}, gaps)


@pytest.mark.parametrize("lines", [None, (f"{supervisor.PATH} obey 1",), (f"{supervisor.PATH} run 1 nonce",)])
async def test_command_that_may_still_run_is_not_reported_as_killed(lines: tuple[str, ...] | None) -> None:
    engine = StarvedEngine("", b"")
    engine.lines = lines
    with pytest.raises(ExecutionError, match="no room for an exec"):
        await SupervisedCommand(DockerContainer(engine, "c", ""), "1", NONCE).ended(Kept())


@pytest.mark.parametrize("lines", [None, (f"{supervisor.PATH} obey 1",)])
async def test_container_without_a_working_channel_is_given_up(lines: tuple[str, ...] | None) -> None:
    engine: Any = StarvedEngine("", b"last words")
    engine.start_exec, engine.lines = AsyncMock(side_effect=ChannelError("no memory")), lines
    engine.json, engine.kill, engine.wait = AsyncMock(), AsyncMock(), AsyncMock()
    ended = SupervisedCommand(DockerContainer(engine, "c", ""), "1", NONCE).ended(sink := Kept())
    if lines is None:
        assert (await ended).is_oom
    else:
        with pytest.raises(ExecutionError, match="its container stopped"):
            await ended
    assert (sink.streams[STDOUT], engine.kill.called) == (b"last words", lines is not None)
