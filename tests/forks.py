"""Masters and agents as processes of their own that need not import anything: forks of a process that has.

Imports are most of what such a process does in a test. A fork is a process as any other: it has a command line, an
environment and a session of its own, gets signals, and can be killed. Who tests how the program itself starts runs
`python -m pistage`.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import ctypes
import gc
import importlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from functools import cache
from itertools import cycle
from pathlib import Path
from typing import Any, BinaryIO, get_args

ROOT = Path(__file__).parent.parent
_REQUEST_BYTES_MAX = 1 << 20
_CLONE_NEWNET = 0x40000000


class Fork:
    """As much of `subprocess.Popen` as tests use."""

    def __init__(self, template: _Template, pid: int, words: Sequence[str]) -> None:
        self._template, self.pid, self.args = template, pid, words
        self.returncode: int | None = None

    def poll(self) -> int | None:
        """The exit code, once it is over; the number of the signal that ended it, less than 0."""
        if self.returncode is None:
            self.returncode = self._template.ask({"poll": self.pid})
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Its exit code; `subprocess.TimeoutExpired` where it is not over in time."""
        if (code := self.poll()) is not None:
            return code
        over = os.pidfd_open(self.pid)  # a number that nobody else gets before `poll` has seen the end
        try:
            ended = select.poll()  # `select` knows no descriptor above 1023
            ended.register(over, select.POLLIN)
            if not ended.poll(None if timeout is None else 1000 * timeout):
                raise subprocess.TimeoutExpired(list(self.args), timeout or 0.0)
        finally:
            os.close(over)
        while (code := self.poll()) is None:
            pass  # its end can be waited for a moment after its descriptor says so
        return code

    def send_signal(self, number: int) -> None:
        """Nothing, where it is over."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def start(
    words: Sequence[str],
    environ: Mapping[str, str],
    output: BinaryIO,
    *,
    entry: str = "pistage.cli.root:main",
    space: str | None = None,
) -> Fork:
    """`pistage WORDS`, or another `entry` that takes them, with both streams in that file.

    `space`: the network namespace to be in, by its name; this process must be root.
    """
    request = {"words": list(words), "environ": dict(environ), "entry": entry, "space": space}
    return next(_templates()).fork(request, output, output)


async def call(
    words: Sequence[str], environ: Mapping[str, str], *, directory: Path = ROOT, stdin: bytes | None = None
) -> tuple[int, bytes, bytes]:
    """`pistage WORDS` in that directory, to its end: exit code, standard output and error. Cancelled, it is killed."""
    with contextlib.ExitStack() as stack:
        given, out, err = (stack.enter_context(tempfile.TemporaryFile()) for _ in range(3))
        given.write(stdin or b"")
        given.seek(0)
        request = {
            "words": list(words), "environ": dict(environ), "entry": "pistage.cli.root:main", "space": None,
            "directory": str(directory),
        }  # fmt: skip
        process = next(_templates()).fork(request, out, err, given)
        try:
            code = await _end_of(process)
        finally:
            process.kill()
        for file in (out, err):
            file.seek(0)
        return code, out.read(), err.read()


async def _end_of(process: Fork) -> int:
    loop, is_over = asyncio.get_running_loop(), asyncio.Event()
    over = os.pidfd_open(process.pid)
    loop.add_reader(over, is_over.set)
    try:
        await is_over.wait()
    finally:
        loop.remove_reader(over)
        os.close(over)
    return process.wait()


@cache
def _templates() -> cycle[_Template]:
    """Two, so that masters of a group differ in the order of their sets, as they do elsewhere."""
    return cycle([_Template(), _Template()])


class _Template:
    """The process whose forks are wanted; it ends with this one."""

    def __init__(self) -> None:
        self._socket, its = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._lock = threading.Lock()
        with its:
            words = [sys.executable, "-m", "tests.forks", str(its.fileno())]
            self._process = subprocess.Popen(words, cwd=ROOT, pass_fds=[its.fileno()])
        atexit.register(self._end)

    def fork(self, request: dict[str, Any], *files: BinaryIO) -> Fork:
        """`files`: standard output and error, and input if it has any."""
        return Fork(self, int(self.ask(request, *(file.fileno() for file in files))), request["words"])

    def ask(self, request: dict[str, Any], *descriptors: int) -> Any:
        with self._lock:
            socket.send_fds(self._socket, [json.dumps(request).encode()], descriptors)
            return json.loads(self._socket.recv(100))

    def _end(self) -> None:
        self._socket.close()
        self._process.wait()


def _serve(asked: socket.socket) -> dict[str, Any]:
    """Fork and look after forks for as long as somebody asks; returns in each fork, with what it was asked for."""
    while True:
        packed, descriptors, _, _ = socket.recv_fds(asked, _REQUEST_BYTES_MAX, 3)
        if not packed:
            os._exit(0)
        request = json.loads(packed)
        if "poll" in request:
            pid, status = os.waitpid(request["poll"], os.WNOHANG)
            asked.send(json.dumps(os.waitstatus_to_exitcode(status) if pid else None).encode())
        elif pid := os.fork():
            for descriptor in descriptors:
                os.close(descriptor)
            asked.send(str(pid).encode())
        else:
            asked.close()
            _settle(request, descriptors)
            return dict(request)


def _settle(request: dict[str, Any], descriptors: Sequence[int]) -> None:
    os.setsid()
    for stream, descriptor in zip((1, 2, 0), descriptors, strict=False):
        os.dup2(descriptor, stream)
        os.close(descriptor)
    if directory := request.get("directory"):
        os.chdir(directory)
    os.environ.clear()
    os.environ.update(request["environ"])
    if request["space"]:
        with Path("/run/netns", request["space"]).open("rb") as space:
            if ctypes.CDLL(None, use_errno=True).setns(space.fileno(), _CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {request['space']}")


def _prepare_the_program() -> None:
    """What `pistage serve` imports and prepares, some of it only once it is needed."""
    import pistage.agent.credential
    import pistage.agent.runtimes.docker
    import pistage.agent.service
    import pistage.cli.foreground
    import pistage.cli.verbs.serve
    import pistage.master.service  # noqa: F401
    from pistage.core import codec
    from pistage.core.commands import Command
    from pistage.core.definition import lint
    from pistage.core.plan import Plan
    from pistage.wire import ToAgent, ToMaster

    assert not lint("name: First\nwith: {to: here}\nuses:\n  a: [{run: 'echo {{ .to }}'}]\n", actions=None).errors
    for kind in (Plan, *get_args(get_args(Command)[0]), *get_args(ToAgent), *get_args(ToMaster)):
        codec._converter(kind)


if __name__ == "__main__":
    _prepare_the_program()
    gc.collect()
    gc.freeze()
    wanted = _serve(socket.socket(fileno=int(sys.argv[1])))
    module, _, function = wanted["entry"].partition(":")
    getattr(importlib.import_module(module), function)(wanted["words"])
