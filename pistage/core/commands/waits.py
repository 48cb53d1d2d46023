"""The Raft command that advances the tasks with `wait`."""

from __future__ import annotations

from typing import Annotated

from pistage.core.field_versions import Since
from pistage.value import Frozen, Tagged


class AwaitedRuns(Frozen):
    """What the leader found out about the runs that a task waits for."""

    # For each pipeline that is not ready: its name, the first date or time that has not succeeded, and its `TimeState`.
    missing: tuple[tuple[str, str, str], ...] = ()
    schedules: tuple[str, ...] = ()  # the ids of the schedules whose runs matter; empty if any run may matter
    values: str = ""  # the JSON of `.needs.TASK.runs`, if nothing is missing
    failure: str = ""  # why the task cannot wait for them
    # For each pipeline of `missing` whose time a person must run: its name, and the name of the schedule to run.
    reruns: Annotated[tuple[tuple[str, str], ...], Since(8)] = ()


class DueWait(Frozen):
    """A task whose wait is due. `version` is the task's `wait_version` when the leader read `runs`."""

    run_id: str
    position: int
    version: int
    runs: AwaitedRuns | None = None


class AdvanceWaits(Tagged, tag="advance_waits", since=7):
    """Release, probe or fail the tasks whose wait was due at `read_at`, the time at which the leader read them.

    Also cancel the runs whose `run_timeout` had expired by then.
    """

    at: int = 0
    read_at: int
    waits: tuple[DueWait, ...]
