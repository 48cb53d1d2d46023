"""Queries for project settings and quota usage."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

from msgspec import convert

from pistage.api_types.projects import ProjectUse
from pistage.core.machine.runs.project_quotas import RESERVING
from pistage.core.quotas import Quota
from pistage.master.state.database import Snapshot
from pistage.value import Frozen, field

# Matches the project names that are passed as one JSON list.
_NAMED: Final = "IN (SELECT value FROM json_each(?))"
_SETTINGS: Final = f"""
SELECT name, is_public, is_strict, uses_shared_agents, runs, cpus_milli, memory_bytes, gpus, stored_bytes
FROM project WHERE name {_NAMED}
"""
_QUOTA_KEYS: Final = ("runs", "cpus_milli", "memory_bytes", "gpus", "stored_bytes")
# Each query returns `project` and some of the `_QUOTA_KEYS`. Together they cover all keys.
_USES: Final = (
    f"SELECT project, COUNT(*) AS runs FROM run WHERE state = 'running' AND project {_NAMED} GROUP BY project",
    f"""SELECT run.project AS project, TOTAL(task.cpus_milli) AS cpus_milli, TOTAL(task.memory_bytes) AS memory_bytes,
    TOTAL(task.gpus) AS gpus FROM {RESERVING} WHERE run.project {_NAMED} GROUP BY run.project""",
    f"SELECT project, stored_bytes FROM project_stored WHERE project {_NAMED}",
)


class ProjectSettings(Frozen):
    """The settings that a cluster administrator has configured for a project."""

    is_public: bool = False
    is_strict: bool = False
    uses_shared_agents: bool = True
    quota: Quota = field(default_factory=Quota)


async def settings_of(snapshot: Snapshot, names: Sequence[str]) -> dict[str, ProjectSettings]:
    """Return the settings of each project, using the defaults for projects without a row."""
    found = dict.fromkeys(names, ProjectSettings())
    for row in await snapshot.rows(_SETTINGS, (json.dumps(names),)):
        found[row["name"]] = ProjectSettings(
            is_public=bool(row["is_public"]),
            is_strict=bool(row["is_strict"]),
            uses_shared_agents=bool(row["uses_shared_agents"]),
            quota=Quota(**{key: row[key] for key in _QUOTA_KEYS}),
        )
    return found


async def use_of(snapshot: Snapshot, names: Sequence[str]) -> dict[str, ProjectUse]:
    """Return each project's current usage of the resources that a quota can limit."""
    found = {name: dict.fromkeys(_QUOTA_KEYS, 0) for name in names}
    for sql in _USES:
        for row in await snapshot.rows(sql, (json.dumps(names),)):
            amounts = dict(row)
            project = amounts.pop("project")
            found[project].update((key, int(amount)) for key, amount in amounts.items())
    return {name: convert(amounts, ProjectUse) for name, amounts in found.items()}
