"""The scheduler's in-memory view of the cluster: queued tasks and agents, updated with each state change.

A task passes through the view in these stages:

1. Queued: `take` receives it from the replicated state.
2. Ready: from its `ready_at` on, it also stands in a line, sorted by its `place`.
3. Tentative: `place` has assigned it to an agent and reserved its resources. `give_back` undoes that.
4. Committed: `take` receives its attempt, which holds the resources until it ends.

A *line* holds the tasks that the scheduler can treat alike, because they agree in three things:

- The *shape*: their project and their requirements on an agent. Tasks that must share an agent form a *gang*. Once that
  agent is chosen, it is the *pin* of their shape.
- The *band*, which is the unit of fair scheduling: their project, user, queue and priority. Untrusted runs and backfill
  runs have their own bands.
- The *gate*: the concurrency groups, with their limits, that can keep them from starting.

A scheduling pass looks only at the shapes in `due`. Every change that could make a queued task placeable must therefore
add its shape there, usually through `_note_due_if_open`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from heapq import heapify, heappop, heappush
from typing import assert_never

from pistage.core import changes as ch
from pistage.core.changes import QueueSettings, TaskId, WaitingTask
from pistage.core.features import Feature
from pistage.core.scheduler.agents import AgentLoad, Reservation, reservation_for
from pistage.core.scheduler.fleet import Fleet
from pistage.core.scheduler.hints import NO_HINT, RunHints, TaskHint, hint_for
from pistage.core.scheduler.projects import ProjectLoad
from pistage.core.scheduler.queue_order import Place, sort_key_of
from pistage.core.scheduler.quota_waits import QuotaBlockedShapes
from pistage.core.scheduler.shapes import BandKey, Shape, Shapes
from pistage.core.scheduler.task_queues import Band, ConcurrencyGate, RunLimits, WaitingLine
from pistage.value import Mutable, replace

_IDLE_BANDS_MAX = 1_000
_STALE_TIMERS_MAX = 4_096
_EXPIRE_AGAIN_MS = 1000
_NO_AGENT = ""  # in place of an agent id; no agent has this id
#: A task with one of these features leaves data on its agent, which later runs can use there.
_FEATURES_WITH_LOCAL_DATA = frozenset((Feature.CHECKOUT, Feature.FILES, Feature.BUILD))
# No concurrency group holds the tasks back, but limits of their queue or project can.
_NO_GROUP_GATE = ConcurrencyGate()
_STARTED_RUN_GATE = ConcurrencyGate(is_begun=True)  # the tasks' runs have started, so no limit on runs holds them back

_GangId = tuple[str, str]  # the run's id and the gang's name
_Timer = tuple[int, str, int]  # a time, and the run id and position of the task that it is for
_LineSet = dict[WaitingLine, None]  # an ordered set


class QueuedTask(Mutable, kw_only=False, eq=False):
    """The scheduler's record of a queued task.

    `line` is None until the time from which the task may start (`ready_at`).
    """

    task: WaitingTask
    line: WaitingLine | None = None
    hint: TaskHint = NO_HINT

    @property
    def place(self) -> Place:
        return sort_key_of(self.task, self.hint.path_s)


class TentativePlacement(Mutable, kw_only=False):
    """A placement that the scheduler has decided but Raft has not committed yet.

    `task` is None if the task was cancelled in the meantime.
    """

    task: WaitingTask | None
    held: Reservation  # the resources that the task occupies on its agent
    gang: tuple[str, str] | None  # the run id and the name of the task's gang, if it has one


class View:
    """The scheduler's in-memory model of queued tasks, agents and limits, on which `decide` works. Not thread-safe."""

    def __init__(self) -> None:
        self._now = 0
        self.fleet = Fleet()
        self.queues: dict[str, QueueSettings] = {}

        # The queued tasks.
        self._waiting: dict[str, dict[int, QueuedTask]] = {}  # by run id, then by position
        self._waiting_count = 0
        self._later: list[_Timer] = []  # a heap of the times at which tasks become ready
        self._expiring: list[_Timer] = []  # a heap of the times at which tasks time out

        # Their lines, by shape, by band, by the concurrency group of the runs, and by that of the tasks.
        self.shapes = Shapes()
        self.bands: dict[BandKey, Band] = {}
        self._bands_max = _IDLE_BANDS_MAX  # with this many bands, `_band` deletes the empty ones
        self._lines_of_group: dict[str, _LineSet] = {}
        self._lines_of_task_group: dict[str, _LineSet] = {}

        # The work of the next scheduling pass, `decide`.
        self.due: dict[Shape, None] = {}  # the shapes in which a task may be placeable, as an ordered set
        self.joined: list[WaitingLine] = []  # lines that have gained tasks, or whose gate has opened
        self.keeping_due = 0  # when to check again whether a task has waited so long that it needs a reservation

        # The limits. `gates` counts the runs and tasks that hold a slot, including those of tentative placements.
        self.gates = RunLimits()
        self.held = QuotaBlockedShapes()  # the shapes that their project's quota holds back

        # The tentative placements.
        self._tentative: dict[TaskId, TentativePlacement] = {}
        self._tentative_gangs: dict[_GangId, str] = {}  # the id of each gang's agent

        # The committed placements.
        self._reservations: dict[str, Reservation] = {}  # by attempt id
        self._active_runs: set[str] = set()  # the runs that have started, and are neither parked nor finished
        self._gangs: dict[str, dict[str, str]] = {}  # run id -> gang name -> the id of its agent, or `_NO_AGENT`
        self._volumes: dict[str, dict[str, str]] = {}  # run id -> attempt with volumes -> the id of its agent

        # Hints are facts from earlier runs, such as durations, that help to order and place tasks.
        self.wants_history: dict[str, None] = {}  # runs in which hints could matter; answer with `remember`
        self._history: dict[str, Sequence[RunHints]] = {}  # by unfinished run

    def __len__(self) -> int:
        """Return the number of queued tasks."""
        return self._waiting_count

    @property
    def in_flight(self) -> int:
        """Return the number of task assignments that the scheduler has decided but Raft has not committed yet."""
        return len(self._tentative)

    def entry(self, task: TaskId) -> QueuedTask | None:
        """Return the scheduler's record of a queued task, or None if the task is not queued."""
        run_id, position = task
        return self._waiting.get(run_id, {}).get(position)

    def gang_agent(self, task: WaitingTask) -> str | None:
        """Return the agent that a task must run on because it shares networks or volumes with other tasks.

        Return None if the task shares nothing, if no agent has been chosen yet, or if that agent is down or drained.
        """
        if task.gang is None:
            return None
        agent_id = self._gangs.get(task.run_id, {}).get(task.gang, _NO_AGENT)
        agent = self.fleet.agents.get(agent_id)
        if agent is not None and agent.pins_tasks:
            return agent.info.id
        return self._tentative_gangs.get((task.run_id, task.gang))

    def waiting_beside_volumes(self, agent_ids: set[str]) -> list[tuple[QueuedTask, str]]:
        """Find the queued tasks whose runs have volumes on one of the agents in `agent_ids`.

        Return (task, agent id) pairs.
        """
        pairs = []
        for run_id in sorted(self._volumes.keys() & self._waiting.keys()):
            for agent_id in sorted(agent_ids.intersection(self._volumes[run_id].values())):
                pairs += [(entry, agent_id) for _, entry in sorted(self._waiting[run_id].items())]
        return pairs

    def shape_of(self, task: WaitingTask) -> Shape:
        """Return a task's shape. The scheduler ranks the suitable agents once for all tasks of a shape."""
        pin = self.gang_agent(task)
        return self.shapes.of(
            task.demand,
            pin,
            self.fleet,
            is_untrusted=task.is_untrusted,
            project=task.project,
            refused_by=task.refused_by,
        )

    # --- state changes and placements -----------------------------------------------------------------------------

    def take(self, change: ch.Change, now: int) -> None:  # noqa: PLR0912 - one branch per change
        """Update the scheduler's model of the cluster with one event, such as a newly queued task or a finished
        attempt.

        Events must arrive in the order of the Raft log, exactly once each.
        """
        self._now = max(self._now, now)
        match change:
            case ch.TaskQueued(task=task):
                self._queue(task)
            case ch.TaskUnqueued(run_id=run_id, position=position):
                self._unqueue((run_id, position))
            case ch.RunReprioritised(run_id=run_id, priority=priority):
                self._reprioritise(run_id, priority)
            case ch.AttemptPlaced():
                self._commit_placement(change)
            case ch.AttemptEnded(attempt_id=attempt_id):
                if held := self._reservations.pop(attempt_id, None):
                    self._free(held)
            case ch.AttemptReturned(run_id=run_id, attempt_id=attempt_id):
                self._volumes.get(run_id, {}).pop(attempt_id, None)
            case ch.GangBound(run_id=run_id, gang=gang, agent_id=bound):
                self._gangs.setdefault(run_id, {})[gang] = bound or _NO_AGENT
                self._move_gang((run_id, gang))
            case ch.RunActivated():
                self._activate_run(change)
            case ch.RunParked(run_id=run_id):
                self._park_run(run_id)
            case ch.RunEnded(run_id=run_id):
                self._end_run(run_id)
            case ch.AgentChanged():
                self._change_agent(change)
            case ch.AgentRemoved(agent_id=agent_id):
                self._remove_agent(agent_id)
            case ch.QueueChanged(queue=settings):
                self._change_queue(settings)
            case ch.QueueScopeChanged(is_by_project=is_by_project):
                self.gates.are_queues_by_project = is_by_project
                self._note_due_if_open(line for band in self.bands.values() for line in band.all_lines())
            case ch.ProjectChanged():
                self._change_project(change)
            case ch.StorageUseChanged(project=project):
                self._change_storage_use(self.fleet.project_of(project), change)
            case _:
                assert_never(change)

    def remember(self, run_id: str, history: Sequence[RunHints]) -> None:
        """Apply the hints from earlier runs, newest first, to a run's queued and future tasks."""
        if run_id not in self.wants_history:  # it has ended meanwhile
            return
        del self.wants_history[run_id]
        self._history[run_id] = history
        for entry in self._waiting.get(run_id, {}).values():
            before = entry.place
            entry.hint = hint_for(entry.task.name, history)
            if entry.line is not None and entry.place != before:
                entry.line.remove(before)
                entry.line.add(entry.place)

    def advance(self, now: int) -> list[TaskId]:
        """Bring the scheduler's model up to the time `now`, and return the tasks that have timed out in the queue.

        Tasks whose start time (`ready_at`) has come enter their lines. Shapes that no agent had capacity for become due
        again if they may fit now.
        """
        self._now = max(self._now, now)
        while _is_first_due(self._later, now):
            _, run_id, position = heappop(self._later)
            entry = self.entry((run_id, position))
            if entry is not None and entry.line is None and entry.task.ready_at <= now:
                self._enter_line(entry)
        expired = []
        while _is_first_due(self._expiring, now):
            at, run_id, position = heappop(self._expiring)
            entry = self.entry((run_id, position))
            if entry is not None and entry.task.expires_at == at:  # otherwise the task has left or has a new timeout
                expired.append((run_id, position))
        for shape in self.shapes.which_may_fit(self.fleet):
            self.unblock(shape)
        return expired

    def begin_ageing(self, now: int) -> None:
        """Restart at `now` the timers that raise the priority of queued tasks the longer they wait.

        Each band has such a timer, which measures the time since one of its tasks was assigned to an agent. A
        newly elected leader restarts the timers because it does not know these times.
        """
        for band in self.bands.values():
            band.served_at = max(band.served_at, now)

    @property
    def next_at(self) -> int | None:
        """Return the time at which the next task becomes ready or times out, or None."""
        firsts = (heap[0] for heap in (self._later, self._expiring) if heap)
        return min((at for at, _, _ in firsts), default=None)

    def place(self, entry: QueuedTask, agent: AgentLoad, now: int) -> None:
        """Record in the scheduler's model that a task was assigned to an agent, and reserve its resources there.

        The assignment is tentative until Raft commits it.
        """
        task = entry.task
        shape = self.shape_of(task)
        reservation = reservation_for(shape.demand, agent.info.id, task.owner, task.id, task.project)
        gang = None if task.gang is None else (task.run_id, task.gang)
        self._band(task).served_at = now
        self._remove(task.id)
        self._tentative[task.id] = TentativePlacement(task, reservation, gang)
        self.fleet.reserve(reservation)
        self.held.note_placed(shape)
        self.gates.slots.take(task.id, task.slot)
        self._hold_run_slot(task.run_id, task.queue, task.group, task.project)
        if gang is not None and self.gang_agent(task) is None:
            self._tentative_gangs[gang] = agent.info.id
            self._move_gang(gang)

    def give_back(self, task: TaskId) -> None:
        """Undo the scheduler's choice of an agent for a task after the assignment was rejected, and queue the task
        again.
        """
        tentative = self._tentative.pop(task, None)
        if tentative is None:
            return
        self._free(tentative.held)
        run_id, _ = task
        if run_id not in self._active_runs:
            # Release the run's slot even if it has other uncommitted placements: those are likely to be rejected too.
            self._release_run_slot(run_id)
        gang = tentative.gang
        if gang in self._tentative_gangs and not any(other.gang == gang for other in self._tentative.values()):
            del self._tentative_gangs[gang]
            self._move_gang(gang)
        if tentative.task is not None:
            self._queue(tentative.task)

    def expire_again(self, task: TaskId) -> None:
        """Make a queued task time out again in one second, after Raft failed to commit its first timeout."""
        entry = self.entry(task)
        if entry is not None and entry.task.expires_at is not None:
            self._queue(replace(entry.task, expires_at=self._now + _EXPIRE_AGAIN_MS))

    def unblock(self, shape: Shape) -> None:
        """Make the next scheduling pass try again to find agents for `shape`."""
        shape.is_blocked = False
        self.due[shape] = None

    # --- tasks ----------------------------------------------------------------------------------------------------

    # A queued task is in `_waiting`: see `_queue` and `_remove`. Once it is ready to start, it is also in a line: see
    # `_enter_line` and `_leave_line`.

    def _queue(self, task: WaitingTask) -> None:
        """Add or replace a queued task. If it is tentatively placed, only update what `give_back` would queue again."""
        if (tentative := self._tentative.get(task.id)) is not None:
            tentative.task = task
            return
        self._remove(task.id)
        entry = QueuedTask(task)
        if history := self._history.get(task.run_id):
            entry.hint = hint_for(task.name, history)
        self._waiting.setdefault(task.run_id, {})[task.position] = entry
        self._waiting_count += 1
        if task.expires_at is not None:
            heappush(self._expiring, (task.expires_at, *task.id))
            self._compact_expirations()
        if task.ready_at > self._now:
            heappush(self._later, (task.ready_at, *task.id))
        else:
            self._enter_line(entry)

    def _compact_expirations(self) -> None:
        """Free memory by rebuilding the heap of queue timeouts once it holds too many stale entries.

        An entry is stale if its task has left the queue, which most tasks do long before they would time out.
        """
        if len(self._expiring) > 2 * self._waiting_count + _STALE_TIMERS_MAX:
            waiting = ((position, entry) for of_run in self._waiting.values() for position, entry in of_run.items())
            self._expiring = [
                (entry.task.expires_at, entry.task.run_id, position)
                for position, entry in waiting
                if entry.task.expires_at is not None
            ]
            heapify(self._expiring)

    def _unqueue(self, task: TaskId) -> None:
        """Remove a queued task for good, so that even `give_back` does not queue it again."""
        if (tentative := self._tentative.get(task)) is not None:
            tentative.task = None
        self._remove(task)

    def _remove(self, task: TaskId) -> None:
        run_id, position = task
        tasks = self._waiting.get(run_id, {})
        entry = tasks.pop(position, None)
        if entry is None:
            return
        if not tasks:
            del self._waiting[run_id]
        self._waiting_count -= 1
        self._leave_line(entry)
        self.fleet.unkeep(task)  # frees the agent that was reserved for the task, if it has waited for long

    def _reprioritise(self, run_id: str, priority: int) -> None:
        for entry in list(self._waiting.get(run_id, {}).values()):
            self._queue(replace(entry.task, priority=priority))
        for (task_run_id, _), tentative in self._tentative.items():
            if task_run_id == run_id and tentative.task is not None:
                tentative.task = replace(tentative.task, priority=priority)

    def _enter_line(self, entry: QueuedTask) -> None:
        """Put a ready task into the line for its band, shape and gate, and create that line if necessary."""
        task = entry.task
        band = self._band(task)
        shape = self.shape_of(task)
        gate = self._gate(task)
        if task.slot is not None:
            gate = replace(gate, task_group=task.slot.group, task_limit=task.slot.limit)
        line = band.lines.setdefault(shape, {}).get(gate)
        if line is None:
            line = self._create_line(band, shape, gate, _band_key(task))
        line.add(entry.place)
        entry.line = line
        # Hints matter only if there are several tasks to order, or if the task's earlier agent may have useful data.
        has_siblings = len(self._waiting[task.run_id]) > 1
        can_use_hints = has_siblings or bool(_FEATURES_WITH_LOCAL_DATA.intersection(shape.demand.features))
        if can_use_hints and task.run_id not in self._history:
            self.wants_history[task.run_id] = None
        self._note_due_if_open((line,))

    def _create_line(self, band: Band, shape: Shape, gate: ConcurrencyGate, band_key: BandKey) -> WaitingLine:
        """Create an empty line, and add it to the indexes of its band, its shape and its concurrency groups."""
        line = WaitingLine(band, shape, gate)
        band.lines[shape][gate] = line
        shape.lines[line] = None
        shape.bands[band_key] = None
        if gate.task_group is not None:
            self._lines_of_task_group.setdefault(gate.task_group, {})[line] = None
        if gate.group is not None:
            self._lines_of_group.setdefault(gate.group, {})[line] = None
            if not band.is_backfill:  # the group's backfill runs cannot start while `awaited` has a line for it
                self.gates.awaited.setdefault(gate.group, set()).add(line)
        return line

    def _note_due_if_open(self, lines: Iterable[WaitingLine]) -> None:
        """Make the next scheduling pass try to assign the tasks in `lines`.

        A line is skipped if no agent has capacity for its shape (`is_blocked`), or if a limit holds its tasks back.
        """
        for line in lines:
            if not line.shape.is_blocked and self.gates.is_open(line.band, line.gate):
                self.due[line.shape] = None
                self.joined.append(line)

    def _leave_line(self, entry: QueuedTask) -> None:
        """Take a task out of its line. If that leaves the line empty, delete it from every index."""
        line = entry.line
        entry.line = None
        if line is None:
            return
        line.remove(entry.place)
        if not line:
            self._delete_line(line, entry.task)

    def _delete_line(self, line: WaitingLine, last_task: WaitingTask) -> None:
        """Undo `_create_line`, after `last_task` has left the line empty."""
        lines_by_gate = line.band.lines[line.shape]
        del lines_by_gate[line.gate]
        if not lines_by_gate:  # the band has no more tasks of this shape
            del line.band.lines[line.shape]
            del line.shape.bands[_band_key(last_task)]
        del line.shape.lines[line]
        if line.gate.task_group is not None:
            self._leave_task_group(line, line.gate.task_group)
        if line.gate.group is not None:
            self._leave_group(line, line.gate.group)

    def _leave_task_group(self, line: WaitingLine, task_group: str) -> None:
        del self._lines_of_task_group[task_group][line]
        if not self._lines_of_task_group[task_group]:
            del self._lines_of_task_group[task_group]

    def _leave_group(self, line: WaitingLine, group: str) -> None:
        """Remove a line that is now empty from the waiters of a concurrency group.

        Backfill runs may start only when no ordinary run is waiting for the same concurrency group. If `line` held the
        last such ordinary run, the next scheduling pass therefore tries the backfill runs.
        """
        del self._lines_of_group[group][line]
        if not line.band.is_backfill:
            self.gates.awaited[group].remove(line)
            if not self.gates.awaited[group]:
                del self.gates.awaited[group]
                self._note_due_if_open(self._lines_of_group[group])
        if not self._lines_of_group[group]:
            del self._lines_of_group[group]

    def _requeue(self, entries: Iterable[QueuedTask]) -> None:
        """Move ready tasks to their proper lines, after their shape or gate may have changed."""
        for entry in [entry for entry in entries if entry.line is not None]:
            self._leave_line(entry)
            self._enter_line(entry)

    def _band(self, task: WaitingTask) -> Band:
        """Return a task's band, which is created if necessary.

        A band's priority rises with the time since its `served_at`. The time in which a band was empty must not count
        as waiting, so an empty band's `served_at` is moved forward to the time at which the task became ready.
        """
        key = _band_key(task)
        band = self.bands.get(key)
        if band is None:
            if len(self.bands) >= self._bands_max:
                self._delete_idle_bands()
            queue = self.queues.get(task.queue) or QueueSettings(name=task.queue)
            project = self.fleet.project_of(task.project)
            band = Band(queue, task.owner, task.priority, is_untrusted=task.is_untrusted, project=project)
            band.is_backfill = task.is_backfill
            self.bands[key] = band
        if not band.lines:
            band.served_at = max(band.served_at, task.ready_at)
        return band

    def _delete_idle_bands(self) -> None:
        """Delete the bands that have no tasks. The next cleanup waits until the number of bands has doubled."""
        idle_keys = [key for key, band in self.bands.items() if not band.lines]
        for key in idle_keys:
            del self.bands[key]
        self._bands_max = max(_IDLE_BANDS_MAX, 2 * len(self.bands))

    def _gate(self, task: WaitingTask) -> ConcurrencyGate:
        """Return the gate of a task's run. Without any limit on runs, it is irrelevant whether the run has begun.

        The gate thus depends on whether the queue and the project have a limit, but not on its value. Tasks must be
        requeued when such a limit is added or removed.
        """
        queue = self.queues.get(task.queue)
        has_quota = self.fleet.project_of(task.project).quota.limits_runs
        has_queue_limit = queue is not None and queue.limit is not None
        if task.group is None and not has_queue_limit and not has_quota:
            return _NO_GROUP_GATE
        if task.run_id in self.gates.begun:
            return _STARTED_RUN_GATE
        if task.run_id in self.gates.parked:  # a run that only waits, as for an approval, has kept its group's slot
            return _NO_GROUP_GATE
        return ConcurrencyGate(task.group, task.group_limit)

    # --- runs -----------------------------------------------------------------------------------------------------

    # An active run holds a "run slot" under the limits of its queue, its project and its concurrency group.

    def _activate_run(self, change: ch.RunActivated) -> None:
        """Give a run its slot, because it has started or is no longer parked."""
        run_id = change.run_id
        self._active_runs.add(run_id)
        self.gates.parked.pop(run_id, None)
        self._hold_run_slot(run_id, change.queue, change.group, change.project)
        if change.is_apart:
            # An untrusted or backfill run. The limits of queues and projects do not count it when an ordinary run
            # wants to start, so such a run may now find a free slot.
            self.gates.apart.add(run_id)
            self._note_free_run_slot(change.queue, change.group, change.project)

    def _park_run(self, run_id: str) -> None:
        """Release the slot of a run that only waits, as for an approval. Its concurrency group still counts it."""
        self._active_runs.discard(run_id)
        self.gates.parked[run_id] = self.gates.begun[run_id]
        self._release_run_slot(run_id)

    def _hold_run_slot(self, run_id: str, queue: str, group: str | None, project: str) -> None:
        if run_id not in self.gates.begun:
            self.gates.hold(run_id, queue, group, project)
            self._requeue(self._waiting.get(run_id, {}).values())

    def _release_run_slot(self, run_id: str) -> None:
        run_slot = self.gates.release(run_id)
        if run_slot is None:
            return
        self._requeue(self._waiting.get(run_id, {}).values())
        queue, group, project = run_slot
        self._note_free_run_slot(queue, group, project)

    def _note_free_run_slot(self, queue: str, group: str | None, project_name: str) -> None:
        """Make the next pass try the tasks that may have waited for a run slot in this queue, group or project."""
        waiting = list(self._lines_of_group.get(group, {})) if group is not None else []
        settings = self.queues.get(queue)
        if settings is not None and settings.limit is not None:
            waiting += self._lines_of_queue(settings)
        project = self.fleet.project_of(project_name)
        if project.quota.runs is not None:
            waiting += self._lines_of_project(project)
        self._note_due_if_open(waiting)

    def _end_run(self, run_id: str) -> None:
        if held := self.gates.parked.pop(run_id, None):
            # A parked run still has a slot in its group. Count the run as active again, so that the release below frees
            # that slot too. `held` is its queue, group and project.
            self.gates.hold(run_id, *held)
        self._active_runs.discard(run_id)
        self._release_run_slot(run_id)
        self._gangs.pop(run_id, None)
        self._volumes.pop(run_id, None)
        self._history.pop(run_id, None)
        self.wants_history.pop(run_id, None)

    # --- committed placements and gangs ---------------------------------------------------------------------------

    def _commit_placement(self, change: ch.AttemptPlaced) -> None:
        """Make a placement final. It may have been decided by another leader, and then has no tentative one."""
        task = (change.run_id, change.position)
        self._remove(task)
        reservation = Reservation(
            agent_id=change.agent_id,
            owner=change.owner,
            task=task,
            cpus_milli=change.cpus_milli,
            memory_bytes=change.memory_bytes,
            gpus=change.gpus,
            project=change.project,
        )
        tentative = self._tentative.pop(task, None)
        # If this view decided the placement itself, it has already reserved the resources.
        if tentative is None or tentative.held != reservation:
            if tentative is not None:
                self._free(tentative.held)
            self.fleet.reserve(reservation)
        self._reservations[change.attempt_id] = reservation
        self.gates.slots.take(task, change.slot)
        if (agent := self.fleet.agents.get(change.agent_id)) is not None and agent.once is not None:
            agent.once = "spent"  # a single-task agent has now had its task
        if change.has_volumes:
            self._volumes.setdefault(change.run_id, {})[change.attempt_id] = change.agent_id
        if change.gang is not None:
            gang = (change.run_id, change.gang)
            self._gangs.setdefault(change.run_id, {})[change.gang] = change.agent_id
            self._tentative_gangs.pop(gang, None)
            self._move_gang(gang)

    def _free(self, reservation: Reservation) -> None:
        """Release a task's resources and its concurrency slot, and retry the tasks that may have waited for them."""
        self.fleet.free(reservation)
        self.held.note_growth(self.fleet.project_of(reservation.project))  # the project's free quota has grown
        if (group := self.gates.slots.release(reservation.task)) is not None:
            self._note_due_if_open(self._lines_of_task_group.get(group, ()))

    def _move_gang(self, gang: _GangId) -> None:
        """Move a gang's tasks to other lines if its agent has changed, since that agent is a part of their shape."""
        run_id, name = gang
        members = (entry for entry in self._waiting.get(run_id, {}).values() if entry.task.gang == name)
        self._requeue(filter(self._has_outdated_pin, members))

    def _has_outdated_pin(self, entry: QueuedTask) -> bool:
        return entry.line is not None and entry.line.shape.pin != self.gang_agent(entry.task)

    # --- queues ---------------------------------------------------------------------------------------------------

    def _change_queue(self, settings: QueueSettings) -> None:
        before = self.queues.get(settings.name)
        self.queues[settings.name] = settings
        for band in self.bands.values():
            if band.queue.name == settings.name:
                band.queue = settings
        had_limit = before is not None and before.limit is not None
        if had_limit != (settings.limit is not None):
            waiting = (entry for tasks in self._waiting.values() for entry in tasks.values())
            self._requeue([entry for entry in waiting if entry.task.queue == settings.name])
        self._note_due_if_open(self._lines_of_queue(settings))

    # --- projects -------------------------------------------------------------------------------------------------

    def _change_project(self, change: ch.ProjectChanged) -> None:
        project = self.fleet.project_of(change.name)
        before = project.quota
        project.quota = change.quota
        self.fleet.share_agents(project, is_shared=change.uses_shared_agents)
        if before.limits_runs != change.quota.limits_runs:
            waiting = (entry for tasks in self._waiting.values() for entry in tasks.values())
            self._requeue([entry for entry in waiting if entry.task.project == change.name])
        self.held.keep(project, None)  # cancels any reservation of quota for a task that has waited for long
        self.held.note_growth(project)
        self._note_due_if_open(self._lines_of_project(project))

    def _change_storage_use(self, project: ProjectLoad, change: ch.StorageUseChanged) -> None:
        """Update a project's storage use, and retry its tasks if trusted or untrusted runs are no longer blocked."""
        blocked_trusted = project.is_full_for(is_untrusted=False)
        blocked_untrusted = project.is_full_for(is_untrusted=True)
        project.stored_bytes = change.stored_bytes
        project.untrusted_bytes = change.untrusted_bytes
        frees_trusted = blocked_trusted and not project.is_full_for(is_untrusted=False)
        frees_untrusted = blocked_untrusted and not project.is_full_for(is_untrusted=True)
        if frees_trusted or frees_untrusted:
            self._note_due_if_open(self._lines_of_project(project))

    def _lines_of_project(self, project: ProjectLoad) -> list[WaitingLine]:
        bands = (band for band in self.bands.values() if band.project is project)
        return [line for band in bands for line in band.all_lines()]

    def _lines_of_queue(self, queue: QueueSettings) -> list[WaitingLine]:
        bands = (band for band in self.bands.values() if band.queue is queue)
        return [line for band in bands for line in band.all_lines()]

    # --- agents ---------------------------------------------------------------------------------------------------

    def _change_agent(self, change: ch.AgentChanged) -> None:
        before = self.fleet.agents.get(change.info.id)
        was_pinning = before is not None and before.pins_tasks  # gangs stay on an agent unless it is down or drained
        self.fleet.change(change)
        if before is None:  # the agent may have been removed and come back while it still had reservations
            tentative = (placement.held for placement in self._tentative.values())
            self.fleet.count_again(change.info.id, (*self._reservations.values(), *tentative))
        if self.fleet.agents[change.info.id].pins_tasks != was_pinning:
            self._move_gangs_of(change.info.id)

    def _remove_agent(self, agent_id: str) -> None:
        self.fleet.remove(agent_id)
        self._move_gangs_of(agent_id)

    def _move_gangs_of(self, agent_id: str) -> None:
        gangs = []
        for run_id, agents_by_gang in self._gangs.items():
            for name, gang_agent in agents_by_gang.items():
                if gang_agent == agent_id:
                    gangs.append((run_id, name))
        for gang in gangs:
            self._move_gang(gang)


def _is_first_due(heap: list[_Timer], now: int) -> bool:
    """Return whether the earliest time in a heap has come."""
    if not heap:
        return False
    at, _, _ = heap[0]
    return at <= now


def _band_key(task: WaitingTask) -> BandKey:
    return task.queue, task.priority, task.owner, task.is_untrusted, task.is_backfill, task.project
