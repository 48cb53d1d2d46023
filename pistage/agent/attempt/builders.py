"""Warm builders: Docker engines for `build` steps that keep running after an attempt, so that later builds reuse them.

Only attempts with the same owner share a builder. The owner is `Assign.layer_cache`, which identifies whose layer cache
the builds use.

The runtime treats a builder as a separate attempt, which has an engine but neither a workspace nor a run's networks.
The attempt that borrows a builder mounts only the engine's socket. That attempt also copies the builder's notes (the
runtime's saved state) into its own journal, so that a restarted agent finds the builder again. An idle builder is in
no journal, so the cleanup after a crash removes it. See decision 0036.

A builder is in one of three states. It alternates between the first two until it is retired:

    state     where it shows               `is_released`
    lent      `notes.entry` is a journal   clear
    idle      in `WarmBuilders._idle`      set
    retired   `is_retired` is set          clear, and set once the builder has been removed

A layer cache is an engine's data directory. Only one engine can use it at a time, so a builder holds its layer cache
even while it is idle. The cache outlives the builder, and a later engine of the same owner can start with it.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import time
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol, runtime_checkable

from pistage.agent.attempt.build_results import GatewayHost
from pistage.agent.gpus import GpuPool
from pistage.agent.housekeeping import log_errors, retry_until_done
from pistage.agent.journal.entries import JournalEntry, JournalError
from pistage.agent.runtimes.common.contract import EngineHost, ExecutionError, RunningCommand, Runtime, StepCommand
from pistage.agent.runtimes.common.disk_caches import CachedItem, DiskCache
from pistage.agent.runtimes.common.layer_caches import DEBUGGED, item_name
from pistage.agent.runtimes.common.output_tail import OutputTail
from pistage.agent.runtimes.common.private_engine import BUILDER, DOCKER_HOST, ENGINE, reaches_engine, with_engine
from pistage.agent.runtimes.common.registry.attempt_tags import PIN
from pistage.background import all_of, running, wait_at_most
from pistage.config.services import AgentConfig
from pistage.core import limits
from pistage.core.plans.builds import Build
from pistage.core.plans.plan import Context, SequenceBlock, Step, Task
from pistage.value import replace
from pistage.wire import Assign, new_id

log = logging.getLogger(__name__)

_NOTES: Final = "builder-notes"  # journal key
_WAIT_S: Final = 20.0  # for a script in a builder, or for its release or removal
#: Runs before a builder becomes idle. It removes all images, because their tags would hide newer images from the next
#: build. It also saves the routing table for `_PROBE`.
_RESET: Final = f"docker -H {DOCKER_HOST} image prune --all --force >&2 && cat /proc/net/route >/run/routes"
#: Runs before a builder is reused. The engine must answer, and changed routes mean that it has lost its network.
_PROBE: Final = f'docker -H {DOCKER_HOST} ps >&2 && [ "$(cat /proc/net/route)" = "$(cat /run/routes)" ]'


@runtime_checkable
class BuilderClient(Protocol):
    """An `Executor` that can use a builder.

    If its task has no engine of its own, it reads the builder's id from the journal key `BUILDER`.
    """

    async def engine_identity(self, image: str) -> str:
        """Pull `image` if necessary, and return a string that changes whenever a new engine would differ."""


def builder_context(assign: Assign) -> Context:
    """Return the container of the engine that a task's builds need."""
    image = next(one.image for one in assign.task.contexts if reaches_engine(assign.task, one))
    return with_engine(assign, image).task.contexts[-1]  # `with_engine` appends the engine's container


class WarmBuilders:
    """Lends builders to attempts, one at a time, and removes those that stay idle. `spawn` starts a background task."""

    def __init__(
        self, runtime: Runtime, settings: AgentConfig, spawn: Callable[[Coroutine[Any, Any, None]], None]
    ) -> None:
        self._runtime = runtime
        self._spawn = spawn
        # How long an idle builder is kept. 0 turns warm builders off.
        self._idle_s = settings.builder_keep if settings.allow_build and runtime.name in {"docker", "oci"} else 0
        self.by_id: dict[str, WarmBuilder] = {}
        self._idle: dict[WarmBuilder, asyncio.TimerHandle] = {}  # the longest idle comes first

    def without_engine(self, assign: Assign) -> Assign:
        """Remove the engine's container from a task that uses a builder instead.

        A task that uses Docker itself or has services keeps its own engine. A builder has no workspace or networks.
        """
        task = assign.task
        may_borrow = self._keeps_idle_builders and assign.layer_cache and assign.is_trusted
        if not may_borrow or task.has_docker or task.services:
            return assign
        return replace(assign, task=replace(task, contexts=tuple(one for one in task.contexts if one.id != ENGINE)))

    def resume(self, entry: JournalEntry) -> WarmBuilder | None:
        """Return the builder that an attempt had before the agent restarted."""
        if not (builder_id := entry.read(BUILDER)):
            return None
        notes = _BuilderNotes(entry.read(_NOTES), is_inherited=True, is_of_this_boot=entry.is_of_this_boot)
        return self._add_lent_builder(builder_id, entry, key="", notes=notes)  # it is never reused, so needs no key

    async def acquire(self, entry: JournalEntry, key: str) -> WarmBuilder:
        """Lend an attempt a working builder with the same owner and `key`, or else a new one. Call `release` later.

        `key` is a hash of the engine's configuration, such as its image, resources and environment.
        """
        owner = entry.assign.layer_cache
        task = entry.assign.task.name
        await self._wait_for_ending(owner)
        while (builder := self._best_idle(owner, key, task)) is not None:
            self._idle.pop(builder).cancel()
            if await self._probe_or_retire(builder):
                _lend_again(builder, entry)
                return builder
        await self.free_cache(entry.assign)
        # The attempt's journal records the exact version ("pin") of the engine's image. The builder must use the same.
        pin_key = PIN + builder_context(entry.assign).image
        builder = self._add_lent_builder(new_id(), entry, key, _BuilderNotes({pin_key: entry.read(pin_key)}))
        log.info("attempt=%s starts builder=%s", entry.assign.attempt_id, builder.id)
        return builder

    async def free_cache(self, assign: Assign) -> None:
        """Remove the idle builders that last built for this task, so that its new engine can take their layer cache."""
        await self._wait_for_ending(assign.layer_cache)  # includes the builders that are about to become idle
        wanted = (assign.layer_cache, assign.task.name)
        self._retire(*(builder for builder in self._idle if (builder.owner, builder.task) == wanted))
        await self._wait_for_ending(assign.layer_cache)  # waits for the removals

    async def release(self, builder: WarmBuilder, entry: JournalEntry, *, may_stay: bool) -> None:
        """Take a builder back once the attempt's containers are gone. On return, the builder is idle or removed.

        `may_stay` is False if the attempt rules out a reuse, for example because the engine may have cached its login.
        The builder is also removed if it cannot be reset, or if the journal cannot record the end of the loan.
        """
        # If a user had a debug shell, this note keeps the runtime from reusing the builder's layer cache.
        builder.notes.values[DEBUGGED] = entry.read(DEBUGGED)
        should_keep = may_stay and _is_reusable(builder, entry)
        is_reset = should_keep and await builder.succeeds(f"{builder.gateway.reset_script} && {_RESET}")
        if is_reset and self._keeps_idle_builders:  # `close` may have been called during the reset
            with suppress(JournalError):
                entry.write(BUILDER, "")  # the attempt no longer has a builder
                self._make_idle(builder)
                return
        self._retire(builder)
        await builder.is_released.wait()

    def with_idle(self, cache: DiskCache) -> DiskCache:
        """Add the layer caches of idle builders to what a runtime can evict. Evicting one removes its builder."""
        if not cache.has_layer_caches:
            return cache
        return replace(cache, list_unused=partial(self._list_evictable, cache))

    @property
    def images(self) -> set[str]:
        """Return the builders' images, which must not be evicted."""
        return {name for one in self.by_id.values() for name in one.images}

    async def close(self) -> None:
        """Remove all builders except those of running attempts, and keep no further ones."""
        self._idle_s = 0
        self._retire(*self._idle)
        await self._wait_for_ending()

    @property
    def _keeps_idle_builders(self) -> bool:
        return self._idle_s != 0

    async def _probe_or_retire(self, builder: WarmBuilder) -> bool:
        """Return whether a builder still works. Retire it if it does not, or if the probe is interrupted."""
        try:
            works = await builder.succeeds(_PROBE)
        except BaseException:
            self._retire(builder)
            raise
        if not works:
            self._retire(builder)
        return works

    def _make_idle(self, builder: WarmBuilder) -> None:
        """Start a builder's idle timer. If too many builders are then idle, retire the oldest."""
        builder.notes.entry = None
        builder.used_ns = time.time_ns()
        self._idle[builder] = asyncio.get_running_loop().call_later(self._idle_s, self._retire, builder)
        builder.is_released.set()
        oldest_over_limit = list(self._idle)[: -limits.IDLE_BUILDERS_MAX]
        self._retire(*oldest_over_limit)

    def _best_idle(self, owner: str, key: str, task: str) -> WarmBuilder | None:
        """Return the matching builder that became idle last, preferring one that has built for `task`."""
        matching = [one for one in reversed(self._idle) if (one.owner, one.key) == (owner, key)]
        for builder in matching:
            if builder.task == task:
                return builder
        return matching[0] if matching else None

    async def _list_evictable(self, cache: DiskCache) -> Sequence[CachedItem]:
        await self._wait_for_ending()
        idle = [
            CachedItem(
                name=f"builder={builder.id}", used_ns=builder.used_ns, evict=partial(self._evict, builder, cache)
            )
            for builder in self._idle
        ]
        return [*idle, *await cache.list_unused()]

    async def _evict(self, builder: WarmBuilder, cache: DiskCache) -> bool:
        """Remove an idle builder, and then its layer cache from `cache`. Return whether that cache was evicted."""
        if builder not in self._idle:
            return False
        cache_name = item_name(builder.notes)
        self._retire(builder)
        await wait_at_most(builder.is_released, _WAIT_S)
        layer_caches = [item for item in await cache.list_unused() if item.name == cache_name]
        were_evicted = [await item.evict() for item in layer_caches]
        return any(were_evicted)

    async def _wait_for_ending(self, owner: str | None = None) -> None:
        """Wait for the builders that are about to become idle or to be removed: those of `owner`, or by default all."""
        ending = (one for one in self.by_id.values() if one.is_ending and owner in {None, one.owner})
        await all_of([wait_at_most(one.is_released, _WAIT_S) for one in ending])

    def _retire(self, *builders: WarmBuilder) -> None:
        for builder in builders:
            if timer := self._idle.pop(builder, None):
                timer.cancel()
            builder.is_released.clear()
            builder.is_retired.set()

    def _add_lent_builder(self, builder_id: str, entry: JournalEntry, key: str, notes: _BuilderNotes) -> WarmBuilder:
        notes.entry = entry
        builder = self.by_id[builder_id] = WarmBuilder(self._runtime, _assign_of(builder_id, entry.assign), key, notes)
        # Use an empty context: the current one holds the attempt's secrets, and the builder outlives the attempt.
        contextvars.Context().run(self._spawn, self._remove_when_retired(builder))
        return builder

    async def _remove_when_retired(self, builder: WarmBuilder) -> None:
        """Watch a builder's engine until the builder is retired, and then remove it."""
        async with running(self._retire_if_engine_exits(builder)):
            await builder.is_retired.wait()
        await retry_until_done(builder.executor.close, f"builder={builder.id} removal")
        log.info("builder=%s was removed", builder.id)
        del self.by_id[builder.id]
        builder.is_released.set()

    async def _retire_if_engine_exits(self, builder: WarmBuilder) -> None:
        with suppress(ExecutionError):
            await log_errors(builder.follow(), f"builder={builder.id}")
        if builder in self._idle:
            self._retire(builder)


class WarmBuilder:
    """One builder. Only attempts with the same `owner` and `key` share it. `task` names the task that used it last."""

    def __init__(self, runtime: Runtime, assign: Assign, key: str, notes: _BuilderNotes) -> None:
        self.id = assign.attempt_id
        self.owner = assign.layer_cache
        self.task = assign.task.name
        self.key = key
        self.notes = notes
        self.images = assign.task.images
        self.uses = 1
        self.used_ns = 0
        self.executor = executor = runtime.executor(assign, notes, GpuPool())
        assert isinstance(executor, EngineHost) and isinstance(executor, GatewayHost)
        self.engine = executor.private_engine()
        # A gateway is the agent's connection to an engine. The builder uses its gateway only to run scripts, such as
        # `_PROBE`. Images are pulled and pushed through the gateway of the borrowing attempt.
        self.gateway = executor.gateway()
        self.is_retired = asyncio.Event()  # set to request the builder's removal
        # Clear while the builder is lent or being removed. Whoever waits for it wakes once the builder is idle or gone.
        self.is_released = asyncio.Event()
        self._engine_command: asyncio.Queue[RunningCommand] = asyncio.Queue(1)  # the engine starts once
        self._is_ready = False

    @property
    def is_ending(self) -> bool:
        """Return whether the builder will soon be removed or idle: it is retired, or its attempt is over."""
        return self.is_retired.is_set() or (self.notes.entry is not None and self.notes.entry.is_over)

    async def prepare(self, entry: JournalEntry) -> None:
        """Record the builder in an attempt's journal, and create the volume that its `build` steps mount."""
        entry.write(_NOTES, dict(self.notes.values))
        entry.write(BUILDER, self.id)
        if not self._is_ready:
            await self.executor.prepare()

    async def start(self, command: StepCommand) -> None:
        """Start the engine unless it is running, and wait until it is ready. Raises ExecutionError on failure."""
        if not self._is_ready:
            await self.engine.start(command, self._engine_command.put_nowait)
            self._is_ready = True

    async def follow(self) -> None:
        """Read the engine's log until it exits."""
        await (await self._engine_command.get()).ended(OutputTail())

    async def succeeds(self, script: str) -> bool:
        with suppress(ExecutionError, TimeoutError):
            async with asyncio.timeout(_WAIT_S):
                return await self.gateway.succeeds(script)
        return False


class _BuilderNotes:
    """The `AttemptNotes` of a builder. They are copied to `entry`, the journal of the attempt that uses it.

    `is_inherited` tells that an earlier agent process started the builder.
    """

    def __init__(self, values: dict[str, Any], *, is_inherited: bool = False, is_of_this_boot: bool = True) -> None:
        self.values = dict(values)
        self.is_inherited = is_inherited
        self.is_of_this_boot = is_of_this_boot
        self.entry: JournalEntry | None = None

    def read(self, key: str) -> Any:
        return self.values.get(key)

    def notes(self, prefix: str) -> Iterable[tuple[str, Any]]:
        return [(key, note) for key, note in self.values.items() if key.startswith(prefix)]

    def write(self, key: str, note: Any) -> None:
        self.values[key] = note
        if self.entry is not None:
            self.entry.write(_NOTES, dict(self.values))

    async def flush(self) -> None:
        if self.entry is not None:
            # A full disk must not prevent the builder's removal. Unflushed notes are lost only in a reboot, which ends
            # the builder anyway.
            with suppress(JournalError):
                await self.entry.flush()


def _lend_again(builder: WarmBuilder, entry: JournalEntry) -> None:
    """Lend a builder that was idle to the attempt of `entry`."""
    builder.notes.entry = entry
    builder.task = entry.assign.task.name
    builder.uses += 1
    log.info("attempt=%s reuses builder=%s", entry.assign.attempt_id, builder.id)
    builder.is_released.clear()


def _is_reusable(builder: WarmBuilder, entry: JournalEntry) -> bool:
    """Return whether a builder may serve other attempts after the attempt of `entry`."""
    had_debug_shell = entry.read(DEBUGGED)
    if had_debug_shell or builder.notes.is_inherited:
        return False
    return builder.uses < limits.BUILDER_USES_MAX


def _assign_of(builder_id: str, borrower: Assign) -> Assign:
    """Return the assignment from which a runtime creates a builder for the attempt `borrower`.

    `with_engine` adds an engine only to a task that needs one, so the task has a `build` step that never runs. `client`
    is that step's container, from which the engine gets its image and its limits.
    """
    client = replace(builder_context(borrower), id="c1")
    body = SequenceBlock(children=(Step(id="1", name="build", context=client.id, build=Build()),))
    assign = Assign(
        attempt_id=builder_id,
        fence=0,
        run_id=builder_id,
        run_number=0,
        run_name="",
        number=1,
        cluster_id=borrower.cluster_id,
        task=Task(name=borrower.task.name, body=body, contexts=(client,)),
        layer_cache=borrower.layer_cache,
    )
    return with_engine(assign, client.image)
