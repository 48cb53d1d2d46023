"""The outcome of applying a command: a result for the proposer, and side effects for the leader to perform."""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping
from typing import Literal

from pistage.core import codec
from pistage.core.access import Account, Project, Session, Token
from pistage.core.changes import Change, TaskId
from pistage.core.commands import AuditEntry
from pistage.core.machine.changed_subjects import Subject
from pistage.core.model import HoldOutcome
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import PistageError
from pistage.value import Frozen, field

# An event's id has the Raft log index of its command in the high bits, and the event's number within that command in
# this many low bits. One command can cause very many events: losing an agent with a hundred tasks can end a hundred
# runs, each of which skips up to 2,000 tasks. JSON numbers are exact up to 2**53, which leaves 33 bits for the index.
_EVENT_BITS = 20


class SendAssignment(Frozen):
    """An instruction from the state machine to the leader to send a newly assigned attempt to its agent."""

    attempt_id: str
    agent_id: str


class CancelAttempt(Frozen):
    """An instruction from the state machine to the leader to make an agent stop an attempt.

    The attempt's cleanup steps may run until the time `cleanup_until`, if that is set.
    """

    attempt_id: str
    agent_id: str
    reason: str
    cleanup_until: int | None = None


class SendHoldOutcome(Frozen):
    """An instruction to the leader to inform an agent whether a step that is paused for debugging should rerun or fail.

    `by` is the user who made that decision.
    """

    attempt_id: str
    agent_id: str
    number: int
    outcome: HoldOutcome
    by: str


class ReleaseRun(Frozen):
    """An instruction from the state machine to the leader to notify agents that a run has finished.

    The agents then remove the run's networks, volumes and containers.
    """

    run_id: str
    agent_ids: tuple[str, ...]


class SeekOtherAgent(Frozen):
    """An instruction to the leader to search for another agent, because an attempt's current agent has no capacity for
    it.
    """


Effect = SendAssignment | CancelAttempt | SendHoldOutcome | ReleaseRun | SeekOtherAgent


class AccessChange(Frozen, kw_only=False):
    """An update to the masters' in-memory copy of a user, credential or project.

    `key` is the object's name or digest. `value` is its new state, or None if it was removed.
    """

    kind: Literal["account", "token", "session", "project", "revoked_token"]
    key: str
    value: Account | Token | Session | Project | None = None


class AttemptTiming(Frozen, kw_only=False):
    """A metrics sample: how long an attempt waited for an agent, or how long it then occupied that agent.

    `demand` is the JSON of the task's requirements on an agent.
    """

    kind: Literal["wait", "duration"]
    elapsed_ms: int
    queue: str
    project: str
    demand: str


class Outcome(Frozen):
    """The result and side effects of applying a Raft command. If `error` is set, the state is unchanged.

    The side effects need not survive a crash. A new leader derives the instructions for agents (`effects`) and the
    scheduler updates (`changes`) from the state. Logs to delete (`dropped`) are found again too, because each master
    compares its files with the state at startup and periodically.
    """

    value: Mapping[str, object] = field(default_factory=dict)
    error: PistageError | None = None
    effects: tuple[Effect, ...] = ()
    runs: tuple[str, ...] = ()  # changed runs, for clients that follow them
    changes: tuple[Change, ...] = ()  # for the scheduler
    dropped: tuple[str, ...] = ()  # runs whose logs every master must delete
    bundles: tuple[str, ...] = ()  # bundles that gained or lost an artifact or cache, for each master's block index
    has_new_actions: bool = False  # actions were added or removed
    has_due_tasks: bool = False  # tasks are waiting for the leader to evaluate runtime expressions or decide on them
    has_due_waits: bool = False  # a task with `wait` may be due earlier than the leader expects
    has_due_afters: bool = False  # a finished run may activate `after` triggers; the leader checks all of them
    schedules: tuple[str, ...] = ()  # schedules that changed, which the leader must read again
    deliveries: tuple[tuple[str, int], ...] = ()  # new or changed notifications, as run id and position
    subjects: tuple[Subject, ...] = ()  # other changed objects, for clients that watch the cluster
    access: tuple[AccessChange, ...] = ()  # updates for each master's in-memory access directory
    timings: tuple[AttemptTiming, ...] = ()  # for the metrics
    index: int = 0


def first_event_id(index: int) -> int:
    """Return the id of the first event that the Raft log entry `index` records."""
    return index << _EVENT_BITS


class TaskKey(Frozen, kw_only=False):
    """Identifies a task of a run: by position in SQL, and by name in messages."""

    run_id: str
    position: int
    name: str

    @property
    def id(self) -> TaskId:
        return self.run_id, self.position

    def __str__(self) -> str:
        return f"task {stable_repr(self.name)} of run {self.run_id}"


class Transaction:
    """The context of a command while it is applied: the database connection and the side effects collected so far."""

    __slots__ = (
        "_events",
        "_rows",
        "access",
        "at",
        "bundles",
        "changes",
        "db",
        "decisions",
        "deliveries",
        "dropped",
        "effects",
        "has_due_afters",
        "has_due_tasks",
        "has_due_waits",
        "has_new_actions",
        "index",
        "runs",
        "schedules",
        "subjects",
        "timings",
    )

    def __init__(self, db: sqlite3.Connection, index: int, at: int) -> None:
        self.db = db
        self.index = index
        self.at = at
        self.effects: list[Effect] = []
        self.changes: list[Change] = []
        self.access: list[AccessChange] = []
        self.decisions: list[AuditEntry] = []
        self.dropped: list[str] = []
        self.bundles: list[str] = []
        self.schedules: list[str] = []
        self.subjects: list[Subject] = []
        self.timings: list[AttemptTiming] = []
        self.deliveries: list[tuple[str, int]] = []
        self.has_new_actions = False
        self.has_due_afters = False
        self.has_due_tasks = False
        self.has_due_waits = False
        self.runs: dict[str, None] = {}  # an ordered set of the ids of the changed runs
        self._events = 0  # how many events this command has recorded
        self._rows: list[tuple[int, str, int, str, str]] = []  # unwritten events: id, run id, time, kind and fields

    def decide(self, action: str, project: str, target: str, **details: str | int | bool) -> None:
        """Add an audit log entry for a change that no user requested, such as the cluster revoking a permission by
        itself.
        """
        self.decisions.append(AuditEntry(action=action, project=project, target=target, details=details))

    def record(self, run_id: str, kind: str, **fields: object) -> None:
        """Add an event to the history of a run; `write_events` stores it."""
        self.record_text(run_id, kind, codec.canonical_json(fields))

    def record_text(self, run_id: str, kind: str, fields: str) -> None:
        """Add an event to the history of a run, with fields that are already encoded as JSON."""
        self.runs[run_id] = None
        if self._events >= 1 << _EVENT_BITS:
            return  # the tables are complete without events, so truncate the history instead of crashing
        event_id = first_event_id(self.index) | self._events
        self._rows.append((event_id, run_id, self.at, kind, fields))
        self._events += 1

    def write_events(self) -> None:
        """Write the run history events that were collected with `record` to the database, in one statement."""
        self.db.executemany("INSERT INTO event (id, run_id, at, kind, fields) VALUES (?, ?, ?, ?, ?)", self._rows)
        self._rows.clear()
