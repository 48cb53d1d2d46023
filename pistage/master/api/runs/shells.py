"""API routes for debug shells: requesting a shell, and the WebSockets of the client and the agent.

A client requests a shell (`ask`) and then opens its WebSocket (`connect`). The agent opens another (`attach`), and the
leader relays frames between the two.

`ShellConnection(socket, kinds, lost)` wraps one such socket. `kinds` is what the other end may send: a `ShellOrder`
from the client's side, or a `ShellAnswer` from the agent's side. `lost` is the error to raise if that end disappears.

`refuse_shell` raises an error only if the shell could reach a secret that the user may not use.
"""

from __future__ import annotations

import asyncio
import json
import shlex
from collections.abc import Sequence
from sqlite3 import Row
from typing import Final

from aiohttp import web

from pistage import wire
from pistage.api_types.requests.shells import ShellBody
from pistage.api_types.shells import Shell
from pistage.background import running
from pistage.client.shells.connection import CLOSE_S, ShellConnection
from pistage.core import codec, limits
from pistage.core.commands import MarkDebugged
from pistage.core.features import Feature
from pistage.core.holds import hint_without_hold
from pistage.core.plans.plan import Step, Task
from pistage.errors import Code, PistageError
from pistage.master.agents.sessions import Sessions
from pistage.master.agents.shells import RequestedShell, ShellRelay, agent_gone, leader_gone, relay_frames
from pistage.master.api import leader_proxy
from pistage.master.api.callers import Callers
from pistage.master.api.declaration import By, Route, summary
from pistage.master.api.masters import Masters
from pistage.master.api.socket_relay import relay_socket
from pistage.master.audit.descriptions import printable
from pistage.master.consensus.replica import Replica
from pistage.master.secrets.shell_rule import refuse_shell
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import run_queries
from pistage.master.state.queries.access import shell_queries
from pistage.master.web import bodies, http
from pistage.master.web.authentication import AGENT
from pistage.master.web.caller import WITHDRAWN
from pistage.master.web.permissions import Permission
from pistage.value import Mutable
from pistage.wire.shells import AGENT_SHELLS_PATH, MESSAGE_BYTES_MAX, ShellAnswer, ShellFrame, ShellOrder, error_frame

_EXPECTED: Final = '{"task": name, "step": id or name, "command": [words], "terminal": {"rows", "columns", "name"}}'
# Time for a client to read the frame that rejects its shell. Other final frames get more time, because they may be
# queued behind output that a pager has not read.
_REFUSAL_S: Final = 10.0
_NAMED_MAX: Final = 10  # steps that an error's hint lists


class ShellHandlers(Mutable, kw_only=False):
    """The routes under /api/v1/runs/{id}/shells, and the route on which an agent connects its end of a shell."""

    replica: Replica
    masters: Masters
    callers: Callers
    sessions: Sessions
    shell_relay: ShellRelay

    @Route(
        "POST",
        "/api/v1/runs/{id}/shells",
        Permission.EDITOR,
        By.LEADER,
        not_in_query="task step command terminal",
        body=ShellBody,
        answers={201: Shell},
    )
    @summary("""Request a shell in a paused or running step: {"task", "step", "command", "terminal"}. This
    permanently marks the run as debugged. 403 if the shell could reach a secret that the caller may not use.""")
    async def ask(self, request: web.Request) -> web.Response:
        sent = await bodies.read(request, ShellBody, expected=_EXPECTED)
        caller = self.callers.caller_of(request)
        async with self.replica.reader.snapshot() as snapshot:
            attempt = await self._attempt(snapshot, await self.callers.run_of(request, snapshot), sent.task)
            step = _choose_step(attempt, await shell_queries.open_steps(snapshot, attempt["attempt_id"]), sent.step)
            await refuse_shell(snapshot, attempt, caller.name)
        order = wire.OpenShell(
            shell_id=wire.new_id(),
            attempt_id=attempt["attempt_id"],
            step=step.id,
            by=caller.name,
            command=tuple(sent.command),
            terminal=None if sent.terminal is None else wire.ShellTerminal(**sent.terminal.model_dump()),
        )
        shell = RequestedShell(
            order=order,
            user=caller.name,
            credential=caller.credential,
            run_id=attempt["run_id"],
            agent_id=attempt["agent_id"],
            agent_name=attempt["agent_name"],
            project=self.callers.project_of(request),
        )
        self.shell_relay.add(shell)
        try:
            await self._mark_debugged(shell, attempt, self.callers.known_by_of(request, self.replica.command_version))
        except BaseException:
            self.shell_relay.drop(shell)
            raise
        about = {key: attempt[key] for key in ("run_id", "agent_name", "runtime")}
        about |= {"id": order.shell_id, "task": sent.task, "step": step.id, "step_name": step.name}
        return http.answer(about, status=201)

    async def _attempt(self, snapshot: Snapshot, run_id: str, task: str) -> Row:
        """Return a task's running attempt. Raises PistageError if there is none or its agent cannot open a shell."""
        await run_queries.refuse_unless_task(snapshot, run_id, task)
        attempt = await shell_queries.running_attempt(snapshot, run_id, task)
        if attempt is None:
            hint = hint_without_hold(*await shell_queries.title_and_state(snapshot, run_id, task))
            raise PistageError(Code.CONFLICT, f"the task {task!r} is neither paused nor running", hint=hint)
        self._check_agent_can_open_shell(attempt)
        return attempt

    def _check_agent_can_open_shell(self, attempt: Row) -> None:
        features = json.loads(attempt["info"]).get("features", ())
        if Feature.SHELLS not in features:
            message = f"the agent {attempt['agent_name']} does not allow shells"
            raise PistageError(Code.CONFLICT, message, hint="it is too old for that, or has `allow_shells: false`")
        if attempt["is_strict"] and attempt["runtime"] == "host" and Feature.HOST_SHELLS not in features:
            message = f"project {attempt['project']} is strict, and a shell on `host` is a login on the agent's machine"
            hint = f"set `allow_host_shells: true` on the agent {attempt['agent_name']} to allow it"
            raise PistageError(Code.FORBIDDEN, message, hint=hint)
        if not self.sessions.is_connected(attempt["agent_id"]):
            message = f"the agent {attempt['agent_name']} is not connected"
            raise PistageError(Code.UNAVAILABLE, message, hint="try again when it is back")

    async def _mark_debugged(self, shell: RequestedShell, attempt: Row, known_by: tuple[str, ...]) -> None:
        """Record that a debug shell was opened in a run, then check again that the shell is allowed.

        Between the first check and the recording, another task may have started and received secrets that the shell
        must not access.

        `known_by` lists the other users who have seen the caller's API token, and so could have sent the request.
        """
        await self.replica.propose(
            MarkDebugged(
                run_id=shell.run_id,
                task=attempt["task_name"],
                attempt_id=shell.order.attempt_id,
                step=shell.order.step,
                owner=shell.user,
                known_by=known_by,
                agent_id=shell.agent_id,
                command=printable(shlex.join(shell.order.command)),
            )
        )
        async with self.replica.reader.snapshot() as snapshot:
            await refuse_shell(snapshot, attempt, shell.user)
        shell.is_allowed = True

    @Route("GET", "/api/v1/runs/{id}/shells/{shell}", Permission.EDITOR, By.THIS_MASTER, answers={101: None})
    @summary("""Open the WebSocket of a shell, which starts the shell. It can be opened once, within 30 s, with the
    credential that requested it. The shell's processes end when the socket closes.""")
    async def connect(self, request: web.Request) -> web.WebSocketResponse:
        socket = _new_socket()
        if not socket.can_prepare(request):
            raise PistageError(Code.USAGE, "a shell requires a WebSocket connection", hint="`pistage debug` opens one")
        withdrawn = asyncio.Event()
        request[WITHDRAWN] = withdrawn  # it is set if the caller loses access while the shell is open
        await socket.prepare(request)
        client = ShellConnection(
            socket, ShellOrder, PistageError(Code.TIMEOUT, "the shell has ended: its client stopped responding")
        )
        try:
            async with running(_raise_when_withdrawn(withdrawn)):
                final_frame = await self._carry(request, client)
                await client.finish(final_frame, limits.SHELL_IDLE_S)
        except PistageError as error:
            is_refused = error.code in {Code.FORBIDDEN, Code.NOT_FOUND, Code.INVALID}
            await client.finish(error_frame(error), _REFUSAL_S if is_refused else limits.SHELL_IDLE_S)
        await client.close()
        return socket

    async def _carry(self, request: web.Request, client: ShellConnection) -> ShellFrame:
        """Relay a debug shell's input and output between the client and the agent, through the leader if this master is
        not the leader.

        Return the message that ended the shell.
        """
        url = await leader_proxy.leader_url(self.masters)
        if url is None:  # this master is the leader
            async with self.replica.reader.snapshot() as snapshot:
                run_id = await self.callers.run_of(request, snapshot)
            caller = self.callers.caller_of(request)
            shell_id = request.match_info["shell"]
            shell = self.shell_relay.find(shell_id, run_id=run_id, user=caller.name, credential=caller.credential)
            return await self.shell_relay.carry(shell, client)
        if leader_proxy.FORWARDED in request.headers:  # another master took this one for the leader; do not relay twice
            raise leader_gone()
        socket = await leader_proxy.forward_socket(self.masters, request, url, message_bytes_max=MESSAGE_BYTES_MAX)
        leader = ShellConnection(socket, ShellAnswer, leader_gone())
        try:
            async with running(self._raise_once_deposed(url)):
                return await relay_frames(client, leader)
        finally:
            await leader.close()

    async def _raise_once_deposed(self, url: str) -> None:
        try:
            await leader_proxy.raise_once_deposed(self.masters, url)
        except PistageError:
            raise leader_gone() from None

    @Route("GET", AGENT_SHELLS_PATH + "{shell}", Permission.AGENT, By.THIS_MASTER)
    @summary("Open an agent's WebSocket for a shell that the leader requested.")
    async def attach(self, request: web.Request) -> web.WebSocketResponse:
        url = await leader_proxy.leader_url(self.masters)
        if url is not None:  # another master is the leader
            return await relay_socket(self.masters, request, url)
        socket = _new_socket()

        async def accept(shell: RequestedShell) -> ShellConnection:
            await socket.prepare(request)
            return ShellConnection(socket, ShellAnswer, agent_gone(shell))

        await self.shell_relay.attach(request.match_info["shell"], request.get(AGENT), accept)
        return socket


def _new_socket() -> web.WebSocketResponse:
    return web.WebSocketResponse(compress=False, max_msg_size=MESSAGE_BYTES_MAX, timeout=CLOSE_S)


async def _raise_when_withdrawn(withdrawn: asyncio.Event) -> None:
    await withdrawn.wait()
    raise PistageError(Code.FORBIDDEN, "the shell has ended: your access was withdrawn, or has expired")


def _choose_step(attempt: Row, rows: Sequence[Row], wanted: str | None) -> Step:
    """Choose the step in which to open a debug shell, among the attempt's paused and running steps (`rows`).

    `wanted` is a step's id or name. If it is None, a paused step is preferred to a running one. Raises PistageError
    `conflict` unless exactly one step matches.
    """
    planned = {step.id: step for step in codec.from_json(Task, attempt["spec"]).steps()}
    steps: list[Step] = [planned[row["id"]] for row in rows if row["id"] in planned]
    if not steps:
        message = f"no step of the task {attempt['task_name']!r} is currently running"
        raise PistageError(Code.CONFLICT, message, hint="try again when a step has started")
    if wanted is None:
        held = {row["id"] for row in rows if row["is_held"]}
        paused = [step for step in steps if step.id in held]
        found = paused or steps
    else:
        with_id = [step for step in steps if step.id == wanted]
        with_name = [step for step in steps if step.name == wanted]
        found = with_id or with_name
    if len(found) == 1:
        return found[0]
    listed = ", ".join(f"{step.id} ({printable(step.name)})" for step in (found or steps)[:_NAMED_MAX])
    message = "several steps are paused or running" if found else f"no step {wanted!r} is paused or running"
    raise PistageError(Code.CONFLICT, message, hint=f"choose one with --step: {listed}")
