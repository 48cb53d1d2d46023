"""The master under test and its scripted agent. No timer fires, so the seed determines the whole history."""

from __future__ import annotations

import asyncio
import hashlib
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from pathlib import Path
from sqlite3 import Row
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest

from pistage import wire
from pistage.background import running
from pistage.core import commands as c
from pistage.core import limits
from pistage.core.commands import versions
from pistage.core.features import Feature
from pistage.core.model import Capacity, HoldOutcome, Result, State, StreamEnd
from pistage.core.plans.plan import FailureClass
from pistage.core.plans.reuse import ObservedInputs
from pistage.core.plans.secrets import PUSH_LOGIN
from pistage.master.consensus import handshake, members
from pistage.master.repositories import deployer, push_attribution, watch, watcher
from pistage.master.secrets import suspended_branches
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.state.queries.repositories import deployment_queries
from pistage.wire.secrets import (
    REGISTRY_LOGIN_PATH,
    SECRETS_PATH,
    GivenSecrets,
    RegistryLogin,
    RegistryLoginRequest,
    SecretsRequest,
)
from pistage.wire.stored_files import CacheRequest, FoundCache, pack_fields, unpack_fields
from tests.support.forges.servers import be_patient
from tests.support.master.fakes import FakeAgent, a_master, an_agent

NEVER_S = 86_400
_ROOM = Capacity(cpus_milli=1 << 20, memory_bytes=1 << 40, slots=1_000)
_STATES = "SELECT run_id, state FROM task WHERE state IN ('queued', 'assigned', 'running')"
_UNRESOLVED = "SELECT 1 FROM task WHERE 'due' IN (late_state, reuse_state) AND state = 'pending'"
_PASSED = Result(state=State.SUCCEEDED, exit_code=0)
_FAILED = Result(state=State.FAILED, exit_code=1, failure=FailureClass.FAILURE)
_UNREADABLE = "SELECT project, environment, scope FROM deployment WHERE is_stale AND problem != ''"


def stop_timers(patch: pytest.MonkeyPatch) -> None:
    """Make the leader poll only on request, and make deadlines and rate limits independent of the machine's speed."""
    be_patient(patch)
    for name in ("_WITHOUT_POLL_S", "_AFTER_DELIVERY_S", "REFRESH_S"):
        patch.setattr(watch, name, NEVER_S)
    patch.setattr(watch, "retry_delay_s", lambda *_: NEVER_S)
    patch.setattr(deployer, "_RETRY_S", NEVER_S)  # `Cluster.settle` retries
    patch.setattr(watcher, "REFRESH_S", NEVER_S)
    patch.setattr(limits, "REQUEST_HEADER_TIMEOUT_S", NEVER_S)  # or a call races with the closing of an idle connection
    patch.setattr(limits, "EVENTS_A_MINUTE_MAX", 1_000_000)
    patch.setattr(limits, "PUSHER_WAIT_MS", 0)
    for module in (suspended_branches, push_attribution):
        patch.setattr(module, "MOVE_WAIT_MS", -1000 * NEVER_S)


class Cluster:
    """A master and a scripted agent. `held` has the accepted assignments that have not been executed yet, by run."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._stack = AsyncExitStack()
        self.held: dict[str, wire.Assign] = {}
        self.settings: dict[str, Any] = {}  # further settings of the master
        self.features = tuple(Feature)  # of the agent
        self.unplaceable: set[str] = set()  # runs whose queued tasks nobody waits for
        self._postponed: set[tuple[str, ...]] = set()  # environments whose worker may wait for its stopped timer
        make_key_file(directory / "key")

    async def start(self, *, is_old: bool) -> None:
        """Start the master. With `is_old`, it reports version 4, as if another master had not been upgraded yet."""
        patch = self._stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr("pistage.master.service.Deployer", self._make_deployer)
        if is_old:
            for module in (handshake, members):
                patch.setattr(module, "versions", SimpleNamespace(**vars(versions) | {"NEWEST": 4}))
        settings = {"cluster_key_file": self.directory / "key", "issuer": "https://ci.example.org", "lease": NEVER_S}
        self.api = await self._stack.enter_async_context(
            a_master(self.directory / "master", **settings, **self.settings)
        )
        self._context = self.api.master.context
        agent, _ = await self._stack.enter_async_context(
            an_agent(self.api, "agent", features=self.features, capacity=_ROOM)
        )
        line = _AgentLine(agent.socket)
        await self._stack.enter_async_context(running(line.serve()))
        self._agent = FakeAgent(line, agent.id)
        assert (self._context.replica.command_version == 4) == is_old

    async def enter(self, context: AbstractAsyncContextManager[Any]) -> Any:
        """Enter a context, such as a stream, that is left before the master stops."""
        return await self._stack.enter_async_context(context)

    async def aclose(self) -> None:
        await self._stack.aclose()

    async def rows(self, sql: str, *values: object) -> list[Row]:
        """Query the state, only to find run names and to wait. The oracle never reads it."""
        async with self._context.replica.reader.single() as snapshot:
            return list(await snapshot.rows(sql, values))

    async def poll(self, project: str) -> None:
        for row in await self.rows("SELECT id FROM repository WHERE project = ?", project):
            await self._context.watcher.refresh(row["id"])

    def _make_deployer(self, *arguments: Any) -> deployer.Deployer:
        """Make the leader's deployer, whose workers take turns with `settle`, so that no verdict comes twice."""
        self._deployer = deployer.Deployer(*arguments)
        decide, turn = self._deployer._decide, asyncio.Lock()

        async def decide_in_turn(place: Any) -> tuple[bool, bool]:
            async with turn:
                return await decide(place)

        self._deployer._decide = decide_in_turn
        return self._deployer

    async def settle(self) -> None:
        """Wait until the leader has decided on every result and every deployment that it can."""
        while True:
            async with self._context.replica.reader.snapshot() as snapshot:
                due = {*await deployment_queries.due_environments(snapshot)}
                self._postponed |= {*map(tuple, await snapshot.rows(_UNREADABLE))}
                is_quiet = due <= self._postponed and not await snapshot.rows(_UNRESOLVED)
            if is_quiet and not (due and await self._deployer.decide_due()):
                return
            await asyncio.sleep(0.002)

    async def receive_tasks(self) -> None:
        """Wait until the agent has every task that is ready."""
        await self.settle()
        while True:
            tasks = await self.rows(_STATES)
            given = {one["run_id"] for one in tasks if one["state"] != "queued"}
            if all(one["run_id"] in given or one["run_id"] in self.unplaceable for one in tasks):
                break
            await asyncio.sleep(0.002)
        while given - self.held.keys():
            assign = await self._agent.receive(wire.Assign)
            self.held[assign.run_id] = assign
            if assign.task.deploys:  # its step starts in `finish`, so that it holds the lock without an effect
                await self._agent.report(c.Accepted(at=wire.now_ms(), **_attempt(assign), runtime="docker"))
            else:
                await self._agent.accept(assign)

    async def ask_for_secrets(self, assign: wire.Assign) -> dict[str, str] | str:
        """Return the secret values by name, or the reason for the rejection."""
        found = await self._ask(SECRETS_PATH, SecretsRequest(**_attempt(assign), incarnation="i1"), GivenSecrets)
        return found if isinstance(found, str) else dict(found.values)

    async def ask_for_push_login(self, assign: wire.Assign, registry: str) -> tuple[str | None, str]:
        return await self.ask_for_login(assign, PUSH_LOGIN + registry)

    async def ask_for_login(self, assign: wire.Assign, registry: str) -> tuple[str | None, str]:
        """Return the password, or else the reason for the rejection."""
        wanted = RegistryLoginRequest(**_attempt(assign), incarnation="i1", registry=registry)
        found = await self._ask(REGISTRY_LOGIN_PATH, wanted, RegistryLogin)
        return (None, found) if isinstance(found, str) else (found.password, "")

    async def restore_cache(self, assign: wire.Assign) -> str:
        """Return the name of the restored cache bundle, or ""."""
        wanted = CacheRequest(**_attempt(assign), key="tools", files_hash="")
        found = await self._ask("/agent/v1/caches/find", wanted, FoundCache)
        return "" if isinstance(found, str) else found.bundle

    async def store_cache(self, assign: wire.Assign) -> str:
        """Store a cache and return the name of its bundle."""
        bundle = hashlib.sha256(assign.attempt_id.encode()).hexdigest()
        about = {"key": "tools", "files_hash": "", "bundle": bundle, "files": 1, "size": 1}
        await self._agent.report(c.CacheStored(at=wire.now_ms(), **_attempt(assign), **about))
        return bundle

    async def hold(self, assign: wire.Assign) -> None:
        """Report that the step failed, paused for debugging and was resumed."""
        about = {"at": (now := wire.now_ms()), "number": 1} | _attempt(assign)
        await self._agent.report(
            c.StepHeld(**about, step="1", step_name="", until=now + assign.task.hold_s * 1000, result=_FAILED),
            c.HoldEnded(**about, outcome=HoldOutcome.RESUMED),
        )

    async def finish(self, assign: wire.Assign, *, has_started: bool, has_passed: bool) -> None:
        """Report the end of a task. A deployment first reports its step, if that has started."""
        attempt, result = {"at": wire.now_ms()} | _attempt(assign), _PASSED if has_passed else _FAILED
        step = [c.StepFinished(**attempt, step="1", result=result, stdout=StreamEnd(length=0, sha256=""))]
        if assign.task.deploys:
            step = [c.StepStarted(**attempt, step="1"), *step] if has_started else []
        finished = c.Finished(**attempt, result=result, observed=assign.task.reuse and ObservedInputs())
        await self._agent.report(*step, finished)
        del self.held[assign.run_id]

    async def _ask(self, path: str, request: object, kind: type[Any]) -> Any:
        async with self.api.session.post(self.api.url + path, data=pack_fields(request)) as answer:
            assert answer.status < 500 or answer.status == 503, await answer.text()
            return unpack_fields(kind, await answer.read()) if answer.ok else await answer.text()


class _AgentLine:
    """The agent's WebSocket.

    It answers the leader's image queries before a reuse hit, while the script waits for other messages.
    """

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket, self._unread = socket, asyncio.Queue[bytes]()
        self.send_bytes, self.receive_bytes = socket.send_bytes, self._unread.get

    async def serve(self) -> None:
        async for frame in self._socket:
            if isinstance(asked := wire.unpack_message(frame.data), wire.AskImages):
                answer = wire.ImageIds(question=asked.question, runtime="docker", ids={})
                await self.send_bytes(wire.pack_message(answer))
            else:
                self._unread.put_nowait(frame.data)


def _attempt(assign: wire.Assign) -> dict[str, Any]:
    return {"attempt_id": assign.attempt_id, "fence": assign.fence}
