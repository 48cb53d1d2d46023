"""Tests of the child processes of steps: their output is read completely, and no descendant outlives a kill."""

import asyncio
import contextlib
import os
import subprocess
import sys
from pathlib import Path

import pytest

from pistage.agent.runtimes.common.contract import STDERR
from pistage.agent.runtimes.process.child import ChildProcess, ProcessSpec
from pistage.agent.runtimes.process.namespaces import bubblewrapped, unshared
from pistage.agent.runtimes.process.sandbox import wrapper_problem
from pistage.core import limits
from tests.support.waiting import until

pytestmark = pytest.mark.real_clock("waits for real processes")

WRAPPERS = {"bubblewrap": bubblewrapped, "unshare": unshared}


class Heard:
    is_discarding = False

    def __init__(self) -> None:
        self.data = b""

    async def write(self, stream: int, offset: int, chunk: bytes) -> None:
        self.data += chunk

    def length_of(self, stream: int) -> int:
        return len(self.data)

    async def note_gap(self, stream: int, offset: int) -> None:
        raise AssertionError


@pytest.mark.parametrize("is_signalled", [True, False])
async def test_a_kill_reaches_processes_that_left_their_group(tmp_path: Path, is_signalled: bool) -> None:
    left = tmp_path / "left"
    text = f"setsid sh -c 'echo $$ >{left}; while :; do echo x; sleep 0.1; done' & echo on; exec sleep 100"
    child = await ChildProcess.launch(ProcessSpec(argv=["sh", "-c", text], env=dict(os.environ), directory=tmp_path))
    heard = Heard()
    async with asyncio.TaskGroup() as group:
        ended = group.create_task(child.ended(heard))
        await until(lambda: b"x" in heard.data and b"on" in heard.data)
        await (child.signal("KILL") if is_signalled else child.kill())
        assert not Path(f"/proc/{left.read_text().strip()}").exists()
        assert (await ended).code == 137


@pytest.mark.parametrize("leftover", [":", "while :; do echo x >&2; sleep 0.1; done"], ids=["silent", "trickling"])
async def test_a_leftover_flood_in_one_stream_does_not_cut_off_the_other(tmp_path: Path, leftover: str) -> None:
    class SlowForErrors(Heard):
        async def write(self, stream: int, offset: int, chunk: bytes) -> None:
            if stream == STDERR:
                await asyncio.sleep(len(chunk) / 50_000)
                await super().write(stream, offset, chunk)

    text = f"head -c 100000 /dev/zero >&2; yes & {leftover} &"
    child = await ChildProcess.launch(ProcessSpec(argv=["sh", "-c", text], env=dict(os.environ), directory=tmp_path))
    heard = SlowForErrors()
    try:
        assert (await child.ended(heard)).code == 0
    finally:
        await child.kill()
    assert heard.data.count(0) == 100_000


async def test_pipe_buffer_grows_to_the_log_frame_size_for_heavy_output(tmp_path: Path) -> None:
    text = "import fcntl, os; print('x' * 1_000_000, flush=True); print(fcntl.fcntl(1, fcntl.F_GETPIPE_SZ))"
    command = ProcessSpec(argv=[sys.executable, "-c", text], env=dict(os.environ), directory=tmp_path)
    heard = Heard()
    child = await ChildProcess.launch(command)
    assert (await child.ended(heard)).code == 0
    await child.kill()  # the guard process exits shortly after the command
    assert heard.data == b"x" * 1_000_000 + b"\n%d\n" % limits.FRAME_BYTES_MAX


async def test_buffered_output_is_read_after_the_pipe_closes(tmp_path: Path) -> None:
    command = ProcessSpec(argv=["head", "-c", "50000", "/dev/zero"], env=dict(os.environ), directory=tmp_path)
    heard = Heard()
    child = await ChildProcess.launch(command)
    await until(lambda: child._transports[1].get_extra_info("pipe").closed)
    assert (await child.ended(heard)).code == 0
    await child.kill()
    assert heard.data == bytes(50_000)


#: A program that starts a command as an agent does, prints "started" and waits.
AGENT = """
import asyncio, json, sys
from pathlib import Path
from pistage.agent.runtimes.process.namespaces import SandboxMounts, bubblewrapped, unshared
from pistage.agent.runtimes.process.child import PATH, ChildProcess, ProcessSpec

async def main():
    kind, directory, script = sys.argv[1:]
    words, directory = ["/bin/sh", "-c", script], Path(directory)
    if kind != "host":
        words = {"bubblewrap": bubblewrapped, "unshare": unshared}[kind](SandboxMounts(directory=directory), words)
    child = await ChildProcess.launch(ProcessSpec(argv=words, env={"PATH": PATH}, directory=directory))
    print("started", flush=True)
    await asyncio.sleep(600)

asyncio.run(main())
"""


@pytest.mark.parametrize("kind", ["host", *(pytest.param(kind, marks=pytest.mark.sandbox) for kind in WRAPPERS)])
async def test_no_descendant_process_outlives_a_killed_agent(tmp_path: Path, kind: str) -> None:
    room = tmp_path / "room"
    for name in ("workspace", "tmp"):
        (room / name).mkdir(parents=True)
    if kind != "host" and (complaint := await wrapper_problem(WRAPPERS[kind], tmp_path / "probe")) is not None:
        pytest.skip(complaint)
    mark = f"12{os.getpid()}{len(kind)}"
    text = f"env -i /usr/bin/setsid /bin/sh -c 'sleep {mark} & sleep {mark}1' & exec sleep {mark}2"
    words = [sys.executable, "-c", AGENT, kind, str(room), text]
    agent = await asyncio.create_subprocess_exec(*words, stdout=subprocess.PIPE)
    try:
        assert agent.stdout is not None and await agent.stdout.readline() == b"started\n"
        await until(lambda: len(running(f"sleep\0{mark}")) == 3)
    finally:
        agent.kill()
        await agent.communicate()
    await until(lambda: running(f"sleep\0{mark}") == [])


def running(words: str) -> list[str]:
    """Return the ids of the processes whose command line starts with `words`."""
    found = []
    for entry in Path("/proc").iterdir():
        with contextlib.suppress(OSError):
            if entry.name.isdigit() and (entry / "cmdline").read_bytes().startswith(words.encode()):
                found.append(entry.name)
    return found


def descriptors() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


async def test_failed_pipe_setup_leaks_no_file_descriptor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def broken(child: ChildProcess, number: int, read_end: int) -> None:
        os.close(read_end)
        raise OSError("no")

    monkeypatch.setattr(ChildProcess, "_connect", broken)
    before = descriptors()
    with pytest.raises(OSError, match="no"):
        await ChildProcess.launch(ProcessSpec(argv=["true"], env=dict(os.environ), directory=tmp_path))
    await until(lambda: descriptors() == before)
