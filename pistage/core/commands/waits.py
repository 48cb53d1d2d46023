"""The Raft command that advances the tasks with `wait`."""

from __future__ import annotations

from typing import Annotated

from pistage.core.field_versions import Since
from pistage.value import Frozen, Tagged


class AwaitedRuns(Frozen):
    """What the leader found out about the runs that a task waits for.

    For example, a report for Monday may wait for Monday's runs of the pipelines `extract` and `load`.
    """

    # One item for each pipeline that is not ready: (pipeline name, first date or time that has not succeeded, state of
    # that date or time). The state is a `TimeState`, such as "running" or "failed".
    missing: tuple[tuple[str, str, str], ...] = ()
    schedules: tuple[str, ...] = ()  # the ids of the schedules whose runs matter; empty if any run may matter
    values: str = ""  # if nothing is missing, the runs as JSON, which templates can read as `.needs.TASK.runs`
    failure: str = ""  # if set, the reason why the task cannot wait for these runs
    # The missing runs that will not happen unless a person starts them. Each item is (pipeline name, name of the
    # schedule to run).
    reruns: Annotated[tuple[tuple[str, str], ...], Since(8)] = ()


class DueWait(Frozen):
    """A waiting task that is due to be checked.

    `version` is the value that the task's column `wait_version` had when the leader read `runs`.
    """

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
