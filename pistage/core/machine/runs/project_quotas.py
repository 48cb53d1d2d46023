"""Reads project quotas from the state, and checks task assignments against them."""

from __future__ import annotations

import sqlite3
from collections.abc import Collection, Sequence
from typing import Any, Final

from pistage.core.changes import ProjectChanged
from pistage.core.machine.runs.untrusted import IS_COUNTED_SEPARATELY
from pistage.core.quotas import Quota, takes_tasks_of
from pistage.errors import Code, PistageError

#: Selects the project data that the scheduler needs.
PROJECTS: Final = "SELECT name, uses_shared_agents, runs, cpus_milli, memory_bytes, gpus, stored_bytes FROM project"
#: SQL join of the tasks that hold resources. CROSS JOIN fixes the join order, so that only running runs are read.
RESERVING: Final = """
run CROSS JOIN task ON run.state = 'running' AND task.state = 'running' AND task.run_id = run.id
CROSS JOIN attempt ON attempt.id = task.attempt_id AND attempt.state IN ('queued', 'running')
"""
_RESERVED: Final = f"""
SELECT TOTAL(task.cpus_milli), TOTAL(task.memory_bytes), TOTAL(task.gpus) FROM {RESERVING} WHERE run.project = ?
"""
# Counts a project's runs against its quota on concurrent runs. The parameters are the project, and whether the run to
# be started is untrusted.
# - A "parked" run, which does nothing but wait, never counts.
# - Untrusted runs and backfills (`IS_COUNTED_SEPARATELY`) count only if the run to be started is untrusted.
_RUNNING: Final = f"""
SELECT COUNT(*) FROM run WHERE project = ? AND state = 'running' AND is_parked IS NULL
AND (? OR NOT {IS_COUNTED_SEPARATELY})
"""


def project_in(row: Sequence[Any]) -> ProjectChanged:
    """Build the scheduler event that describes a project's quota and use of shared agents, from a row of the `PROJECTS`
    query.
    """
    name, uses_shared_agents, runs, cpus_milli, memory_bytes, gpus, stored_bytes = row
    quota = Quota(runs=runs, cpus_milli=cpus_milli, memory_bytes=memory_bytes, gpus=gpus, stored_bytes=stored_bytes)
    return ProjectChanged(name=name, quota=quota, uses_shared_agents=bool(uses_shared_agents))


class RemainingQuota:
    """Checks that the tasks which one command assigns to agents stay within their project's quota.

    The quota and the reserved resources are read from the database only once per command.
    """

    def __init__(self, db: sqlite3.Connection, name: str) -> None:
        self._db = db
        row = db.execute(f"{PROJECTS} WHERE name = ?", (name,)).fetchone()
        self._project = ProjectChanged(name=name, quota=Quota()) if row is None else project_in(row)
        self._is_limited = self._project.quota.limits_resources
        # The reserved CPU, memory and GPUs, in this order. They are tracked only if the quota limits them.
        self._used = [int(total) for total in db.execute(_RESERVED, (name,)).fetchone()] if self._is_limited else []

    def refuse_unless_free(
        self, given_to: Collection[str] | None, wanted: Sequence[int], *, is_first: bool, is_untrusted: bool = False
    ) -> None:
        """Raise PistageError `conflict` unless the project's quota and the chosen agent allow another task.

        `given_to` lists the projects that the agent serves, or is None for a shared agent. `wanted` holds the task's
        CPU, memory and GPUs. Set `is_first` for the first task of a run, so that the quota on concurrent runs is
        checked too.
        """
        name = self._project.name
        quota = self._project.quota
        if not takes_tasks_of(given_to, name, uses_shared_agents=self._project.uses_shared_agents):
            raise PistageError(Code.CONFLICT, f"the agent takes no tasks of project {name}")
        if self._is_limited and not quota.has_room(self._used, wanted):
            raise PistageError(Code.CONFLICT, f"the quota of project {name} has no room")
        if is_first and quota.runs is not None:
            (running,) = self._db.execute(_RUNNING, (name, is_untrusted)).fetchone()
            if running >= quota.runs:
                raise PistageError(Code.CONFLICT, f"{quota.runs} runs of project {name} are running")

    def take(self, wanted: Sequence[int]) -> None:
        if self._is_limited:
            self._used = [used + want for used, want in zip(self._used, wanted, strict=True)]
