"""Queries for the secrets, repositories, agents and members that are affected when a project is strict."""

from __future__ import annotations

import json
from sqlite3 import Row
from typing import Final

from pistage.core.machine.runs.matrix import SPEC
from pistage.core.machine.strictness import strict_sql
from pistage.core.plans.secrets import secret_uses_of, stored_name_of
from pistage.master.state.database import Snapshot

# In all queries of this module that use ?1, it is the project.

# A subquery of `_RECENT_RUNS`, which fills in the condition `{}`. Among the matching runs of repositories, it takes the
# Git ref that comes last in alphabetical order, and selects that ref's latest run.
_LATEST_OF_NEXT_REF: Final = """
SELECT id FROM run INDEXED BY run_by_name_and_ref WHERE project = ?1 AND repository_id IS NOT NULL AND {}
ORDER BY git_ref DESC, id DESC LIMIT 1
"""
# The latest run of each pipeline and ref. GROUP BY would read every run, so the query steps from ref to ref instead.
# For a pipeline with runs on the branches `a`, `b` and `c`, the first SELECT finds the latest run of `c`. The recursive
# SELECT then finds the latest run of `b`, and then of `a`. When no ref is left, the id is NULL, which ends the
# recursion and is filtered out.
_RECENT_RUNS: Final = f"""
WITH RECURSIVE latest (id) AS (
  SELECT ({_LATEST_OF_NEXT_REF.format("name = pipeline.name")}) FROM pipeline WHERE project = ?1
  UNION ALL
  SELECT ({_LATEST_OF_NEXT_REF.format("name = previous.name AND git_ref < previous.git_ref")})
  FROM latest JOIN run AS previous USING (id))
SELECT id FROM latest WHERE id IS NOT NULL ORDER BY id DESC LIMIT 200
"""
# The repository and plan of each task whose plan mentions "secrets". Here the parameter is a JSON list of run ids.
_RECENT_TASKS: Final = f"""
SELECT DISTINCT run.repository, {SPEC} AS spec FROM run JOIN task ON task.run_id = run.id
WHERE run.id IN (SELECT value FROM json_each(?)) AND instr({SPEC}, '"secrets"') LIMIT 2000
"""
# An agent that has a list of projects (`given.projects`) serves only those projects. An agent without a list is shared,
# and serves the projects that have `uses_shared_agents`. That setting defaults to true if the project has no row.
_AGENTS: Final = """
SELECT agent.name, agent.info,
  EXISTS (SELECT 1 FROM agent_credential WHERE agent_id = agent.id AND revoked_at IS NULL) AS is_invited
FROM agent LEFT JOIN agent_projects AS given ON given.agent_id = agent.id
WHERE IIF(given.projects IS NULL,
  COALESCE((SELECT uses_shared_agents FROM project WHERE name = ?1), 1),
  ?1 IN (SELECT value FROM json_each(given.projects)))
ORDER BY agent.name, agent.id
"""


async def secret_rules(snapshot: Snapshot, project: str) -> list[Row]:
    """Return the name and access restrictions (`rule`) of each secret in a project.

    Internal secrets, which steps cannot reference, are omitted. Their names contain a colon.
    """
    sql = "SELECT name, rule FROM secret WHERE project = ? AND NOT instr(name, ':') ORDER BY name"
    return await snapshot.rows(sql, (project,))


async def repositories_by_secret(snapshot: Snapshot, project: str) -> dict[str, set[str]]:
    """Map each secret to the repositories whose recent runs reference it."""
    found: dict[str, set[str]] = {}
    run_ids = [run_id for (run_id,) in await snapshot.rows(_RECENT_RUNS, (project,))]
    with_details = await snapshot.of_runs(run_ids)  # has the tasks even of compacted runs
    for repository, spec in await with_details.rows(_RECENT_TASKS, (json.dumps(run_ids),)):
        for use in secret_uses_of(json.loads(spec), late_values=None):
            found.setdefault(stored_name_of(use.name), set()).add(repository)
    return found


async def forges_in_use(snapshot: Snapshot, project: str) -> list[Row]:
    """Return the name and settings of each Git provider that has a repository."""
    sql = """SELECT name, spec FROM forge WHERE project = ?1
    AND name IN (SELECT forge FROM repository WHERE project = ?1) ORDER BY name"""
    return await snapshot.rows(sql, (project,))


async def approval_rules(snapshot: Snapshot, project: str) -> list[Row]:
    """Return the kind, name and approvers of each secret and environment that requires an approval."""
    # A `rule` is JSON, and requires an approval if its list `approved_by` is not empty.
    sql = """SELECT DISTINCT kind, name, json_extract(rule, '$.approved_by') FROM (
      SELECT 'secret' AS kind, name, rule FROM secret WHERE project = ?1
      UNION ALL SELECT 'environment', name, rule FROM environment WHERE project = ?1)
    WHERE json_valid(rule) AND json_array_length(rule, '$.approved_by') ORDER BY 1, 2, 3"""
    return await snapshot.rows(sql, (project,))


async def waivers(snapshot: Snapshot, project: str) -> list[Row]:
    """Return the names of the repositories that waive the second approval."""
    sql = "SELECT name FROM repository WHERE project = ? AND json_extract(spec, '$.waives_second_approval') ORDER BY 1"
    return await snapshot.rows(sql, (project,))


async def has_repositories(snapshot: Snapshot, project: str) -> bool:
    """Return whether a project has any repositories."""
    return await snapshot.row("SELECT 1 FROM repository WHERE project = ? LIMIT 1", (project,)) is not None


async def agents_of(snapshot: Snapshot, project: str) -> list[Row]:
    """Return the agents that accept a project's tasks, and whether each joined with a join token."""
    return await snapshot.rows(_AGENTS, (project,))


async def members_by_group(snapshot: Snapshot, project: str) -> list[str]:
    """Return the users who have a role in a project through a single sign-on group."""
    sql = "SELECT user FROM member WHERE project = ? AND is_by_group ORDER BY user"
    return [name for (name,) in await snapshot.rows(sql, (project,))]


async def is_strict(snapshot: Snapshot, project: str) -> bool:
    """Return whether a project is strict."""
    return bool(await snapshot.value(f"SELECT {strict_sql('?')}", (project,)))
