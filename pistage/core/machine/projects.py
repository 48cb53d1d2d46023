"""Creates, updates and removes projects. Projects defined in the masters' configuration need no row.

Removing a project leaves nothing behind that a later project with the same name could inherit.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterable
from typing import Final

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.access import DEFAULT_PROJECT
from pistage.core.changes import ProjectChanged
from pistage.core.machine import actions, notices, secrets
from pistage.core.machine.access import project_isolation, rows
from pistage.core.machine.cluster import agents
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.repositories import setup as repositories
from pistage.core.machine.runs import removals, stored_bytes
from pistage.core.machine.schedule_history import removed_schedules
from pistage.core.machine.triggers import afters, schedules, webhooks
from pistage.core.plans.secrets import (
    SECRET_GIVEN,
    SECRET_OF_FORGE,
    SECRET_OF_RECEIVER,
    SECRET_OF_REPOSITORY,
    SECRET_OF_WEBHOOK,
)
from pistage.core.quotas import Quota
from pistage.core.retention import REMOVALS_MAX
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError

#: How long a project's removal is remembered. This is much longer than any request stays in flight.
_REMOVAL_KNOWN_MS: Final = 3_600_000
_PUT: Final = """
INSERT INTO project (name, is_public, uses_shared_agents, runs, cpus_milli, memory_bytes, gpus, stored_bytes, owner, at,
                     is_strict)
VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
ON CONFLICT (name) DO UPDATE SET
  is_public = excluded.is_public, uses_shared_agents = excluded.uses_shared_agents, runs = excluded.runs,
  cpus_milli = excluded.cpus_milli, memory_bytes = excluded.memory_bytes, gpus = excluded.gpus,
  stored_bytes = excluded.stored_bytes, is_strict = excluded.is_strict
"""
#: SQL condition: the token belongs to the project ?1, or its scope lists that project.
_TOKEN_IS_FOR: Final = "project = ?1 OR ?1 IN (SELECT value FROM json_each(scope, '$.projects'))"
#: Project contents that only a purge deletes: the noun used in messages, and the query that counts them.
_CONTENTS: Final = {
    "run": "SELECT COUNT(*) FROM run WHERE project = ?",
    "cache": "SELECT COUNT(*) FROM cache WHERE project = ?",
    "action": "SELECT COUNT(DISTINCT name) FROM action WHERE project = ?",
    "schedule": "SELECT COUNT(*) FROM schedule WHERE project = ?",
    "webhook": "SELECT COUNT(*) FROM webhook WHERE project = ?",
    "`after` trigger": "SELECT COUNT(*) FROM after_rule WHERE project = ?",
    "forge": "SELECT COUNT(*) FROM forge WHERE project = ?",
    "repo": "SELECT COUNT(*) FROM repository WHERE project = ?",
    "environment": "SELECT COUNT(*) FROM environment WHERE project = ?",
    "notice receiver": "SELECT COUNT(*) FROM receiver WHERE project = ?",
    # Only users' own secrets count, not the internal ones that belong to runs or to the objects above.
    "secret": f"""
        SELECT COUNT(*) FROM secret WHERE project = ? AND name NOT GLOB '{SECRET_GIVEN}*'
        AND name NOT GLOB '{SECRET_OF_WEBHOOK}*' AND name NOT GLOB '{SECRET_OF_RECEIVER}*'
        AND name NOT GLOB '{SECRET_OF_FORGE}*' AND name NOT GLOB '{SECRET_OF_REPOSITORY}*'""",
    "member": "SELECT COUNT(DISTINCT user) FROM member WHERE project = ?",
    "token": f"SELECT COUNT(*) FROM token WHERE {_TOKEN_IS_FOR}",
}
_UNFINISHED: Final = "SELECT COUNT(*) FROM run WHERE project = ? AND state IN ('pending', 'queued', 'running')"
#: Newest first, because a retry refers to the tasks of an earlier run.
_NEWEST_RUNS: Final = "SELECT id FROM run WHERE project = ? ORDER BY id DESC LIMIT ?"
#: Deletes the rows that remain until the project itself is deleted. Each statement takes the project's name.
_LEFTOVERS: Final = (
    "DELETE FROM cache WHERE project = ?",
    "DELETE FROM environment WHERE project = ?",
    "DELETE FROM deployment WHERE project = ?",
    "DELETE FROM failing_notice WHERE project = ?",
    "DELETE FROM pipeline WHERE project = ?",
    # The next two delete the records of runs that belong to no repository, and so have an empty `repository_id`.
    "DELETE FROM last_pass WHERE repository_id = '' AND project = ?",
    "DELETE FROM split_timing WHERE repository_id = '' AND project = ?",
    "DELETE FROM retention WHERE project = ?",
    # The request keys of a project "web" start with "web/". They all sort before "web0", because "0" follows "/".
    "DELETE FROM request WHERE key >= ?1 || '/' AND key < ?1 || '0'",
    "DELETE FROM project WHERE name = ?",
)
#: Selects the rows whose column `projects`, a JSON list of names, contains the given project.
_LISTS_PROJECT: Final = "WHERE EXISTS (SELECT 1 FROM json_each(projects) WHERE value = ?) ORDER BY 1"


def carry_out(tx: Transaction, command: c.ProjectCommand) -> dict[str, object]:
    """Create, update or remove a project."""
    return _put(tx, command) if isinstance(command, c.PutProject) else _remove(tx, command)


def refuse_if_removed(tx: Transaction, command: c.Command) -> None:
    """Raise PistageError `not_found` if the command's project was removed while the command was in flight."""
    for name in _projects_in(command):
        since = tx.at - _REMOVAL_KNOWN_MS
        if tx.db.execute("SELECT 1 FROM removed_project WHERE name = ? AND at > ?", (name, since)).fetchone():
            raise PistageError(
                Code.NOT_FOUND, f"project {stable_repr(name)} was removed", hint="see `pistage project ls`"
            )


def _projects_in(command: c.Command) -> Iterable[str]:
    """Return the names of the projects that a command refers to."""
    match command:
        case c.PutSecret(secret=secret):
            return (secret.project,)
        case c.SyncSsoUser(roles=roles):
            return sorted(roles)  # the keys are project names
        case c.KeepGiven(secrets=given):
            return dict.fromkeys(one.project for one in given)  # in order, without duplicates
        case c.AssignAgent(projects=names) | c.InviteAgents(projects=names):
            return names or ()
        case c.CreateToken(scope=scope) if scope is not None:
            return scope.projects
        case _:
            project = getattr(command, "project", None)
            return () if project is None else (project,)


def _put(tx: Transaction, command: c.PutProject) -> dict[str, object]:
    name = command.name
    quota = command.quota
    (other_projects,) = tx.db.execute("SELECT COUNT(*) FROM project WHERE name != ?", (name,)).fetchone()
    if other_projects >= limits.PROJECTS_MAX:
        raise PistageError(Code.CONFLICT, f"there are {limits.PROJECTS_MAX:,} projects already", hint="remove some")
    settings = (command.is_public, command.uses_shared_agents, quota.runs, *quota.resources, quota.stored_bytes)
    tx.db.execute(_PUT, (name, *settings, command.owner, tx.at, command.is_strict))
    tx.db.execute("DELETE FROM removed_project WHERE name = ?", (name,))
    tx.changes.append(ProjectChanged(name=name, quota=quota, uses_shared_agents=command.uses_shared_agents))
    project_isolation.isolate_projects(tx)
    rows.announce_project(tx, name)
    return {}


def _remove(tx: Transaction, command: c.RemoveProject) -> dict[str, object]:
    """Remove a project and its contents.

    One command removes at most `REMOVALS_MAX` runs. If more are left, `is_removed` in the result is false, and the
    command must be repeated.
    """
    name = command.name
    if name == DEFAULT_PROJECT:
        raise PistageError(Code.CONFLICT, f"project {name} cannot be removed", hint="every cluster has it")
    if tx.db.execute("SELECT 1 FROM project WHERE name = ?", (name,)).fetchone() is None:
        raise PistageError(
            Code.NOT_FOUND, f"no project {stable_repr(name[:50])}", hint="`pistage project ls` lists them"
        )
    if count := tx.db.execute(_UNFINISHED, (name,)).fetchone()[0]:
        raise PistageError(
            Code.CONFLICT,
            f"project {name} has {_counted(count, 'unfinished run')}",
            hint=f"wait, or stop them with `pistage cancel`; `pistage ps --project {shlex.quote(name)}` lists them",
        )
    if not command.is_purged:
        _refuse_unless_empty(tx, name)
    _remove_people(tx, name)
    _remove_definitions(tx, name)
    runs = tx.db.execute(_NEWEST_RUNS, (name, REMOVALS_MAX + 1)).fetchall()  # one extra shows whether any are left
    for (run_id,) in runs[:REMOVALS_MAX]:
        removals.remove_run(tx, run_id, "its project was removed")
    are_all_runs_removed = len(runs) <= REMOVALS_MAX
    if are_all_runs_removed:
        _remove_rest(tx, name)
    return {"is_removed": are_all_runs_removed}


def _refuse_unless_empty(tx: Transaction, name: str) -> None:
    counts = {noun: tx.db.execute(sql, (name,)).fetchone()[0] for noun, sql in _CONTENTS.items()}
    left = [_counted(count, noun) for noun, count in counts.items() if count]
    if left:
        raise PistageError(
            Code.CONFLICT,
            f"project {name} still has {', '.join(left)}",
            hint=f"`pistage project rm {shlex.quote(name)} --purge`, or ?purge=1, deletes all of that permanently",
        )


def _counted(count: int, noun: str) -> str:
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}s"


def _remove_people(tx: Transaction, project: str) -> None:
    members = _names(tx, "SELECT DISTINCT user FROM member", project)
    tx.db.execute("DELETE FROM member WHERE project = ?", (project,))
    for user in members:
        rows.announce_account(tx, user)
    rows.remove_tokens(tx, _TOKEN_IS_FOR, (project,))


def _remove_definitions(tx: Transaction, project: str) -> None:
    """Delete a project's triggers, repositories, notification channels, actions and secrets, as their own delete
    commands would.
    """
    for schedule_id in _names(tx, "SELECT id FROM schedule", project):
        schedules.drop(tx, schedule_id)
    removed_schedules.prune(tx, project, count=0)  # keep the history of none of them
    for name in _names(tx, "SELECT name FROM webhook", project):
        webhooks.delete(tx, c.DeleteWebhook(project=project, name=name))
    for name in _names(tx, "SELECT definition FROM after_rule", project):
        afters.delete(tx, c.DeleteAfter(project=project, definition=name))
    for name in _names(tx, "SELECT name FROM repository", project):
        repositories.delete_repository(tx, c.DeleteRepository(project=project, name=name))
    for name in _names(tx, "SELECT name FROM forge", project):
        repositories.delete_forge(tx, c.DeleteForge(project=project, name=name))
    for name in _names(tx, "SELECT name FROM receiver", project):
        notices.delete(tx, c.DeleteReceiver(project=project, name=name))
    for name in _names(tx, "SELECT DISTINCT name FROM action", project):
        actions.delete(tx, c.DeleteAction(project=project, name=name))
    secrets.delete_all(tx, project)


def _names(tx: Transaction, select: str, project: str) -> list[str]:
    """Run a query of one column, such as "SELECT name FROM webhook", on a project's rows. Return the sorted values."""
    return [name for (name,) in tx.db.execute(f"{select} WHERE project = ? ORDER BY 1", (project,))]


def _remove_rest(tx: Transaction, name: str) -> None:
    """Delete a project that has no runs left, with its remaining rows, and remember its removal for a while."""
    cache_rows = tx.db.execute("SELECT bundle FROM cache WHERE project = ?", (name,))
    tx.bundles.extend(bundle for (bundle,) in cache_rows)
    for sql in _LEFTOVERS:
        tx.db.execute(sql, (name,))
    stored_bytes.forget(tx, name)
    # An agent that loses its last project does not become shared. It takes no work until an administrator reassigns it.
    assigned = tx.db.execute(f"SELECT agent_id, projects FROM agent_projects {_LISTS_PROJECT}", (name,)).fetchall()
    for agent_id, projects in assigned:
        agents.set_agent_projects(tx, agent_id, _without(projects, name))
    join_tokens = tx.db.execute(f"SELECT digest, projects FROM agent_invitation {_LISTS_PROJECT}", (name,)).fetchall()
    for digest, projects in join_tokens:
        left = codec.canonical_json(_without(projects, name))
        tx.db.execute("UPDATE agent_invitation SET projects = ? WHERE digest = ?", (left, digest))
    tx.db.execute("DELETE FROM removed_project WHERE at <= ?", (tx.at - _REMOVAL_KNOWN_MS,))
    tx.db.execute("INSERT OR REPLACE INTO removed_project (name, at) VALUES (?, ?)", (name, tx.at))
    tx.changes.append(ProjectChanged(name=name, quota=Quota()))
    rows.announce_project(tx, name)


def _without(projects_json: str, name: str) -> list[str]:
    return [one for one in json.loads(projects_json) if one != name]
