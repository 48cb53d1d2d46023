"""Debug shells on the leader: tracks requested shells, and relays between the user's WebSocket and the agent's.

Each shell has its own sockets, so its traffic cannot delay heartbeats or logs. Shell traffic is not stored.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

from pistage import wire
from pistage.background import running
from pistage.client.shells.connection import ShellConnection
from pistage.core import limits
from pistage.core.access import DEFAULT_PROJECT
from pistage.core.shares import share_of
from pistage.errors import Code, PistageError
from pistage.master.agents.sessions import Sessions
from pistage.master.consensus.replica import Replica
from pistage.value import Mutable, field
from pistage.wire.shells import ShellFrame

_USER_CONNECT_S: Final = 30.0  # time for the user to connect after requesting a shell
_DIAL_S: Final = 20.0  # time for the agent to connect


class RequestedShell(Mutable, eq=False):
    """A requested debug shell. `user` may open it once, with the `credential` that was used to request it."""

    order: wire.OpenShell  # the message that tells the agent to start the shell
    run_id: str
    agent_id: str
    agent_name: str
    user: str
    credential: str
    project: str = DEFAULT_PROJECT
    asked_at: float = field(default_factory=time.monotonic)
    is_allowed: bool = False  # set once the shell is recorded on its run
    # Future for the agent's socket; created when the user connects.
    agent_line: asyncio.Future[ShellConnection] | None = None
    is_over: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def is_waiting(self) -> bool:
        """Return whether the user has not connected yet, and may still do so."""
        return self.is_allowed and self.agent_line is None and time.monotonic() - self.asked_at < _USER_CONNECT_S


class ShellRelay:
    """The leader's debug shells. A shell ends with its agent's session, and therefore also when the leader changes.

    A shell starts in three steps: the user requests it (`add`), the user connects (`find` and `carry`), and the agent
    connects (`attach`). `is_lone` tells whether a project is the only one, and so need not share the cluster's limit.
    """

    def __init__(self, replica: Replica, sessions: Sessions, is_lone: Callable[[str], bool] = lambda _: False) -> None:
        self._replica = replica
        self._sessions = sessions
        self._is_lone = is_lone
        self._shells: dict[str, RequestedShell] = {}

    def add(self, shell: RequestedShell) -> None:
        """Register a requested shell, which expires soon unless it is opened.

        Raises PistageError `conflict` if there are too many shells.
        """
        self._discard_expired()
        self._refuse_if_at_limit(shell)
        self._shells[shell.order.shell_id] = shell

    def _discard_expired(self) -> None:
        """Discard the requests that expired before their user connected."""
        oldest = time.monotonic() - _USER_CONNECT_S
        self._shells = {key: one for key, one in self._shells.items() if one.agent_line or one.asked_at > oldest}

    def _refuse_if_at_limit(self, shell: RequestedShell) -> None:
        """Raise PistageError `conflict` if the attempt, the user, the cluster or the project is at its limit."""
        shells = self._shells.values()
        attempt_id = shell.order.attempt_id
        of_attempt = sum(one.order.attempt_id == attempt_id for one in shells)
        of_user = sum(one.user == shell.user for one in shells)
        of_project = sum(one.project == shell.project for one in shells)
        share = share_of(limits.SHELLS_MAX, of_others=len(shells) - of_project, is_lone=self._is_lone(shell.project))
        for whose, count, limit in (
            ("this task", of_attempt, limits.SHELLS_OF_ATTEMPT_MAX),
            (shell.user, of_user, limits.SHELLS_OF_USER_MAX),
            ("the cluster", len(shells), limits.SHELLS_MAX),
            ("the project", of_project, share),
        ):
            if count >= limit:
                raise PistageError(
                    Code.CONFLICT, f"{whose} already has the maximum of {count} shells", hint="close one"
                )

    def drop(self, shell: RequestedShell) -> None:
        """Stop tracking a debug shell, and wake everything that is waiting for the shell to finish."""
        self._shells.pop(shell.order.shell_id, None)
        shell.is_over.set()

    def find(self, shell_id: str, *, run_id: str, user: str, credential: str) -> RequestedShell:
        """Look up a debug shell that was requested but has not been opened yet.

        Raises PistageError `not_found` unless there is such a shell for the same run, user and credential.
        """
        shell = self._shells.get(shell_id)
        if shell and shell.is_waiting and (shell.run_id, shell.user, shell.credential) == (run_id, user, credential):
            return shell
        message = "no such pending shell: it was already opened, it expired, or the leader changed"
        raise PistageError(Code.NOT_FOUND, message, hint="request a new shell")

    async def carry(self, shell: RequestedShell, person: ShellConnection) -> ShellFrame:
        """Start a debug shell on its agent, and relay messages between the agent and the user until it ends.

        `person` is the user's connection. The agent's final message is returned instead of being sent to the user.
        Raises PistageError if the shell is interrupted.
        """
        shell.agent_line = asyncio.get_running_loop().create_future()
        try:
            async with running(self._raise_at_end_of_session(shell)):
                self._sessions.send(shell.agent_id, shell.order)
                await asyncio.wait([shell.agent_line], timeout=_DIAL_S)
                if not shell.agent_line.done():
                    message = f"the agent {shell.agent_name} did not connect for the shell"
                    raise PistageError(Code.TIMEOUT, message, hint="check the agent's log")
                return await relay_frames(person, shell.agent_line.result())
        finally:
            self.drop(shell)

    async def _raise_at_end_of_session(self, shell: RequestedShell) -> None:
        """Wait until the agent has no session, and raise the error that tells the user why the shell has ended."""
        if (ended := self._sessions.end_of(shell.agent_id)) is not None:
            await ended.wait()
        raise agent_gone(shell) if self._replica.is_leading else leader_gone()

    async def attach(
        self, shell_id: str, agent_id: str | None, accept: Callable[[RequestedShell], Awaitable[ShellConnection]]
    ) -> None:
        """Connect an agent's WebSocket to the debug shell that is waiting for it, and wait until the shell ends.

        The callback `accept` completes the WebSocket handshake. Raises PistageError `not_found` unless the shell is
        waiting for the agent `agent_id`. An `agent_id` of None matches any agent.
        """
        shell = self._shells.get(shell_id)
        if shell is None or shell.agent_line is None or agent_id not in {None, shell.agent_id}:
            raise PistageError(Code.NOT_FOUND, "no such pending shell for this agent")
        line = await accept(shell)
        try:
            if not shell.agent_line.done():
                shell.agent_line.set_result(line)
                await shell.is_over.wait()
        finally:
            await line.close()


async def relay_frames(person: ShellConnection, far: ShellConnection) -> ShellFrame:
    """Relay a debug shell's frames in both directions, between the user's connection and the remote end `far`.

    Returns the final frame from `far` without sending it to the user. Raises PistageError if a connection fails or the
    shell is idle for too long.
    """
    active_at = time.monotonic()

    async def receive(line: ShellConnection) -> ShellFrame:
        nonlocal active_at
        frame = await line.receive()
        if frame.is_activity:
            active_at = time.monotonic()
        return frame

    async def forward_user_frames() -> None:
        while True:
            await far.send(await receive(person))

    async def raise_when_idle() -> None:
        while (left_s := active_at + limits.SHELL_IDLE_S - time.monotonic()) > 0:  # noqa: ASYNC110 - the deadline moves
            await asyncio.sleep(left_s)
        message = f"the shell has ended: it had no input or output for {limits.SHELL_IDLE_S / 60:g} minutes"
        raise PistageError(Code.TIMEOUT, message, hint="open another")

    async with running(forward_user_frames(), raise_when_idle()):
        answer = await receive(far)
        while not answer.is_last:
            await person.send(answer)
            answer = await receive(far)
        return answer


def agent_gone(shell: RequestedShell) -> PistageError:
    """Return the error for a shell whose agent is unreachable."""
    message = f"the shell has ended: the masters have lost their connection to the agent {shell.agent_name}"
    return PistageError(Code.UNAVAILABLE, message, hint="open another when it is back; see pistage why")


def leader_gone() -> PistageError:
    """Return the error for a shell whose leader has died or lost leadership."""
    message = "the shell has ended: the leader has changed"
    return PistageError(Code.UNAVAILABLE, message, hint="the task continues: open another shell")
