"""Holder processes, which keep a Linux namespace or a network alive across agent restarts.

A restarted agent finds each one through its PID file.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from pistage.agent.runtimes.oci.tools import ToolError, output_summary, tool_environment
from pistage.value import Frozen
from pistage.wire.clock import boot_id

_START_TIMEOUT_S: Final = 30.0
_END_TIMEOUT_S: Final = 10.0
_PID_DIGITS: Final = 10  # as printed by `_BEGIN`
_NO_PID: Final = 0  # no process has this pid
#: A shell script that prints its pid as 10 digits, and then executes the holder's command. It ignores SIGPIPE, because
#: nothing reads the later output.
_BEGIN: Final = 'trap "" PIPE; printf "%010d" $$; exec "$@"'
#: The script that a holder process runs. Its arguments are the directory and name of the PID file. It prints one byte
#: to signal that it is ready. Then it checks the PID file every 30 s, and exits once the file is gone or names another
#: process.
_HOLD: Final = """
cd "$1"
{setup}
printf 1
while sleep 30 && read -r pid rest <"$2" && [ "$pid" = $$ ]; do :; done
"""


def holder_command(file: Path, setup: str = "") -> list[str]:
    """Return the command line of a process that exists only to keep a Linux namespace alive.

    It runs the shell commands in `setup` and then idles. `file` is its PID file.
    """
    return ["/bin/sh", "-ec", _HOLD.format(setup=setup), "pistage-holder", str(file.parent), file.name]


class NamespaceHolder(Frozen):
    """A detached process that keeps a namespace alive.

    `birth` is its boot id and start time, which identify it even if its pid is reused. `file` is its PID file, with the
    pid, the birth, and the device and inode of the file's directory.
    """

    file: Path
    pid: int
    birth: str

    @classmethod
    def find(cls, file: Path) -> NamespaceHolder | None:
        """Find the process that keeps a Linux namespace alive, using the PID file `file`.

        Return None if the process is not running, or if the PID file was copied from another agent's data directory.
        """
        try:
            pid, birth, directory_id = file.read_text(encoding="ascii").split()
            is_here = directory_id == _directory_id_of(file)
            holder = cls(file=file, pid=int(pid), birth=birth)
        except OSError, ValueError:
            return None
        return holder if is_here and holder.is_alive else None

    @classmethod
    def start(cls, file: Path, argv: Sequence[str]) -> NamespaceHolder:
        """Start `argv`, a process that keeps a namespace alive, and record its pid in `file`.

        Block until it signals readiness by writing a byte to stdout. Raise `ToolError` if it does not become ready.
        """
        words = ["setsid", "--fork", "/bin/sh", "-c", _BEGIN, "sh", *argv]
        pipe = subprocess.PIPE
        nothing = subprocess.DEVNULL
        try:
            file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with subprocess.Popen(
                words, stdin=nothing, stdout=pipe, stderr=pipe, env=tool_environment(), cwd="/"
            ) as process:
                assert process.stdout is not None
                assert process.stderr is not None
                printed_pid = _read(process.stdout.fileno(), size=_PID_DIGITS, timeout_s=_START_TIMEOUT_S)
                pid = int(printed_pid) if printed_pid else _NO_PID
                holder = cls(file=file, pid=pid, birth=_birth_of(pid))
                file.write_text(f"{pid} {holder.birth} {_directory_id_of(file)}\n", encoding="ascii")
                ready_signal = _read(process.stdout.fileno(), size=1, timeout_s=_START_TIMEOUT_S)
                if ready_signal:
                    return holder
                holder.stop()
                stderr = _read(process.stderr.fileno(), size=4096, timeout_s=1.0)
                raise ToolError(output_summary(stderr) or f"{argv[0]} did not become ready")
        except OSError as error:
            raise ToolError(f"{error.filename or argv[0]}: {error.strerror}") from None

    @property
    def is_alive(self) -> bool:
        return bool(self.birth) and _birth_of(self.pid) == self.birth

    def stop(self) -> None:
        """Kill the process that keeps the namespace alive, along with its children, and block until it has exited."""
        with contextlib.suppress(ProcessLookupError):
            if self.is_alive:
                os.killpg(self.pid, signal.SIGKILL)
        deadline = time.monotonic() + _END_TIMEOUT_S
        # Poll, because the holder is not a child of this process, and not every Python has `pidfd_open`.
        while self.is_alive and time.monotonic() < deadline:
            time.sleep(0.002)
        self.file.unlink(missing_ok=True)


def _directory_id_of(file: Path) -> str:
    directory = file.parent.stat()
    return f"{directory.st_dev}/{directory.st_ino}"


def _birth_of(pid: int) -> str:
    """Return the boot id and start time of a process, or "" if it has exited."""
    try:
        stat_line = Path(f"/proc/{pid}/stat").read_bytes()
    except OSError:
        return ""
    # The line is "pid (name) state ...", and the name may contain spaces and parentheses.
    _, _, after_name = stat_line.rpartition(b")")
    fields = after_name.split()
    state = fields[0]
    if state in b"ZX":  # zombie or dead
        return ""
    start_time = fields[19].decode()  # field 22 in proc(5), where `state` is field 3
    return f"{boot_id()}/{start_time}"


def _read(pipe: int, size: int, timeout_s: float) -> bytes:
    """Read up to `size` bytes. Return b"" if the pipe is closed, or if nothing arrives in time."""
    poll = select.poll()
    poll.register(pipe, select.POLLIN)
    return os.read(pipe, size) if poll.poll(timeout_s * 1000) else b""
