"""Determines which environment a name refers to, since each repository of a project can have its own `production`.

An environment is identified by its project, name and scope. The scope is the name of the repository that owns the
environment, or `SHARED` if the whole project shares it. It is `SUBMITTED` if no repository has used the environment
yet, at most pipeline files that were submitted directly. A name is either shared, or used by any number of repositories
for their own environments.

An "orphan" is an environment whose scope names no existing repository, for example after the repository was renamed.
`SHARED` and `SUBMITTED` name no repository either, so their environments count as orphans too. However, a deployment
never adopts a shared environment, because it simply uses it.

An environment's "rule" restricts which repositories and branches may deploy to it. A rule without repositories counts
as no rule.

`is_scoped` and `has_pauses` only check the masters' version. They say nothing about any one environment.
"""

from __future__ import annotations

import shlex
import sqlite3
from collections.abc import Sequence
from typing import Final, NamedTuple

from pistage.core import codec
from pistage.core.commands import versions
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.repositories.environments import SHARED, SUBMITTED, EnvironmentRule, select_scope
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError

#: SQL conditions for the rows of `environment` and `deployment` that belong to the `EnvironmentKey` in ?1 to ?3.
NAMED: Final = "project = ?1 AND name = ?2 AND scope = ?3"
HERE: Final = "deployment.project = ?1 AND deployment.environment = ?2 AND deployment.scope = ?3"
#: SQL condition that joins a `deployment` to its `environment`.
OF_DEPLOYMENT: Final = """
(environment.project, environment.name, environment.scope)
  = (deployment.project, deployment.environment, deployment.scope)
"""
#: SQL expression: the identity of an `environment` in its project. An environment that is deleted and created again,
#: or that another repository takes over, has a new identity.
IDENTITY: Final = "environment.name || ' ' || environment.created_index"
#: Selects the environment that the task at a run id and position deploys to. A matrix job counts as its matrix.
OF_TASK: Final = f"""
SELECT environment.name, environment.scope, {IDENTITY} AS identity, environment.rule, deployment.state
FROM task JOIN deployment ON deployment.run_id = task.run_id AND deployment.position = COALESCE(leg_of, task.position)
JOIN environment ON {OF_DEPLOYMENT} WHERE task.run_id = ? AND task.position = ?
"""
#: Selects the scopes in which a project has an environment with a given name.
SCOPES: Final = "SELECT scope FROM environment WHERE project = ? AND name = ? ORDER BY scope"
# Selects the most recently changed orphan with the name ?2 in the project ?1. `fence` is the log index of its last
# change. `home_id` is the repository of its last "protected" deployment, or NULL if it has had none. A deployment is
# protected if the environment has a rule, or if the deployment comes from a default branch.
ORPHAN: Final = """
SELECT scope, rule, home_id FROM environment WHERE project = ?1 AND name = ?2
AND NOT EXISTS (SELECT 1 FROM repository WHERE repository.project = ?1 AND repository.name = scope)
ORDER BY fence DESC, scope LIMIT 1
"""
_TARGET: Final = "SELECT project, environment, scope, repository FROM deployment WHERE run_id = ? AND position = ?"
# Selects the deployments to a name that still wait for their task to be ready, for the environment, or for approvals.
_UNSTARTED: Final = """
SELECT run_id, position FROM deployment WHERE project = ? AND environment = ?
AND state IN ('planned', 'due', 'confirming', 'asking', 'queued') ORDER BY id
"""


class EnvironmentKey(NamedTuple):
    """The primary key of an environment. `scope` is the name of its repository, `SHARED` or `SUBMITTED`."""

    project: str
    name: str
    scope: str = SHARED


def is_scoped(db: sqlite3.Connection) -> bool:
    """Return whether all masters support the scopes, approvers and releases of environments."""
    return command_version(db) >= versions.ENVIRONMENT_RULES_SINCE


def has_pauses(db: sqlite3.Connection) -> bool:
    """Return whether all masters pause environments and record which releases are good."""
    return command_version(db) >= versions.PAUSES_SINCE


def find(db: sqlite3.Connection, project: str, name: str, repository: str = "") -> EnvironmentKey:
    """Return the environment that a user means by a name and an optional repository.

    Raises PistageError `not_found` if there is none, and `conflict` if there are several.
    """
    return EnvironmentKey(project, name, select_scope(name, _scopes(db, project, name), repository))


def assign(tx: Transaction, task_id: tuple[str, int], *, may_adopt: bool = False) -> None:
    """Point a deployment that has not started at the environment which its repository uses for the name in `deploys`.

    The first of these is used:

    1. The existing environment that `_preferred_scope` finds.
    2. An orphan with that name, so that its history and rule still apply after a repository was renamed.
    3. A new environment.

    Set `may_adopt` when the deployment's task has become ready. The repository then also becomes the owner of an
    unclaimed orphan. If the orphan has a rule or has had a protected deployment, its scope stays unchanged.
    """
    if not is_scoped(tx.db):
        return
    project, name, current_scope, repository = tx.db.execute(_TARGET, task_id).fetchone()
    scopes = _scopes(tx.db, project, name)
    scope = _preferred_scope(repository, current_scope, scopes)
    is_new_environment = scope not in scopes
    if is_new_environment and (orphan := tx.db.execute(ORPHAN, (project, name)).fetchone()):
        orphan_scope, rule_json, home_id = orphan
        if may_adopt and _is_unclaimed(rule_json, home_id):
            _move(tx, EnvironmentKey(project, name, orphan_scope), scope, is_new_owner=True)
        else:
            scope = orphan_scope
    tx.db.execute("UPDATE deployment SET scope = ? WHERE run_id = ? AND position = ?", (scope, *task_id))


def reassign_all(tx: Transaction, project: str, name: str) -> None:
    """Call `assign` for all deployments to a name that have not started, after an admin changed its environments."""
    for task_id in tx.db.execute(_UNSTARTED, (project, name)).fetchall():
        assign(tx, task_id)


def prepare_for_rule(
    tx: Transaction, project: str, name: str, repositories: Sequence[str], *, is_shared: bool | None
) -> EnvironmentKey:
    """Return the environment that an admin configures for `repositories`, and change its scope if necessary.

    The environment may not exist yet. `is_shared` is None if the admin has not chosen, and an existing shared
    environment then stays shared. A rule for several repositories always makes the environment shared.
    """
    scopes = _scopes(tx.db, project, name)
    if not is_scoped(tx.db):
        return EnvironmentKey(project, name)
    if is_shared or len(repositories) > 1:
        shared = EnvironmentKey(project, name, SHARED)
        _take_over(tx, shared, source=_scope_to_share(name, scopes, repositories))
        return shared
    if not repositories:
        return find(tx.db, project, name) if scopes else EnvironmentKey(project, name, SUBMITTED)
    [repository] = repositories
    stays_shared = SHARED in scopes and is_shared is None
    if repository in scopes or stays_shared:
        return find(tx.db, project, name, repository)
    # The repository has no environment of its own yet. It takes over the shared one, or else an orphan.
    own = EnvironmentKey(project, name, repository)
    orphan = tx.db.execute(ORPHAN, (project, name)).fetchone()
    if SHARED in scopes:
        _take_over(tx, own, source=SHARED)
    elif orphan:
        orphan_scope, _rule, _home = orphan
        _take_over(tx, own, source=orphan_scope)
    return own


def _is_unclaimed(rule_json: str, home_id: str | None) -> bool:
    """Return whether an orphan has neither had a protected deployment nor has a rule."""
    return home_id is None and not codec.from_json(EnvironmentRule, rule_json).repositories


def _preferred_scope(repository: str | None, current_scope: str, scopes: Sequence[str]) -> str:
    """Choose the scope for a deployment from `repository`, among the `scopes` in which its environment exists.

    A repository uses its own environment, or else the shared one. A run without a repository uses any environment with
    that name, whose rule then decides whether the run may deploy. If none fits, return the scope for a new environment.
    """
    wanted = (repository, SHARED) if repository else (SHARED, current_scope, *scopes)  # in order of preference
    existing = [one for one in wanted if one in scopes]
    return existing[0] if existing else (repository or SUBMITTED)


def _scope_to_share(name: str, scopes: Sequence[str], repositories: Sequence[str]) -> str:
    """Return the current scope of the environment that is to become shared, or raise PistageError `conflict`."""
    if SHARED not in scopes and len(scopes) > 1:
        message = f"{stable_repr(name)} cannot be shared, because {scopes[0]} and {scopes[1]} each have their own"
        hint = f"keep one, and remove the others: pistage environment rm {shlex.quote(name)} --repo REPOSITORY"
        raise PistageError(Code.CONFLICT, message, hint=hint)
    source = scopes[0] if scopes else SHARED
    if repositories and source not in {SHARED, SUBMITTED, *repositories}:
        hint = f"add it with --repo, choose another name, or remove it: pistage environment rm {shlex.quote(name)}"
        raise PistageError(
            Code.CONFLICT, f"{stable_repr(name)} belongs to {source}, which the rule leaves out", hint=hint
        )
    return source


def _take_over(tx: Transaction, key: EnvironmentKey, *, source: str) -> None:
    """Move the environment with the same name from the scope `source` to the scope of `key`, unless they are equal."""
    if source != key.scope:
        is_new_owner = SHARED not in {source, key.scope}  # starting or ending to share it is no change of owner
        _move(tx, key._replace(scope=source), key.scope, is_new_owner=is_new_owner)


def _scopes(db: sqlite3.Connection, project: str, name: str) -> list[str]:
    return [scope for (scope,) in db.execute(SCOPES, (project, name)).fetchall()]


def _move(tx: Transaction, key: EnvironmentKey, scope: str, *, is_new_owner: bool) -> None:
    """Move an environment and its history to another scope. A new owner does not inherit its secrets."""
    # ?1 to ?3 are `key`, ?4 is the new scope, ?5 is the current log index, and ?6 is `is_new_owner`. For a new owner,
    # `created_index` changes. That gives the environment a new `IDENTITY`, to which the old secrets are not bound.
    move = f"UPDATE environment SET scope = ?4, fence = ?5, created_index = IIF(?6, ?5, created_index) WHERE {NAMED}"
    tx.db.execute(move, (*key, scope, tx.index, is_new_owner))
    tx.db.execute(f"UPDATE deployment SET scope = ?4 WHERE {HERE}", (*key, scope))
