"""Tests that the agent reads a Docker container's output completely, however slowly the output is consumed.

Docker (the "engine") drops unread output shortly after a container exits, so the agent must detect the exit and read
the rest quickly.
"""

import asyncio
import os
import signal
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiodocker.stream import Message

from pistage.agent.runtimes.common.contract import STDERR, STDOUT, LaunchGate
from pistage.agent.runtimes.docker import policy
from pistage.agent.runtimes.docker.container_log import ContainerLog
from pistage.agent.runtimes.docker.engine.attached import (
    BLOCKING_BYTES,
    DRAINS_PIPES,
    AttachedOutput,
    UrgentReads,
    close,
)
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.loglines import strip_timestamp
from pistage.agent.runtimes.docker.engine.process_end import _is_of, _kills_of, process_end
from pistage.agent.runtimes.docker.main_process import MainProcess
from tests.support import nightly
from tests.support.agent.fake_notes import Notes
from tests.support.suite.needs import require
from tests.support.waiting import until

# Docker's log driver is slow per line. With short lines, it loses output on a busy machine, whatever the agent does.
LINES = 20_000
PRINT = f"""awk 'BEGIN {{ for (n = 0; n < {LINES}; n++) printf "%099d\\n", n }}'"""
PRINTED = b"".join(b"%099d\n" % number for number in range(LINES))


class SlowSink:
    """A log sink that accepts a limited number of bytes per second and records gaps."""

    is_discarding = False

    def __init__(self, bytes_s: float) -> None:
        self._bytes_s = bytes_s
        self.streams = {STDOUT: bytearray(), STDERR: bytearray()}
        self.gaps: list[tuple[int, int]] = []

    async def write(self, stream: int, offset: int, chunk: bytes) -> None:
        kept = self.streams[stream]
        fresh = chunk[len(kept) - offset :] if offset < len(kept) else chunk
        assert offset <= len(kept), "a gap"
        if len(fresh) > 1_000:  # do not delay the many single lines read from the container log
            await asyncio.sleep(len(fresh) / self._bytes_s)
        kept += fresh

    def length_of(self, stream: int) -> int:
        return len(self.streams[stream])

    async def note_gap(self, stream: int, offset: int) -> None:
        self.gaps.append((stream, offset))


@pytest.fixture
async def engine() -> AsyncIterator[Engine]:
    require("engine")
    engine = Engine("")
    await engine.connect()
    try:
        yield engine
    finally:
        await engine.close()


async def log_driver_of(engine: Engine) -> str:
    """Return `local`, or `json-file` for an engine that lacks that driver, as Podman does."""
    return "local" if "local" in (await engine.info())["Plugins"]["Log"] else "json-file"


async def require_local_log_driver(engine: Engine) -> None:
    if await log_driver_of(engine) != "local":
        pytest.skip("Podman logs without a buffer, and without a time limit")


@asynccontextmanager
async def container_log(engine: Engine, command: str) -> AsyncIterator[ContainerLog]:
    """Create a container without starting it, and yield its log."""
    driver = await log_driver_of(engine)
    spec = policy.ContainerSpec(image="busybox", entrypoint=("/bin/sh", "-ec"), command=(command,), log_driver=driver)
    container = await engine.create(f"keeping-up-{os.getpid()}-{os.urandom(4).hex()}", spec.render())
    try:
        notes: Any = Notes()
        is_local = driver == "local"
        yield ContainerLog(
            engine,
            container,
            notes,
            "1",
            loses_newlines=is_local and engine.api_version < (1, 42),
            outlives_engine=not is_local,
            tears_lines=not is_local,
        )
    finally:
        await engine.remove(container)


async def printed_through(engine: Engine, sink: SlowSink, command: str) -> MainProcess:
    async with container_log(engine, command) as log:
        process = await MainProcess.start(engine, log, LaunchGate())
        assert (await process.ended(sink)).code == 0
        return process


def assert_loss_is_marked(sink: SlowSink) -> None:
    received = bytes(sink.streams[STDOUT])
    is_prefix = PRINTED.startswith(received)  # pytest takes minutes to explain a difference between megabytes
    assert is_prefix
    assert len(received) == len(PRINTED) or (STDOUT, len(received)) in sink.gaps


async def assert_is_read_completely(engine: Engine, sink: SlowSink) -> None:
    await printed_through(engine, sink, PRINT)
    assert_loss_is_marked(sink)
    assert not sink.gaps


async def untold(*_: object) -> bool:
    return False


@pytest.mark.engine
@pytest.mark.parametrize("is_told", [True, False], ids=["its end is told", "its end is not told"])
@pytest.mark.parametrize("bytes_s", [600_000, 100_000_000, *nightly.only(300_000, 4_000_000)])
async def test_output_is_complete_however_slowly_it_is_read(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, bytes_s: float, is_told: bool
) -> None:
    if not is_told:  # simulates an engine on another machine
        monkeypatch.setattr("pistage.agent.runtimes.docker.main_process.process_end", untold)
    await assert_is_read_completely(engine, SlowSink(bytes_s))


@pytest.mark.engine
async def test_a_reader_that_pauses_loses_nothing(engine: Engine) -> None:
    class Pausing(SlowSink):
        has_paused = False

        async def write(self, stream: int, offset: int, chunk: bytes) -> None:
            if offset > 500_000 and not self.has_paused:
                self.has_paused = True
                await asyncio.sleep(6)
            await super().write(stream, offset, chunk)

    await assert_is_read_completely(engine, sink := Pausing(50_000_000))
    assert sink.has_paused


@pytest.mark.engine
async def test_a_gap_is_marked_if_the_agent_disconnects_too_late(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The agent freezes until Docker has closed the container's pipes, and then disconnects."""

    async def freeze_after_exit(attached: AttachedOutput) -> None:
        time.sleep(2.5)  # noqa: ASYNC251
        attached._hang_up()

    monkeypatch.setattr(AttachedOutput, "_hold", freeze_after_exit)
    sink = SlowSink(600_000)
    await printed_through(engine, sink, PRINT)
    assert_loss_is_marked(sink)
    assert ((STDOUT, sink.length_of(STDOUT)) in sink.gaps) is (engine.api_version < DRAINS_PIPES)


@pytest.mark.engine
@pytest.mark.parametrize("flood", ["yes $(printf %099d 0)", "cat /dev/zero"], ids=["lines", "one line"])
async def test_a_restarted_agent_marks_a_gap_if_its_predecessor_blocked_the_pipes(engine: Engine, flood: str) -> None:
    """The first agent reads nothing, and dies shortly after an older Docker has closed the container's full pipes."""
    await require_local_log_driver(engine)
    async with container_log(engine, f"{flood} | head -c 20000000 & exec sleep 600") as log:
        stream = await engine.attach(log.container)
        await engine.start(log.container)
        previous, logged = -1, 0
        while logged <= BLOCKING_BYTES or logged != previous:
            await asyncio.sleep(1)
            sizes = [len(strip_timestamp(one)) async for _, one in engine.logs(log.container, is_following=False)]
            previous, logged = logged, sum(sizes)
        pid = (await engine.inspect(log.container))["State"]["Pid"]
        assert _is_of(pid, log.container), "the engine must run on this machine"
        os.kill(pid, signal.SIGKILL)  # `docker kill` would wait for the blocked client
        await until(lambda: not Path(f"/proc/{pid}").exists())
        await asyncio.sleep(3)
        await close(stream)
        sink = SlowSink(100_000_000)
        await MainProcess(engine, log, None).ended(sink)
    assert ((STDOUT, sink.length_of(STDOUT)) in sink.gaps) is (engine.api_version < DRAINS_PIPES)


@pytest.mark.engine
async def test_a_restarted_agent_marks_no_gap_if_no_client_blocked_the_pipes(engine: Engine) -> None:
    async with container_log(engine, "yes $(printf %0999d 0) | head -n 1200") as log:
        await engine.start(log.container)
        await engine.wait(log.container)
        await asyncio.sleep(2)
        sink = SlowSink(100_000_000)
        await MainProcess(engine, log, None).ended(sink)
    assert (sink.length_of(STDOUT), sink.gaps) == (1_200_000, [])


@pytest.mark.engine
@pytest.mark.parametrize(("grace_s", "gaps"), [(600, []), (-600, [(STDOUT, 4), (STDERR, 0)])])
async def test_a_gap_is_marked_if_the_container_log_was_written_too_late(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, grace_s: float, gaps: list[tuple[int, int]]
) -> None:
    if await log_driver_of(engine) != "local":
        gaps = []  # Podman has no time limit

    async def broken(*_: object) -> None:
        raise OSError("the connection broke")

    monkeypatch.setattr(AttachedOutput, "read_out", broken)
    monkeypatch.setattr("pistage.agent.runtimes.docker.container_log._LOG_GRACE_S", grace_s)
    sink = SlowSink(100_000_000)
    await printed_through(engine, sink, "echo end")
    assert (sink.streams[STDOUT], sink.gaps) == (b"end\n", gaps)


@pytest.mark.engine
async def test_step_with_little_output_is_read_without_the_container_log(engine: Engine) -> None:
    sink = SlowSink(100_000_000)
    process = await printed_through(engine, sink, "for i in 1 2 3; do echo $i; sleep 1; done")
    assert bytes(sink.streams[STDOUT]) == b"1\n2\n3\n"
    assert not process._log._walks, "the log was not needed"


@pytest.mark.engine
async def test_attached_output_is_not_read_again_if_the_log_driver_delays_the_exit(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    await require_local_log_driver(engine)
    monkeypatch.setattr("pistage.agent.runtimes.docker.main_process._END_DELAY_S", 0.001)
    monkeypatch.setattr("pistage.agent.runtimes.docker.main_process._END_DELAY_MAX_S", 0.001)
    monkeypatch.setattr("pistage.agent.runtimes.docker.container_log._LOG_GRACE_S", 0)
    sink = SlowSink(100_000_000)
    process = await printed_through(engine, sink, "yes '' | head -n 200000")
    assert (sink.length_of(STDOUT), sink.gaps) == (200_000, [])
    assert not process._log._walks, "the log was not needed"


@pytest.mark.engine
@pytest.mark.parametrize("lacks_the_call", [False, True])
async def test_process_exit_is_detected_only_with_a_local_engine(
    engine: Engine, lacks_the_call: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if lacks_the_call:
        monkeypatch.delattr(os, "pidfd_open", raising=False)
    driver = await log_driver_of(engine)
    spec = policy.ContainerSpec(image="busybox", entrypoint=("sleep",), command=("60",), log_driver=driver)
    container = await engine.create(f"ending-{os.getpid()}-{os.urandom(4).hex()}", spec.render())
    try:
        assert await process_end(engine, container), "it has not begun"
        await engine.start(container)
        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            ending = group.create_task(process_end(engine, container))
            assert not (await asyncio.wait([ending], timeout=0.3))[0]
            await engine.kill(container, "SIGKILL")
        assert ending.result()
        assert not await process_end(engine, "0" * 64)
        elsewhere = Engine("tcp://127.0.0.1:1")
        assert not await process_end(elsewhere, container)
    finally:
        await engine.remove(container)


@pytest.mark.engine
async def test_oom_kill_is_detected_from_the_kernel_counter(
    engine: Engine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The counter is faked, because the engine may remove the real one before a busy machine has read it."""
    driver = await log_driver_of(engine)
    spec = policy.ContainerSpec(image="busybox", entrypoint=("sleep",), command=("600",), log_driver=driver)
    container = await engine.create(f"killed-{os.getpid()}-{os.urandom(4).hex()}", spec.render())
    counts, is_watched, noted = tmp_path / "counts", asyncio.Event(), []

    def with_one_kill(pid: int) -> Path:
        counts.write_text(_kills_of(pid).read_text().replace("oom_kill 0", "oom_kill 1"))
        is_watched.set()
        return counts

    monkeypatch.setattr("pistage.agent.runtimes.docker.engine.process_end._kills_of", with_one_kill)
    try:
        await engine.start(container)
        async with asyncio.timeout(240), asyncio.TaskGroup() as group:
            group.create_task(process_end(engine, container, lambda: noted.append(container)))
            await is_watched.wait()
            await engine.kill(container, "SIGKILL")
        assert noted == [container]
    finally:
        await engine.remove(container)


class Piped:
    """A fake stream of `count` messages of 64 KiB, on stdout by default."""

    def __init__(self, count: int, number: int = STDOUT) -> None:
        self.left, self._number = count, number
        self._queue = self._resp = None

    async def read_out(self) -> Message | None:
        await asyncio.sleep(0)
        if not self.left:
            return None
        self.left -= 1
        return Message(self._number, b"x" * 65_536)

    async def close(self) -> None:
        pass


async def ended() -> bool:
    return True


async def test_only_enough_output_is_buffered_to_unblock_the_engine() -> None:
    stream: Any = Piped(100)
    attached = AttachedOutput(stream, UrgentReads())
    await attached.watch(ended)
    assert stream.left == 100 - 24 and attached.safe_ns
    taken = 0
    while message := await attached.read_out():
        taken += len(message.data)
    assert taken == 100 * 65_536


@pytest.mark.parametrize(("messages", "may_lack_some"), [(0, False), (15, False), (16, True)])
async def test_possible_output_loss_is_flagged_only_if_the_engine_buffer_was_full(
    messages: int, may_lack_some: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.agent.runtimes.docker.engine.attached._BEHIND_S", -1.0)
    stream: Any = Piped(messages)
    attached = AttachedOutput(stream, UrgentReads())
    await attached.watch(ended)
    assert attached.was_behind is may_lack_some


async def test_readers_of_exited_containers_have_priority() -> None:
    urgent = UrgentReads()
    busy: Any = Piped(3)
    attached = AttachedOutput(busy, urgent)
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        with urgent.claim(), urgent.claim():
            reading = group.create_task(attached.read_out())
            for _ in range(5):
                await asyncio.sleep(0)
            assert busy.left == 3
        await reading
    assert busy.left == 2


async def test_error_message_from_the_engine_raises_instead_of_being_logged() -> None:
    stream: Any = Piped(1, number=3)
    with pytest.raises(OSError, match="the engine reported"):
        await AttachedOutput(stream, UrgentReads()).read_out()
