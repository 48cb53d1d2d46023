"""Task dispatch on the leader: assigns queued tasks to agents, and sends them assignments and cancellations."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import assert_never

from pistage import wire
from pistage.background import wait_at_most
from pistage.core import scheduler
from pistage.core.changes import AgentChanged, TaskId
from pistage.core.commands import Assignment, AssignTasks, ExpireTask, RecordEvents
from pistage.core.machine import (
    CancelAttempt,
    Effect,
    Outcome,
    ReleaseRun,
    SeekOtherAgent,
    SendAssignment,
    SendHoldOutcome,
)
from pistage.core.scheduler import Explainer, Explanation, Placement, View
from pistage.core.scheduler.demand import Shortage, shortages
from pistage.core.scheduler.recalls import to_recall
from pistage.errors import Code, PistageError
from pistage.master.agents.sessions import Sessions
from pistage.master.consensus.replica import Replica
from pistage.master.logs.store import OutputStore
from pistage.master.state.queries import (
    assignment_queries,
    attempt_queries,
    hint_queries,
    placement_queries,
    scheduler_queries,
)

log = logging.getLogger(__name__)

_CHECK_EVERY_S = 1.0
_RECALL_EVERY_S = 2.0
_REFUSED_WAIT_S = 0.05  # delay before rescheduling a rejected assignment, which may be rejected again
_EXPLAINED_FOR_S = 0.5  # how long to cache the reasons why tasks wait; a busy cluster changes between any two calls


class Dispatcher:
    """Decides which agent runs which task, and notifies the agents. Run `serve` while this master is the leader."""

    def __init__(self, replica: Replica, sessions: Sessions, store: OutputStore) -> None:
        self._replica = replica
        self._sessions = sessions
        self._store = store
        self._outcomes: deque[Outcome] = deque()  # results of applied Raft commands, still to add to the view
        # Effects of applied Raft commands, such as sending an assignment, still to carry out.
        self._effects: list[Effect] = []
        self._wake_up = asyncio.Event()
        self._has_unplaced = asyncio.Event()  # wakes `_recall`: an agent cannot start an attempt yet
        self._view: View | None = None  # the scheduler's model of tasks and agents; None unless `serve` is running
        self._explainer: Explainer | None = None  # cached for `_EXPLAINED_FOR_S`
        self._explainer_created_at = 0.0  # monotonic seconds
        self._have_sessions_changed = False
        self._is_assigning = False
        self._hints = hint_queries.HintLoader()
        replica.on_applied(self._on_applied)

    def explain(self, task: TaskId) -> Explanation | None:
        """Return why a task is waiting, or None if it is not waiting or this master is not (yet) the leader."""
        if self._view is None:
            return None
        self._update_view(self._view)  # the task may have been submitted in this event loop iteration
        now = time.monotonic()
        if self._explainer is None or self._explainer_created_at < now - _EXPLAINED_FOR_S:
            self._explainer = Explainer(self._view, self._replica.now_ms())
            self._explainer_created_at = now
        return self._explainer.explain(task)

    async def load_shortages(self, *, is_detailed: bool = False) -> list[Shortage] | None:
        """Return the capacity shortages: tasks that are waiting only because no machine is available for them.

        This covers queued tasks, and tasks that are assigned to an agent which cannot start them yet. Returns None if
        this master is not (yet) the leader.
        """
        async with self._replica.reader.single() as snapshot:
            unplaced = await placement_queries.unplaced_work(snapshot)
        if self._view is None:
            return None
        self._update_view(self._view)
        return shortages(self._view, self._replica.now_ms(), is_detailed=is_detailed) + unplaced

    def wake(self) -> None:
        """Trigger scheduling immediately, because an agent connected or disconnected."""
        self._have_sessions_changed = True
        self._wake_up.set()

    async def serve(self) -> None:
        """Assign tasks to agents and send the agents their instructions, until cancelled.

        Scheduling runs after each state change, and every second while tasks are waiting.

        Assignments that a previous leader made but did not send are in the state, and each agent receives them when it
        connects. Agents may connect before this method is called. Instructions that arise in the meantime are buffered.
        """
        self._is_assigning = False
        try:
            view, effects = await self._load_view()
            await self._carry_out(effects)
            async with asyncio.TaskGroup() as group:
                self._view = view
                group.create_task(self._recall(view))
                await self._serve(view, group)
        finally:
            self._view = self._explainer = None
            self._effects.clear()

    async def _load_view(self) -> tuple[View, list[Effect]]:
        """Load the scheduler's in-memory model of tasks and agents from the state database.

        The loaded state may already include some commands whose outcomes wait in `_outcomes`. These outcomes are
        removed, so that the model does not get their changes twice. Their side effects, such as messages to agents,
        have not happened yet. They are returned with the model, and the caller must carry them out.

        `schedulable` keeps tasks with unparsable agent requirements out of the model.
        """
        view = View()
        effects = list[Effect]()
        async with self._replica.reader.snapshot() as snapshot:
            index = await snapshot.applied_index()
            async for changes in scheduler_queries.changes(snapshot):
                for change in changes:
                    view.take(scheduler_queries.schedulable(change), self._replica.now_ms())
        while self._outcomes and self._outcomes[0].index <= index:
            effects.extend(self._outcomes.popleft().effects)
        # Waiting raises a task's priority. A new leader does not know how long tasks have waited, so it starts anew.
        view.begin_ageing(self._replica.now_ms())
        self._have_sessions_changed = True
        return view, effects

    async def _serve(self, view: View, group: asyncio.TaskGroup) -> None:
        while True:
            self._wake_up.clear()
            self._update_view(view)
            effects, self._effects = self._effects, []
            await self._carry_out(effects)
            if view.wants_history:
                await self._load_history(view)
            wake_in_s = self._decide(view, group)
            # `wake_in_s` is 0 if another round is due at once. `next_at` is when a task next gets ready or times out.
            has_no_deadline = wake_in_s > 0 and view.next_at is None
            is_idle = has_no_deadline and not _has_waiting_tasks(view)
            # An idle scheduler sleeps without a timeout, until a change wakes it.
            await wait_at_most(self._wake_up, None if is_idle else min(wake_in_s, _CHECK_EVERY_S))

    def _on_applied(self, outcome: Outcome) -> None:
        if not self._replica.is_leading:
            self._outcomes.clear()
        elif outcome.changes or outcome.effects:
            self._outcomes.append(outcome)
            self._wake_up.set()

    def _update_view(self, view: View) -> None:
        """Update the scheduler's in-memory model of tasks and agents with the changes since the last call.

        The side effects of those changes, such as messages to agents, are queued.
        """
        if not self._outcomes and not self._have_sessions_changed:
            return
        now = self._replica.now_ms()
        have_agents_changed = self._have_sessions_changed
        while self._outcomes:
            outcome = self._outcomes.popleft()
            self._effects.extend(outcome.effects)
            for change in outcome.changes:
                view.take(scheduler_queries.schedulable(change), now)
                have_agents_changed |= isinstance(change, AgentChanged)
        if have_agents_changed:
            self._have_sessions_changed = False
            for agent_id in view.fleet.agents:
                refusal = self._sessions.refusal_of(agent_id)  # why the agent cannot take tasks now, if it cannot
                view.fleet.set_present(agent_id, is_present=not refusal, refusal=refusal)

    # --- effects ------------------------------------------------------------------------------------------------

    async def _carry_out(self, effects: Sequence[Effect]) -> None:
        """Perform the side effects of applied Raft commands, such as sending assignments and cancellations to agents.

        Their order is preserved, so that an agent receives an attempt before its cancellation.
        """
        assigned: list[SendAssignment] = []
        released: list[str] = []
        for effect in effects:
            match effect:
                case SendAssignment():
                    assigned.append(effect)
                case CancelAttempt(attempt_id=attempt_id, agent_id=agent_id, reason=reason, cleanup_until=until):
                    await self._send_assignments(assigned)
                    assigned.clear()
                    now = self._replica.now_ms()
                    self._sessions.send(agent_id, attempt_queries.cancellation(attempt_id, reason, until, now))
                case SendHoldOutcome(attempt_id=attempt_id, agent_id=agent_id, number=number, outcome=outcome, by=by):
                    order = wire.EndHold(attempt_id=attempt_id, number=number, outcome=outcome, by=by)
                    self._sessions.send(agent_id, order)
                case ReleaseRun(run_id=run_id, agent_ids=agent_ids):
                    released.append(run_id)
                    for agent_id in agent_ids:
                        self._sessions.send(agent_id, wire.Release(run_id=run_id))
                case SeekOtherAgent():
                    self._has_unplaced.set()
                case _:
                    assert_never(effect)
        await self._send_assignments(assigned)
        if released:
            try:
                await self._store.end(*released)
            except PistageError as error:  # not fatal: the logs can be read even if they were not closed
                log.error("could not close the logs of %d runs: %s", len(released), error)

    async def _send_assignments(self, effects: Iterable[SendAssignment]) -> None:
        """Send the assignments whose agents are connected, and record the result of each attempt that cannot start."""
        agent_of = {one.attempt_id: one.agent_id for one in effects if self._sessions.is_connected(one.agent_id)}
        if not agent_of:
            return
        async with self._replica.reader.single() as snapshot:
            messages, finished_events = await assignment_queries.assignments(
                snapshot, list(agent_of), self._sessions.url_of_run, is_traced=self._sessions.is_traced
            )
        for message in messages:
            self._sessions.send(agent_of[message.attempt_id], message)
        if finished_events:  # one for each attempt that cannot start
            with contextlib.suppress(PistageError):  # retried in the agent's next session
                await self._replica.propose(RecordEvents(events=tuple(finished_events)))

    # --- decisions ----------------------------------------------------------------------------------------------

    async def _load_history(self, view: View) -> None:
        """Load scheduling hints, which come from earlier runs of the same pipeline, for the next few runs.

        Only one batch is loaded per round, so that a long backlog of runs does not delay scheduling.
        """
        async with self._replica.reader.single() as snapshot:
            found = await self._hints.load(snapshot, list(islice(view.wants_history, scheduler.PLACED_AT_ONCE_MAX)))
        for run_id, history in found.items():
            view.remember(run_id, history)

    def _decide(self, view: View, group: asyncio.TaskGroup) -> float:
        """Run one round of scheduling: assign queued tasks to the agents that can take them.

        Returns the number of seconds until the next round is needed, if the state does not change before then.
        """
        if self._is_assigning:
            # The result of the pending assignment command wakes the loop. Until then, tasks accumulate for the next
            # command.
            return _CHECK_EVERY_S
        now = self._replica.now_ms()
        decision = scheduler.decide(view, now)
        if decision.placements:
            self._is_assigning = True
            group.create_task(self._assign(view, decision.placements))
        for task in decision.expired:
            group.create_task(self._expire(view, task))
        if decision.is_more:  # more tasks can be placed right away
            return 0.0
        return _CHECK_EVERY_S if decision.wake_at is None else max(0.0, (decision.wake_at - now) / 1000)

    async def _assign(self, view: View, placements: Sequence[Placement]) -> None:
        """Propose a new attempt for each placement, and return the tasks of rejected placements to the queue."""
        by_attempt = {wire.new_id(): placement for placement in placements}
        assignments = tuple(
            Assignment(
                attempt_id=attempt_id,
                run_id=one.run_id,
                position=one.position,
                agent_id=one.agent_id,
                agent_epoch=one.agent_epoch,
            )
            for attempt_id, one in by_attempt.items()
        )
        refused: dict[str, str]
        try:
            outcome = await self._replica.propose(AssignTasks(assignments=assignments))
            refused = outcome.value["refused"]  # type: ignore[assignment]
        except PistageError as error:
            refused = dict.fromkeys(by_attempt, str(error))
        self._is_assigning = False
        self._wake_up.set()
        if refused:
            await asyncio.sleep(_REFUSED_WAIT_S)
        for attempt_id, reason in refused.items():
            # The state changed after the view was updated. The next scheduling decision takes that into account.
            placement = by_attempt[attempt_id]
            log.info("run=%s task=%s not assigned: %s", placement.run_id, placement.task, reason)
            view.give_back((placement.run_id, placement.position))
        self._wake_up.set()

    async def _recall(self, view: View) -> None:
        """Ask agents to give back attempts that they cannot start yet, if another agent could run them.

        An example is an attempt whose Kubernetes pod is waiting for a node. The agent has the final decision, because
        the pod may have just started.
        """
        while True:
            self._has_unplaced.clear()
            async with self._replica.reader.snapshot() as snapshot:
                has_any = await placement_queries.has_unplaced(snapshot)
                movable = await placement_queries.movable_attempts(snapshot) if has_any else []
            for one in to_recall(view, movable, self._replica.now_ms()):
                self._sessions.send(one.agent_id, wire.Recall(attempt_id=one.attempt_id))
            if has_any:
                await asyncio.sleep(_RECALL_EVERY_S)
            else:
                await self._has_unplaced.wait()

    async def _expire(self, view: View, task: TaskId) -> None:
        """End a task that has waited too long. If that fails, retry later, unless the task's state has changed."""
        run_id, position = task
        try:
            await self._replica.propose(ExpireTask(run_id=run_id, position=position))
        except PistageError as refusal:
            if refusal.code is not Code.CONFLICT:
                view.expire_again(task)


def _has_waiting_tasks(view: View) -> bool:
    """Return whether any task waits for an agent. The view keeps these tasks in the `lines` of its `bands`."""
    return any(band.lines for band in view.bands.values())
