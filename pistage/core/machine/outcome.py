"""The outcome of a command: an answer for the proposer, and effects for the leader to carry out."""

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
from pistage.errors import PistageError
from pistage.value import Frozen, field

# Losing an agent with a hundred tasks can end as many runs, each of which skips up to 2,000 tasks. Event ids stay exact
# in JSON for the first 2**33 entries of the log.
_EVENT_BITS = 20


class SendAssignment(Frozen):
    """Tell the agent of its new attempt."""

    attempt_id: str
    agent_id: str


class CancelAttempt(Frozen):
    """Tell the agent to stop the attempt. Its cleanup steps may run until `cleanup_until`, if that is set."""

    attempt_id: str
    agent_id: str
    reason: str
    cleanup_until: int | None = None


class SendHoldOutcome(Frozen):
    """Tell the agent how a hold of its attempt is to end, and who said so."""

    attempt_id: str
    agent_id: str
    number: int
    outcome: HoldOutcome
    by: str


class ReleaseRun(Frozen):
    """The run ended: these agents may remove the networks, volumes and containers that they made for it."""

    run_id: str
    agent_ids: tuple[str, ...]


class SeekPlace(Frozen):
    """An agent has no place for an attempt: look for another agent that has."""


Effect = SendAssignment | CancelAttempt | SendHoldOutcome | ReleaseRun | SeekPlace


class AccessChange(Frozen, kw_only=False):
    """What a user, a credential or a project is from now on; None if it is gone. `key` is its name or its digest."""

    kind: Literal["account", "token", "session", "project", "revoked_token"]
    key: str
    value: Account | Token | Session | Project | None = None


class AttemptTiming(Frozen, kw_only=False):
    """How long an attempt waited for its place, or held it. `demand` is the JSON of its task's Demand."""

    kind: Literal["wait", "duration"]
    elapsed_ms: int
    queue: str
    project: str
    demand: str


class Outcome(Frozen):
    """The answer to a command. If `error` is set, nothing was changed.

    `effects` and `changes` may be lost with the leader: a new leader derives them from the state. `dropped` may be
    lost, too: each master compares its files with the state at its start and from time to time.
    """

    value: Mapping[str, object] = field(default_factory=dict)
    error: PistageError | None = None
    effects: tuple[Effect, ...] = ()
    runs: tuple[str, ...] = ()  # runs that changed, for their followers
    changes: tuple[Change, ...] = ()  # for the scheduler
    dropped: tuple[str, ...] = ()  # runs whose output every master must remove
    has_new_actions: bool = False  # actions were added or removed
    has_due_tasks: bool = False  # late tasks wait for the leader to evaluate what was not known before
    has_due_afters: bool = False  # definitions may have to run after a run that ended; the leader checks all of them
    schedules: tuple[str, ...] = ()  # schedules that changed, which the leader must read again
    deliveries: tuple[tuple[str, int], ...] = ()  # new or changed notices: run and position
    subjects: tuple[Subject, ...] = ()  # what else was changed, for those who watch the cluster
    access: tuple[AccessChange, ...] = ()  # for the directory of each master
    timings: tuple[AttemptTiming, ...] = ()  # for the metrics
    index: int = 0


class TaskKey(Frozen, kw_only=False):
    """Identifies a task of a run: by its position in SQL, by its name for people."""

    run_id: str
    position: int
    name: str

    @property
    def id(self) -> TaskId:
        return self.run_id, self.position

    def __str__(self) -> str:
        return f"task {self.name!r} of run {self.run_id}"


class Transaction:
    """A command that is being applied: the database connection, and the outcome so far."""

    __slots__ = (
        "_events",
        "_rows",
        "access",
        "at",
        "changes",
        "db",
        "decisions",
        "deliveries",
        "dropped",
        "effects",
        "has_due_afters",
        "has_due_tasks",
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
        self.schedules: list[str] = []
        self.subjects: list[Subject] = []
        self.timings: list[AttemptTiming] = []
        self.deliveries: list[tuple[str, int]] = []
        self.has_new_actions = False
        self.has_due_afters = False
        self.has_due_tasks = False
        self.runs: dict[str, None] = {}
        self._events = 0
        self._rows: list[tuple[int, str, int, str, str]] = []

    def decide(self, action: str, project: str, target: str, **details: str | int | bool) -> None:
        """Add a row to the audit trail, for a right that ends although nobody asked for that."""
        self.decisions.append(AuditEntry(action=action, project=project, target=target, details=details))

    def record(self, run_id: str, kind: str, **fields: object) -> None:
        """Add an event to the history of a run; `write_events` stores it."""
        self.record_text(run_id, kind, codec.canonical_json(fields))

    def record_text(self, run_id: str, kind: str, fields: str) -> None:
        """The same for fields that are JSON already."""
        self.runs[run_id] = None
        if self._events >= 1 << _EVENT_BITS:
            return  # the tables are complete without it; a truncated history must not stop a master
        self._rows.append(((self.index << _EVENT_BITS) | self._events, run_id, self.at, kind, fields))
        self._events += 1

    def write_events(self) -> None:
        """Store the recorded events, in one statement."""
        self.db.executemany("INSERT INTO event (id, run_id, at, kind, fields) VALUES (?, ?, ?, ?, ?)", self._rows)
        self._rows.clear()
