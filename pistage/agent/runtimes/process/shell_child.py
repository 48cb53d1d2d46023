"""Runs the helper program that serves a debug shell as a child process of the agent.

The helper exits when its stdin closes, so it never outlives the agent.
"""

from __future__ import annotations

import socket
import subprocess
from typing import Final

from pistage.agent.runtimes.process.child import ProcessSpec
from pistage.agent.runtimes.supervisor.socket_pipes import SocketPipes
from pistage.background import run_in_thread

_END_S: Final = 10.0


class ShellChild(SocketPipes):
    """Starts the helper program that serves a debug shell as a child process, and carries its input and output.

    The constructor raises OSError if the program cannot be started.
    """

    def __init__(self, spec: ProcessSpec) -> None:
        ours, theirs = socket.socketpair()
        try:
            self._process = subprocess.Popen(
                spec.argv,
                stdin=theirs.fileno(),
                stdout=theirs.fileno(),
                stderr=theirs.fileno(),
                env=spec.env,
                cwd=spec.directory,
                start_new_session=True,
            )
        except BaseException:
            ours.close()
            raise
        finally:
            theirs.close()
        ours.setblocking(False)
        super().__init__(ours)

    async def close(self) -> None:
        """End the debug shell by closing its pipes, and wait until all of its processes are gone."""
        await super().close()
        await run_in_thread(self._wait)

    def _wait(self) -> None:
        try:
            self._process.wait(_END_S)
        except subprocess.TimeoutExpired:  # a command in the shell has suspended it
            self._process.kill()
            self._process.wait()
