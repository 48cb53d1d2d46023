"""The agent's main service, which owns the data directory, the runtime, the attempts and the master session."""

from __future__ import annotations

import asyncio
import logging
import os
import platform
from collections import ChainMap
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any

from pistage.agent import runtimes
from pistage.agent.admission import Admission
from pistage.agent.attempt.builders import WarmBuilders
from pistage.agent.attempt.runner import Runner
from pistage.agent.attempt.secrets import login_fetcher, secret_fetcher
from pistage.agent.checkout.checkouts import Checkouts
from pistage.agent.description import describe_agent
from pistage.agent.directory import lock_directory, renew_id
from pistage.agent.disk_space import Housekeeper
from pistage.agent.files.transfers import FileTransfers
from pistage.agent.files.unpacked_trees import UnpackedTrees
from pistage.agent.gpus import Gpu, GpuPool, gpus_to_offer
from pistage.agent.housekeeping import log_errors
from pistage.agent.idleness import Idleness
from pistage.agent.journal.entries import Journal, JournalEntry, JournalError, journal_error_in
from pistage.agent.journal.pending_assignments import PendingAssignment, PendingAssignments
from pistage.agent.logs.outbox import Outbox
from pistage.agent.orphans import OrphanSweeper
from pistage.agent.runs import LocalRuns
from pistage.agent.runtimes.common import devices
from pistage.agent.runtimes.common.contract import Runtime
from pistage.agent.runtimes.common.disk_caches import CachingRuntime, DiskCache
from pistage.agent.runtimes.common.image_ids import ImageQueryResponder
from pistage.agent.runtimes.common.private_engine import missing_permission, with_engine
from pistage.agent.runtimes.common.registry.image_files import ImageFiles
from pistage.agent.runtimes.process.secret_files import SecretFiles
from pistage.agent.session.authentication import MasterAccess
from pistage.agent.session.connection import MasterSession, Send
from pistage.agent.session.lease import Expiry, Lease
from pistage.agent.session.reports import Reports
from pistage.agent.session.shell_sockets import serve_shell
from pistage.agent.step_defaults import AgentDefaults
from pistage.background import start_in_group
from pistage.client.shells.connection import ShellConnection
from pistage.config.services import AgentConfig
from pistage.core import ids
from pistage.core.attempt_events import Accepted, Finished
from pistage.core.model import Result, State
from pistage.core.plans.plan import FailureClass, OnPartition
from pistage.errors import Code, PistageError
from pistage.value import replace
from pistage.wire import (
    STARTING,
    AskImages,
    Assign,
    Cancel,
    EndHold,
    Evict,
    HeldAttempt,
    Hello,
    OpenShell,
    OutputAck,
    OutputRefused,
    Recall,
    Release,
    Reported,
    ToAgent,
    UnknownAssign,
    Welcome,
    codecs,
    new_id,
    now_ms,
)
from pistage.wire.shells import ShellFrame

log = logging.getLogger(__name__)

_OPENING_S = 5.0  # the engine may still be starting after a boot
_TIDY_S = 3.0  # at shutdown: time to remove the networks and volumes of just-finished runs
_LAST_TIDY_S = 60.0  # cleanup time when the agent exits permanently, since no later agent process will clean up
_LAST_REPORTS_S = 5.0  # time for the last results to reach a master after the steps' grace period


class AgentService:
    """The agent's main service, which runs the tasks that the masters assign.

    There are two ways to shut the agent down, besides cancelling `run`. `request_stop` terminates sandboxed and host
    processes, but containers keep running for the next agent process to resume. `request_leave` drains the agent: it
    accepts no new tasks, and stops once the current tasks have finished or `drain_timeout` has passed.

    The callback `on_registered` is called once the masters know the runtime's capacity, or know why the runtime does
    not work. It is called again after later heartbeats.

    An attempt goes through these stages:

    1. A new assignment waits in `_pending`.
    2. Once it is written to the journal, the attempt moves to `_entries`.
    3. When this process starts or resumes the attempt, a `Runner` for it is added to `_runners`.
    4. `_forget` removes the attempt once its runner is done, and the masters have acknowledged its result or have
       abandoned it. `_pending.settle` then remembers its id, so that a delayed duplicate assignment is ignored.

    The journal is the agent's write-ahead log, from which its next process resumes the attempts. A runtime `is_lasting`
    if its steps keep running without the agent. A runner's `holds` and `is_held` concern steps paused for debugging.

    An attempt can end early in these ways:

    - Refused: it never starts, and is reported as lost.
    - Cancelled: its steps are stopped, and its cleanup steps still run.
    - Evicted: it is stopped without cleanup steps, and is reported as lost, so that the task is retried. `recall`
      evicts it only if it still waits for capacity. `fence_off` evicts it because the lease has expired.
    - Abandoned: the masters have discarded it, so it is stopped and nothing is reported.

    `_runs` tracks the runs that have networks or volumes here, and removes those once the run has ended and has no
    attempt left. A run is "bound" to this agent once one of its tasks has begun here that mounts a volume or belongs to
    a "gang", which is a group of tasks that must share an agent.

    The constructor raises PistageError `usage` if the configured log compression codec is not installed.
    """

    def __init__(
        self,
        settings: AgentConfig,
        *,
        token: str | None,
        on_registered: Callable[[], None] = lambda: None,
        config_file: str = "",
    ) -> None:
        self._settings = settings
        self._config_file = config_file
        self._name = settings.name or platform.node() or "agent"
        self._incarnation = new_id()  # identifies this process, whereas `_id` survives a restart
        self._id = ""
        self._runtime: Runtime = runtimes.create(settings, lambda: self._id, self._lease_left_s)
        self._outbox = Outbox(wait_s=settings.output_wait)
        self._reports = Reports()
        codec = codecs.named("raw" if settings.output_codec == "none" else settings.output_codec)
        self._access = MasterAccess.of(settings, token)
        self._idleness = Idleness(settings.exit_when_idle, lambda: self.attempt_count > 0)
        self._session = MasterSession(settings.masters, self, self._access, codec=codec, is_idle=self._idleness.is_idle)
        self._fetch_secrets = secret_fetcher(self._session.calls, self._incarnation)
        self._transfers = FileTransfers.of_agent(settings, self._session)
        self._trees = UnpackedTrees(
            settings.data_dir.absolute() / "trees", bytes_max=settings.cache_max, is_enabled=settings.copy_on_write
        )
        self._checkouts = Checkouts.of_agent(settings, self._session.calls, self._incarnation, self._transfers)
        self._defaults = AgentDefaults.load(settings, os.environ)

        # The attempts, by stage.
        self._pending = PendingAssignments()
        self._entries: dict[str, JournalEntry] = {}
        self._runners: dict[str, Runner] = {}

        self._admission = Admission()
        self._image_queries = ImageQueryResponder(self._runtime)
        self._runs = LocalRuns(self._runtime, self._assignments, self._run_in_background, self._session.calls)
        self._housekeeper = Housekeeper(
            settings.data_dir, settings.disk_free_min, self._admission, lambda: self.attempt_count > 0
        )
        self._builders = WarmBuilders(self._runtime, settings, self._run_in_background)
        self._orphans = OrphanSweeper(self._runtime, self._session.calls)
        self._mask_files = SecretFiles(settings.data_dir / "masks")  # separate from the files of a runtime

        # `_serve` sets these when the agent starts.
        self._background: asyncio.TaskGroup | None = None
        self._journal: Journal | None = None
        self._lease: Lease | None = None
        self._gpus = GpuPool()
        self._offered_gpus: Sequence[Gpu] = ()
        self._is_runtime_open = False

        # Registration. The runtime's "offer" is its capacity, labels and restrictions.
        self._announced_offer = self._runtime.offer  # in the latest hello
        self._offer_changed = asyncio.Event()
        self._on_registered = on_registered

        # Shutdown.
        self._stop_requested = asyncio.Event()
        self._drain_progress = asyncio.Event()  # wakes `_wait_until_drained` when an attempt or a report is done

    @property
    def agent_id(self) -> str:
        """Return the agent's persistent id, or "" until `run` has loaded it."""
        return self._id

    @property
    def session(self) -> MasterSession:
        """Return the session with the leader."""
        return self._session

    @property
    def refusal(self) -> str:
        """Return why the agent rejects new tasks, or "" if it accepts them."""
        return self._admission.refusal

    @property
    def attempt_count(self) -> int:
        """Return the number of attempts on this agent, including pending assignments."""
        return len(self._entries) + len(self._pending)

    def request_stop(self) -> None:
        """Make `run` return soon, without waiting for running tasks."""
        self._stop_requested.set()
        self._drain_progress.set()

    def request_leave(self) -> None:
        """Stop accepting tasks, and make `run` return once the running tasks finish.

        A second call stops immediately.
        """
        if self._admission.leaving.is_set():
            self.request_stop()
        self._admission.leave()

    async def run(self) -> None:
        """Run the agent until it is cancelled, drained or stopped.

        Raises PistageError `conflict` if another agent is using the data directory.
        """
        with lock_directory(self._settings) as agent_id:
            self._id = agent_id
            log.info("agent=%s name=%s runtime=%s starts", self._id, self._name, self._runtime.name)
            async with asyncio.TaskGroup() as group:
                work = group.create_task(self._serve(), name="agent")
                stop = group.create_task(self._wait_for_stop(), name="stop")
                await asyncio.wait([work, stop], return_when=asyncio.FIRST_COMPLETED)
                if not work.done():
                    await self._builders.close()
                    await self._wait_for_removals()
                    await log_errors(self._trees.close(), "removing unpacked trees")
                work.cancel()
                stop.cancel()

    # --- shutdown -------------------------------------------------------------------------------------------

    async def _wait_for_stop(self) -> None:
        """Wait until the agent has been asked to shut down and is ready to exit.

        After `request_stop`, return immediately. After `request_leave`, first give running attempts up to
        `drain_timeout` to finish. Unfinished attempts are then reported as lost, provided that a master is connected
        and the runtime cannot run them without the agent.
        """
        await _wait_for_any(self._admission.leaving, self._stop_requested)
        if self._stop_requested.is_set():
            return
        for runner in self._runners.values():
            self._end_pauses_if_leaving(runner)
        wait_s = self._settings.drain_timeout
        log.info("stopping: %d attempts have up to %g s to finish", self.attempt_count, wait_s)
        is_drained = await self._wait_until_drained(wait_s)
        if is_drained or self._runtime.is_lasting or not self._session.is_connected:
            return
        # Report attempts that cannot outlive the agent as lost while a master is still connected.
        for assign in self._assignments():
            self._cancel_or_evict(Evict(attempt_id=assign.attempt_id, reason="its agent was stopped"))
        await self._wait_until_drained(self._settings.stop_grace + _LAST_REPORTS_S)

    def _end_pauses_if_leaving(self, runner: Runner) -> None:
        """If the agent is leaving, end the runner's debugging pauses, unless they would survive a restart."""
        if self._admission.leaving.is_set() and not self._pauses_survive_restart:
            runner.holds.drain()

    @property
    def _pauses_survive_restart(self) -> bool:
        """Return whether steps that are paused for debugging survive a restart of the agent.

        They survive if the runtime keeps steps alive without the agent and the agent is not ephemeral. The same
        conditions apply to running steps.
        """
        return self._runtime.is_lasting and not self._settings.ephemeral

    def _has_work_to_wait_for(self) -> bool:
        """Return whether a draining agent still has attempts or reports, apart from paused attempts that outlive it."""
        paused = [runner for runner in self._runners.values() if runner.is_held] if self._pauses_survive_restart else []
        has_other_attempts = len(self._entries) > len(paused)
        awaits_answer = self._reports.has_any and not self._is_retired
        return has_other_attempts or bool(self._pending) or awaits_answer

    async def _wait_until_drained(self, wait_s: float) -> bool:
        """Wait until all attempts are finished and reported, or a stop is requested. Return False on timeout."""
        try:
            async with asyncio.timeout(wait_s):
                while self._has_work_to_wait_for() and not self._stop_requested.is_set():
                    self._drain_progress.clear()
                    await self._drain_progress.wait()
        except TimeoutError:
            return False
        return True

    @property
    def _is_retired(self) -> bool:
        """Return whether the masters have taken this agent out of service for good."""
        return bool(self._session.retirement)

    async def _wait_for_removals(self) -> None:
        """Wait briefly, at shutdown, for the networks and volumes of runs to be removed.

        Do not wait if attempts are still running. The next agent process then does the cleanup.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(_LAST_TIDY_S if self._is_retired else _TIDY_S):
                await self._runs.until_released(self._are_attempts_over)

    def _are_attempts_over(self) -> bool:
        return not self._pending and all(entry.is_over for entry in self._entries.values())

    # --- start-up and the session's lifetime ----------------------------------------------------------------

    async def _serve(self) -> None:
        """Load the journal, open the runtime, start the background work, and stay connected to the masters."""
        try:
            async with asyncio.TaskGroup() as group:
                self._background = group
                await self._load_data_directory()
                early_session = await self._open_runtime(group)
                await self._restore_gpus()
                self._start_maintenance(group)
                self._is_runtime_open = True
                self._admission.note_trouble("")  # clears the problem that `_open_runtime` may have noted
                if early_session is None:
                    await self._keep_session()
                else:
                    await early_session
        finally:
            await self._runtime.close()
            if self._journal is not None:
                self._journal.close()

    async def _load_data_directory(self) -> None:
        """Free disk space, and load the journal and the lease that an earlier agent process has left."""
        self._trees.find_leftovers()
        await self._housekeeper.free_at_start(self._own_caches())
        self._journal = Journal(self._settings.data_dir / "journal")
        self._entries = {entry.attempt_id: entry for entry in self._journal.load()}
        self._mask_files.sweep(self._entries)
        # Track the lease before connecting: it may expire on the loaded attempts before a master is found.
        self._lease = Lease(self._settings.data_dir / "lease", self._on_lease_expired)
        self._lease.resume()

    async def _restore_gpus(self) -> None:
        """Find the GPUs to offer, and mark those that the loaded attempts use."""
        self._set_gpus(gpus_to_offer(await self._runtime.gpus(), self._settings.gpus))
        for entry in self._entries.values():
            devices.claim(self._gpus, entry.attempt_id, entry, entry.contexts_left())

    def _start_maintenance(self, group: asyncio.TaskGroup) -> None:
        assert self._lease is not None, "the lease is loaded with the data directory"
        group.create_task(self._lease.watch())
        group.create_task(log_errors(self._trees.sweep(set(self._entries)), "removing unpacked trees"))
        group.create_task(log_errors(self._checkouts.serve(), "cleaning up Git mirrors"))
        group.create_task(log_errors(self._housekeeper.serve(self._disk_caches()), "freeing disk space"))
        group.create_task(log_errors(self._orphans.serve(), "removing orphans"))

    async def _open_runtime(self, group: asyncio.TaskGroup) -> asyncio.Task[None] | None:
        """Initialize the runtime that runs steps, such as Docker.

        If initialization is slow, connect to the masters meanwhile, so that they learn why the agent accepts no tasks.
        Return the asyncio task that maintains this early connection, or None.

        Never connect early if an earlier agent process left unfinished attempts. Connecting would give those attempts
        more time to run before the agent can monitor them.
        """
        opening = group.create_task(self._runtime.open(group))
        session = None
        if not self._entries:
            await asyncio.wait([opening], timeout=_OPENING_S)
            if not opening.done():
                self._admission.note_trouble(self._runtime.trouble or STARTING)
                session = group.create_task(self._keep_session())
        await opening
        return session

    def _own_caches(self) -> list[DiskCache]:
        """Return the disk caches that do not belong to the runtime, and are therefore usable before it is open."""
        return [self._checkouts.mirrors.disk_cache(), self._transfers.disk_cache(), self._trees.disk_cache()]

    def _disk_caches(self) -> list[DiskCache]:
        caches = self._own_caches()
        if isinstance(self._runtime, CachingRuntime):
            runtime_caches = self._runtime.disk_caches(self._needed_images)
            # `with_idle` makes the layer caches of idle warm builders evictable too.
            caches += map(self._builders.with_idle, runtime_caches)
        return caches

    def _needed_images(self) -> set[str]:
        """Return the images of the builders and of this agent's attempts, which must not be evicted."""
        return self._builders.images.union(*(assign.task.images for assign in self._assignments()))

    async def _keep_session(self) -> None:
        """Stay connected to the masters until they retire this agent, which takes it out of service."""
        if self._settings.exit_when_idle is not None:
            self._run_in_background(self._stop_without_masters())
        await self._session.run()
        await self._retire()

    async def _retire(self) -> None:
        """Remove the resources of all attempts and runs, and shut down. `_session.retirement` has the reason."""
        log.info("agent=%s exits: %s", self._id, self._session.retirement)
        for assign in self._assignments():
            # Only a runner can remove an attempt's resources. An attempt from an earlier agent process may not have a
            # runner yet.
            if assign.attempt_id in self._entries and assign.attempt_id not in self._runners:
                self._start_runner(self._entries[assign.attempt_id])
            self._runs.add((assign.run_id,))  # so that `end_others` includes this run
            self._abandon(assign.attempt_id, "its agent is retired")
        self._runs.end_others(())  # no run is live any more, so this ends them all
        await self._wait_until_drained(_LAST_TIDY_S)
        self.request_stop()

    async def _stop_without_masters(self) -> None:
        """Shut down once the agent has gone too long without a master, a task or a run."""
        await self._idleness.until_alone(lambda: self._session.is_connected or self._runs.has_any)
        log.warning("agent=%s exits: no master admitted it within exit_when_idle", self._id)
        self.request_stop()

    def _set_gpus(self, gpus: Sequence[Gpu]) -> None:
        self._gpus = GpuPool(gpus)
        self._offered_gpus = gpus

    # --- session callbacks ------------------------------------------------------------------------------------

    def hello(self) -> Hello:
        """Build the first message that the agent sends after connecting to a master.

        It describes the agent and lists all attempts that the agent has, including those not started yet.
        """
        self._announced_offer = self._runtime.offer
        self._offer_changed.clear()
        info = describe_agent(
            self._settings,
            self._runtime,
            self._offered_gpus,
            agent_id=self._id,
            name=self._name,
            incarnation=self._incarnation,
        )
        held = (
            HeldAttempt(attempt_id=assign.attempt_id, run_id=assign.run_id, fence=assign.fence)
            for assign in self._assignments()
        )
        refusal = self._admission.refusal_for_hello()
        # In this message, `is_leaving` only means that the agent accepts no tasks, for whatever reason.
        return Hello(
            info=info, held=tuple(held), is_leaving=bool(refusal), refusal=refusal, config_file=self._config_file
        )

    def _assignments(self) -> list[Assign]:
        """Return the assignments of all attempts on this agent, including the pending ones."""
        return [attempt.assign for attempt in (*self._entries.values(), *self._pending)]

    async def welcomed(self, welcome: Welcome, *, sent_s: float) -> None:
        """Synchronize with a master that has just accepted the agent's connection.

        This resumes the attempts of an earlier agent process, discards the attempts that the masters no longer want,
        and resends unacknowledged events and logs.
        """
        assert self._lease is not None, "the lease is created before any session"
        self._runs.refuse_other_cluster(welcome.cluster_id)
        # The registration was committed before this welcome, so it renews the lease like a heartbeat response.
        self._lease.renew(sent_s, length_s=welcome.lease_s)
        self._name = welcome.name or self._name  # a join token may assign a different name
        # Report the opened debug shells first. If the masters have reverted to an older state, they must learn that a
        # run had a debug shell before they receive its caches or its result.
        self._reports.begin_session(first=[one for runner in self._runners.values() for one in runner.shells_opened])
        self._outbox.begin_session()
        for attempt_id, entry in list(self._entries.items()):
            if attempt_id not in self._runners:
                self._start_runner(entry)
            else:  # masters that reverted to an older state would not know about paused steps
                self._runners[attempt_id].repeat_holds()
        for verdict in welcome.verdicts:
            if not verdict.is_kept:
                self._abandon(verdict.attempt_id, verdict.reason or "the masters have no record of it")
        # `tidy` removes, in the background, what finished runs have left here, except for the resources of these ids. A
        # ChainMap is a live view, so it also has attempts that begin later.
        ids_in_use = ChainMap[str, Any](self._entries, self._builders.by_id)
        self._runs.tidy(welcome, ids_in_use)
        self._orphans.cluster_id = welcome.cluster_id
        self._check_registration()

    def id_taken(self, reason: str) -> None:
        """Switch to a new agent id, because an agent with a copy of this data directory has the same id.

        The attempts that this process started are abandoned, since the masters will reassign them.
        """
        for attempt_id, entry in list(self._entries.items()):
            if attempt_id in self._runners:
                self._abandon(attempt_id, reason)
            else:  # the attempt is only in the copied journal, so it belongs to the other agent, even if parts run here
                devices.release(self._gpus, attempt_id)
                self._forget(entry)
        old, self._id = self._id, renew_id(self._settings)
        log.warning("agent=%s has the new id %s: %s", old, self._id, reason)

    def answered(self, sent_s: float) -> None:
        """Handle the master's response to a heartbeat: extend the time for which tasks may keep running.

        `sent_s` is when the heartbeat was sent. This also stops or resumes accepting tasks, depending on whether the
        runtime currently reports a problem.
        """
        assert self._lease is not None, "the lease is created before any session"
        self._lease.renew(sent_s)
        # While the runtime opens, an empty `trouble` must not admit tasks.
        if self._is_runtime_open or self._runtime.trouble:
            self._admission.note_trouble(self._runtime.trouble)
        self._check_registration()

    def _check_registration(self) -> None:
        """Register again if the runtime's offer has changed. Otherwise call `on_registered`, unless still starting."""
        if self._runtime.offer != self._announced_offer:
            self._offer_changed.set()
        elif self.refusal != STARTING:
            self._on_registered()

    async def _until_offer_changes(self) -> None:
        """Return once the runtime's offer has changed. Returning ends the session, so the agent registers again."""
        await self._offer_changed.wait()

    def received(self, message: ToAgent) -> None:
        """Dispatch a message from the master."""
        self._check_lease()
        match message:
            case Assign():
                self._on_assign(message)
            case UnknownAssign(part=part):
                self._refuse(message, f"the agent {self._name} is too old for a part of the task ({part}): upgrade it")
            case Cancel() | Evict():
                self._cancel_or_evict(message)
            case EndHold(attempt_id=attempt_id) if attempt_id in self._runners:
                self._runners[attempt_id].holds.take(message)
            case Recall(attempt_id=attempt_id) if attempt_id in self._runners:
                self._runners[attempt_id].recall()
            case OpenShell():
                self._on_open_shell(message)
            case Reported(number=number, refused=refused, digests=digests):
                self._on_digests(digests)
                self._on_reported(number, refused)
            case OutputAck():
                self._outbox.on_ack(message)
            case OutputRefused():
                self._outbox.on_refused(message)
            case AskImages():
                self._image_queries.take(message)
            case Release(run_id=run_id):
                self._runs.end(run_id)
            case _:
                pass  # the session handles Welcome, HeartbeatAck and Goodbye itself

    def pumps(self, send: Send) -> Sequence[Awaitable[None]]:
        """Return the sending loops that run while the agent is connected to the leader.

        They send attempt events, step logs, image ids, and changes in whether the agent accepts tasks.
        """
        return [
            self._reports.pump(send),
            self._outbox.pump(send),
            self._image_queries.pump(send),
            self._admission.announce(send),
            self._until_offer_changes(),
        ]

    # --- attempts -------------------------------------------------------------------------------------------

    def _on_assign(self, assign: Assign) -> None:
        attempt_id = assign.attempt_id
        if attempt_id in self._entries or self._pending.knows(attempt_id):
            return  # a duplicate: its events are in transit, will be resent, or are committed
        if not (ids.is_id(attempt_id) and ids.is_id(assign.run_id)):
            raise PistageError(Code.INVALID, "an assignment with malformed ids")
        if self._admission.is_closed and not self._accepts_while_closed(assign):
            # The master sent this before it learned that the agent rejects tasks.
            self._refuse(assign, self._admission.refusal)
            return
        if setting := missing_permission(assign, self._settings):
            self._refuse(assign, f"the agent {self._name} has `{setting}: false`")
            return
        self._runs.note_assigned(assign.run_id)
        # A task with `build` or `docker: true` gets a container with a private Docker engine. It loses that container
        # again if it can use a warm builder, which is an engine that keeps running between attempts.
        assign = with_engine(assign, self._settings.engine_image)
        assign = self._builders.without_engine(assign)
        self._run_in_background(self._journal_and_start(self._pending.add(assign)))

    def _accepts_while_closed(self, assign: Assign) -> bool:
        """Return whether the task's run has volumes here, and the agent rejects other tasks only for lack of disk."""
        # `finishes_gangs` is true unless the agent has a reason other than disk space to reject tasks.
        return self._runs.is_bound(assign.run_id) and self._admission.finishes_gangs

    def _on_open_shell(self, asked: OpenShell) -> None:
        work = serve_shell(self._access, self._session.known_masters()[0], asked, self._serve_shell)
        self._run_in_background(log_errors(work, f"a shell of attempt={asked.attempt_id}"))

    async def _serve_shell(self, asked: OpenShell, line: ShellConnection) -> ShellFrame:
        if not self._settings.allow_shells:
            raise PistageError(Code.FORBIDDEN, f"the agent {self._name} has `allow_shells: false`")
        if (runner := self._runners.get(asked.attempt_id)) is None:
            raise PistageError(Code.CONFLICT, "the task has just ended", hint="see pistage why")
        await runner.note_shell(asked.step, asked.by)
        return await runner.shells.serve(asked, line)

    def _refuse(self, assign: Assign | UnknownAssign, reason: str) -> None:
        """Reject an assignment that has not started, by reporting its attempt as lost."""
        result = Result(state=State.LOST, failure=FailureClass.LOST, reason=reason)
        lost = Finished(at=now_ms(), attempt_id=assign.attempt_id, fence=assign.fence, result=result)
        # Return the task to the queue only if the agent is rejecting all new tasks. Otherwise the masters would
        # immediately assign it here again.
        self._reports.add(replace(lost, is_returned=self._admission.is_closed))
        self._pending.settle(assign.attempt_id)

    async def _journal_and_start(self, pending: PendingAssignment) -> None:
        """Save a newly assigned attempt in the write-ahead log, and start the attempt.

        If a request to cancel or evict the attempt arrived during the write, apply that request after the start.
        """
        assert self._journal is not None, "the journal is opened before any session"
        attempt_id = pending.assign.attempt_id
        is_retry = pending.assign.number > 1
        if is_retry:
            await self._orphans.sweep_before_retry()
        shortage = await self._housekeeper.make_room()  # describes the lack of disk space, if there still is one
        # The tasks of a bound run are accepted despite a shortage, because only its end frees its volumes.
        if shortage and not self._runs.is_bound(pending.assign.run_id):
            self._pending.discard(pending)
            self._refuse_pending(pending, shortage)
            return
        self._runs.note_begun(pending.assign)
        try:
            entry = await self._pending.begin(pending, self._journal)
        except JournalError as error:
            self._suspend_admission(error)
            self._refuse_pending(pending, str(error))
            return
        self._entries[attempt_id] = entry
        if pending.is_abandoned:
            self._forget(entry)
            return
        self._start_runner(entry)
        if pending.stop is not None:
            self._cancel_or_evict(pending.stop)

    def _refuse_pending(self, pending: PendingAssignment, reason: str) -> None:
        if not pending.is_abandoned:
            self._refuse(pending.assign, reason)
        self._drain_progress.set()
        self._runs.release_if_free(pending.assign.run_id)

    def _cancel_or_evict(self, message: Cancel | Evict) -> None:
        runner = self._runners.get(message.attempt_id)
        if runner is None:
            self._pending.stop(message)
            return
        match message:
            case Cancel(reason=reason, cleanup_s=cleanup_s):
                runner.cancel(reason, cleanup_s=cleanup_s)
            case Evict(reason=reason):
                runner.evict(reason)

    def _start_runner(self, entry: JournalEntry) -> None:
        runner = Runner(
            entry,
            self._runtime,
            self._outbox,
            self._transfers,
            agent_name=self._name,
            gpus=self._gpus,
            grace_s=self._settings.stop_grace,
            publish=self._reports.add,
            check_lease=self._check_lease,
            fetch_secrets=self._fetch_secrets,
            fetch_login=login_fetcher(self._session.calls, self._incarnation),
            checkouts=self._checkouts,
            defaults=self._defaults,
            free_more=self._housekeeper.free_more,
            mask_files=self._mask_files,
            image_files=ImageFiles(self._settings),
            settings=self._settings,
            builders=self._builders,
            trees=self._trees,
        )
        for event in entry.events:  # an earlier agent process may have recorded them without delivering them
            self._reports.add(event)
        self._runners[entry.attempt_id] = runner
        self._end_pauses_if_leaving(runner)
        self._run_in_background(self._run_attempt(runner, entry))

    async def _run_attempt(self, runner: Runner, entry: JournalEntry) -> None:
        try:
            await runner.run()
        except Exception as error:
            await self._abort_attempt(runner, error)
        if runner.is_abandoned:
            self._forget(entry)
        else:
            runner.is_done = True
            if runner.is_acknowledged:
                self._forget(entry)

    async def _abort_attempt(self, runner: Runner, error: Exception) -> None:
        """Abort one attempt after an internal error or a full disk, so that the other attempts can continue."""
        if (trouble := journal_error_in(error)) is not None:
            self._suspend_admission(trouble)
            reason = str(trouble)
            log.error("attempt=%s aborted: %s", runner.attempt_id, reason)
        else:
            reason = f"internal error of the agent: {error!r}"
            log.exception("attempt=%s aborted after an internal error", runner.attempt_id)
        try:
            await runner.give_up(reason)
        except Exception:
            log.exception("attempt=%s could not be cleaned up", runner.attempt_id)

    def _suspend_admission(self, error: JournalError) -> None:
        """Reject new tasks until the journal can be written again."""
        assert self._journal is not None, "only an open journal can fail"
        if not self._admission.is_suspended:
            self._admission.suspend(str(error))
            self._run_in_background(self._admission.resume_with(self._journal))

    # --- the lease ------------------------------------------------------------------------------------------

    def _check_lease(self) -> None:
        """Stop running tasks if the agent has been out of contact with the masters for longer than its lease.

        Call this before starting work, because the machine may have been suspended since the last periodic check.
        """
        if self._lease is not None:
            self._lease.check()

    def _lease_left_s(self) -> float:
        return 0.0 if self._lease is None else self._lease.left_s()

    def _on_lease_expired(self, expiry: Expiry) -> None:
        """Stop the agent's attempts because no master has responded in time, so that a task does not run twice when the
        masters reassign it.

        Tasks that are configured to continue during a network partition keep running.
        """
        reason = f"no master answered for {expiry.unanswered_s:.0f} s, so the agent stopped it"
        for pending in self._pending:
            if pending.assign.task.on_partition is not OnPartition.CONTINUE:
                self._cancel_or_evict(Evict(attempt_id=pending.assign.attempt_id, reason=reason))
        for attempt_id, entry in list(self._entries.items()):
            if entry.is_over or entry.assign.task.on_partition is OnPartition.CONTINUE:
                continue
            if attempt_id not in self._runners:  # left by an earlier agent process; only a runner can stop its steps
                self._start_runner(entry)
            runner = self._runners[attempt_id]
            if runner.is_fenced or runner.is_abandoned:
                continue
            log.warning("attempt=%s %s", attempt_id, reason)
            grace_s = max(0.0, min(self._settings.stop_grace, expiry.grace_s))
            self._run_in_background(log_errors(runner.fence_off(reason, grace_s=grace_s), f"attempt={attempt_id}"))

    # --- the end of an attempt ------------------------------------------------------------------------------

    def _abandon(self, attempt_id: str, reason: str) -> None:
        runner = self._runners.get(attempt_id)
        if runner is None:
            self._pending.abandon(attempt_id)
            return
        if not runner.is_acknowledged:
            log.info("attempt=%s abandoned: %s", attempt_id, reason)
        self._reports.forget(attempt_id)
        runner.abandon(reason)
        if runner.is_done:
            self._forget(self._entries[attempt_id])

    def _on_digests(self, digests: Sequence[tuple[str, str, str]]) -> None:
        """Tell the runners which digest the masters have recorded for each of their container images."""
        for attempt_id, image, digest in digests:
            if (runner := self._runners.get(attempt_id)) is not None:
                runner.images.take_answer(image, digest)

    def _on_reported(self, number: int, refused: Sequence[str]) -> None:
        """Handle the acknowledgment of the event batch `number`. `refused` lists the attempts that are outdated."""
        self._drain_progress.set()
        for event in self._reports.on_reported(number):
            runner = self._runners.get(event.attempt_id)
            if runner is None or event.attempt_id in refused:
                continue
            if isinstance(event, Accepted):
                runner.confirm()
            elif isinstance(event, Finished):
                runner.is_acknowledged = True
                if runner.is_done:
                    self._forget(self._entries[event.attempt_id])
        for attempt_id in refused:
            self._abandon(attempt_id, "the masters rejected its reports as outdated")

    def _forget(self, entry: JournalEntry) -> None:
        if self._entries.pop(entry.attempt_id, None):
            self._runners.pop(entry.attempt_id, None)
            self._pending.settle(entry.attempt_id)
            entry.drop()
            self._housekeeper.wake()
            self._idleness.restart()
            self._drain_progress.set()
            self._runs.release_if_free(entry.assign.run_id)

    def _run_in_background(self, job: Coroutine[Any, Any, None]) -> None:
        assert self._background is not None, "background tasks start with the agent"
        with suppress(asyncio.CancelledError):  # the agent is shutting down; its next process does this job
            start_in_group(self._background, job)


async def _wait_for_any(*events: asyncio.Event) -> None:
    async with asyncio.TaskGroup() as group:
        waits = [group.create_task(event.wait()) for event in events]
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        for wait in waits:
            wait.cancel()
