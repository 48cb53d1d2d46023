"""Starts and deletes containers with `runc`, or with `crun`, which takes the same arguments.

runc runs in the foreground of its own session. It therefore outlives the agent, forwards a stop signal to the
container's first process, and removes the cgroups and its state when that process exits, without being called again.
"""

from __future__ import annotations

import asyncio
import os
import re
import signal
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.oci.images.store import StoredImage
from pistage.agent.runtimes.oci.privileges import Privileges
from pistage.agent.runtimes.oci.specification import DirectoryMount
from pistage.agent.runtimes.oci.tools import ToolError, find_tool, output_summary, tool_environment
from pistage.agent.runtimes.process.tree_removal import remove_tree
from pistage.background import run_in_thread
from pistage.core.plans.plan import FailureClass
from pistage.file_status import exists
from pistage.value import Frozen, field

_LISTENER: Final = 3  # file descriptor of the listening socket, as in keep.c
_ERRORS: Final = "errors"  # the file in a container's bundle directory that receives runc's stderr
#: runc and crun give a container's state file different names, so the name shows which of them created the container.
_MAKERS: Final = {"state.json": "runc", "status": "crun"}
_STOP_S: Final = 5.0
_FIRST_POLL_S: Final = 0.01
#: Matches a line of runc's log, such as `time="..." level=error msg="no such file"`, and captures the message.
_MESSAGE: Final = re.compile(rb'^time=\S+ level=\w+ msg="((?:[^"\\\n]|\\.)*)".*$', re.MULTILINE)
#: Parts of error messages that mean that the machine is short of a resource, so that the step is not to blame.
_SHORTAGES: Final = ("no space left", "quota exceeded", "cannot allocate memory", "too many open", "temporarily")
#: Signals to reset for runc, because Python or the agent's parent may have set them to be ignored.
_IGNORED: Final = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGPIPE, signal.SIGTERM, signal.SIGXFSZ)


class Runc(Frozen):
    """Invokes the runc or crun binary at `path`, which stores the state of this agent's containers in `state`."""

    path: str
    state: Path
    privileges: Privileges
    marks: Mapping[str, str] = field(default_factory=dict)  # extra environment for each container's runc process

    @property
    def words(self) -> list[str]:
        """Return the arguments that start every runc command line: the program and its state directory.

        The caller appends the subcommand, and must prepend `privileges.prefix` so that runc runs as root.
        """
        return [self.path, "--root", str(self.state)]

    def run(self, name: str, bundle: Path, image: StoredImage, mounts: Sequence[DirectoryMount], listener: int) -> int:
        """Start a container from its OCI bundle directory, and return the pid of the runc process.

        `listener` is the descriptor of a listening socket. The step supervisor in the container inherits it, to accept
        the agent's connections.
        """
        options = f"lowerdir={':'.join(image.layers)}"
        if self.privileges.is_rootless:
            options += ",userxattr"
        # The supervisor's `launch` mounts the image's overlay and the binds, and then executes what follows "--".
        argv = [*self.privileges.prefix, str(supervisor.of_this_machine()), "launch", str(bundle)]
        argv += [str(image.directory), options, *(word for mount in mounts for word in _words_of(mount)), "--"]
        argv += [*self.words, "run", "--preserve-fds", "1", "--bundle", str(bundle), name]
        return os.posix_spawn(
            find_tool(argv[0]) or argv[0],
            argv,
            tool_environment() | {"GOMAXPROCS": "1", **self.marks},  # more threads only slow runc down
            file_actions=[
                (os.POSIX_SPAWN_DUP2, listener, _LISTENER),
                (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
                (os.POSIX_SPAWN_OPEN, 2, bundle / _ERRORS, os.O_WRONLY | os.O_CREAT, 0o600),
            ],
            setsigdef=_IGNORED,
            setsigmask=(),
        )

    def knows(self, name: str) -> bool:
        """Return whether runc has state for a container, whose processes or cgroups may then still exist."""
        return exists(self.state / name)

    async def delete(self, name: str, *, is_running: bool = False) -> None:
        """Kill a container and remove its cgroups and state. Raise `ToolError` on failure.

        Only the program that created a container, runc or crun, can read its state. If that program was uninstalled,
        this method sends SIGTERM to the program's still running process, which then ends the container. Repeat the call
        until the container is gone.

        If that process is gone too, nothing can stop the container. Its state is then simply removed, unless the caller
        knows that the container `is_running`, which is an error.
        """
        state = self.state / name
        maker = next((program for file, program in _MAKERS.items() if exists(state / file)), None)
        is_own = maker in {None, Path(self.path).name}
        path = find_tool(self.path if is_own else str(maker))
        if path:
            _, *state_options = self.words
            await self.privileges.call(path, *state_options, "delete", "--force", name)
        else:
            await self._delete_without_program(name, maker, is_running=is_running)

    async def _delete_without_program(self, name: str, maker: str | None, *, is_running: bool) -> None:
        pids = await run_in_thread(_foreground_pids, self.state, name)
        if pids:
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM)
        elif is_running:
            raise ToolError(f"it was started by {maker or self.path}, which is missing: install that program again")
        else:
            await run_in_thread(remove_tree, self.state / name)


async def end_child(pid: int) -> None:
    """Terminate and reap a child process from `Runc.run`.

    If runc does not stop its container in time, runc is killed and the container remains.
    """
    clock = asyncio.get_running_loop().time
    began = clock()
    wait_s = _FIRST_POLL_S
    with suppress(ChildProcessError):
        while not os.waitpid(pid, os.WNOHANG)[0]:  # noqa: ASYNC222 - it does not wait
            # Repeat the signal, because a container that is still starting misses it.
            os.kill(pid, signal.SIGTERM if clock() - began < _STOP_S else signal.SIGKILL)
            await asyncio.sleep(wait_s)
            wait_s = min(1.5 * wait_s, 0.5)


def failed_start(bundle: Path) -> ExecutionError:
    """Return the error for a container that exited before its supervisor responded."""
    try:
        output = (bundle / _ERRORS).read_bytes()
    except OSError:
        output = b""
    summary = output_summary(_MESSAGE.sub(rb"\1", output).replace(b'\\"', b'"'))
    if "OOM-killed" in summary:
        failure = FailureClass.OOM
    elif not summary or any(one in summary.lower() for one in _SHORTAGES):
        failure = FailureClass.LOST
    else:
        failure = FailureClass.FAILURE
    return ExecutionError(failure, f"its container could not be started: {summary or 'it was killed'}")


def _foreground_pids(state: Path, name: str) -> list[int]:
    """Return the pids of the processes that `Runc.run` started for a container, also in an earlier agent process."""
    # Their command line is `PROGRAM --root STATE run ... NAME`. In /proc, each argument ends with a NUL byte.
    middle = os.fsencode(f"\0--root\0{state}\0run\0")
    end = os.fsencode(f"\0{name}\0")
    pids = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            command_line = (process / "cmdline").read_bytes()
            if middle in command_line and command_line.endswith(end):
                pids.append(int(process.name))
    return pids


def _words_of(mount: DirectoryMount) -> list[str]:
    """Return the arguments that make the container launcher (BIND in launch.c) create one bind mount.

    The arguments include the device and inode of the source that the agent checked, so that no other file can be
    mounted instead. A mount has a `descriptor` only if a task might replace its source after the check. Any other mount
    needs no arguments, because runc mounts it by its path.
    """
    if mount.descriptor is None:
        return []
    known = os.fstat(mount.descriptor)
    numbers = (os.major(known.st_dev), os.minor(known.st_dev), known.st_ino)
    return ["ro" if mount.is_read_only else "rw", str(mount.source), *map(str, numbers)]
