"""Creates, configures, freezes and deletes deployment environments.

In the queries, ?1 to ?3 are the project, name and scope of an `EnvironmentKey`.
"""

from __future__ import annotations

import re
from typing import Final

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.machine import environment_scopes, meta
from pistage.core.machine.create_only import already_exists, begin_creation
from pistage.core.machine.deployment_tests import IS_BEING_TESTED
from pistage.core.machine.deployments import WAITING, pauses
from pistage.core.machine.environment_scopes import HERE, NAMED, EnvironmentKey
from pistage.core.machine.outcome import Transaction
from pistage.core.reasons import Reason, ReasonCode
from pistage.core.repositories.environments import SHARED, SUBMITTED, EnvironmentRule, PauseKind
from pistage.errors import Code, PistageError
from pistage.value import replace

#: SQL expression: whether the run of a `deployment` was removed.
HAS_NO_RUN: Final = "NOT EXISTS (SELECT 1 FROM run WHERE run.id = deployment.run_id)"
#: SQL expression: whether a freeze, a rollback or a lost deployment has paused an `environment`.
IS_PAUSED: Final = "freeze_reason || rollback_run || lost_run != ''"
_CREATE: Final = """
INSERT INTO environment (project, name, scope, fence, is_known, rule, created_index) VALUES (?, ?, ?, 0, ?, '{}', ?)
"""
# Selects the project's environments that have a rule or are paused, and that a task in the scope ?3 may have meant:
# those of that scope and the shared ones. The scope `SUBMITTED`, on either side, matches every other.
_PROTECTED: Final = f"""
SELECT name FROM environment WHERE project = ?1 AND (scope IN (?3, '{SHARED}') OR '{SUBMITTED}' IN (scope, ?3))
AND (json_array_length(rule, '$.repositories') OR {IS_PAUSED}) ORDER BY name
"""
_REPOSITORY: Final = "SELECT id FROM repository WHERE project = ? AND name = ?"
_IN_USE: Final = f"""
SELECT pipeline || '#' || number FROM deployment
WHERE {HERE} AND (state IN {WAITING} OR state = 'running' OR {IS_BEING_TESTED}) ORDER BY id LIMIT 1
"""


def put(tx: Transaction, command: c.PutEnvironment) -> dict[str, object]:
    """Replace the rule of an environment, creating the environment if necessary. The result has the `replaced` rule."""
    rule = command.rule
    ids = []
    for name in rule.repositories:
        if (row := tx.db.execute(_REPOSITORY, (command.project, name)).fetchone()) is None:
            raise PistageError(Code.NOT_FOUND, f"no repository {name!r}", hint="pistage repo ls lists them")
        ids.append(row[0])
    owners = sorted({*rule.repositories, command.repository} - {""})
    key = environment_scopes.prepare_for_rule(tx, command.project, command.name, owners, is_shared=command.is_shared)
    if refusal := create(tx, key):
        raise PistageError(Code.CONFLICT, refusal)
    stored, created_index = tx.db.execute(f"SELECT rule, created_index FROM environment WHERE {NAMED}", key).fetchone()
    old = codec.from_json(EnvironmentRule, stored)  # masters of different releases have stored different defaults
    if begin_creation(tx, command.create_key) and old.repositories:
        raise already_exists("rule of the environment", command.name)
    # Identity tokens did not always have a subject of their environment's own, and cloud providers may still trust the
    # old subject. An environment from that time, whose `created_index` is 0, therefore keeps the old subject until it
    # gets approvers.
    is_own = bool(created_index or rule.approved_by or old.owns_subject)
    text = codec.to_json(EnvironmentRule, replace(rule, repository_ids=tuple(ids), owns_subject=is_own and bool(ids)))
    tx.db.execute(f"UPDATE environment SET rule = ?4, fence = ?5 WHERE {NAMED}", (*key, text, tx.index))
    environment_scopes.reassign_all(tx, key.project, key.name)
    _decide_again(tx, key)
    return {"replaced": codec.to_json(EnvironmentRule, old)} if environment_scopes.has_pauses(tx.db) else {}


def freeze(tx: Transaction, command: c.FreezeEnvironment) -> None:
    """Freeze or unfreeze an environment."""
    key = environment_scopes.find(tx.db, command.project, command.name, command.repository)
    frozen_by = command.owner if command.reason else ""  # an empty reason ends the freeze
    values = (*key, command.reason, frozen_by)
    tx.db.execute(f"UPDATE environment SET freeze_reason = ?4, frozen_by = ?5 WHERE {NAMED}", values)
    pauses.revoke(tx, key, PauseKind.FREEZE)
    _decide_again(tx, key)


def _decide_again(tx: Transaction, key: EnvironmentKey) -> None:
    """Make the leader reconsider the deployments that wait for an environment."""
    sql = f"UPDATE deployment SET is_stale = 1 WHERE project = ? AND environment = ? AND state IN {WAITING}"
    tx.db.execute(sql, (key.project, key.name))  # in all scopes, because `reassign_all` may have moved some
    tx.has_due_tasks = True


def misspelling(tx: Transaction, key: EnvironmentKey) -> Reason | None:
    """Return a refusal if a new environment differs from a protected one only in case or punctuation."""
    is_new = tx.db.execute(f"SELECT 1 FROM environment WHERE {NAMED}", key).fetchone() is None
    names = tx.db.execute(_PROTECTED, key).fetchall() if is_new and environment_scopes.has_pauses(tx.db) else []
    similar = next((name for (name,) in names if _letters(name) == _letters(key.name)), None)
    return None if similar is None else ReasonCode.ENVIRONMENT_MISSPELT.of(environment=key.name, similar=similar)


def _letters(name: str) -> str:
    return re.sub(r"[\W_]", "", name).casefold()


def create(tx: Transaction, key: EnvironmentKey) -> str:
    """Create an environment if it does not exist. Return the reason if that is not possible, otherwise ""."""
    if tx.db.execute(f"SELECT 1 FROM environment WHERE {NAMED}", key).fetchone() is None:
        (count,) = tx.db.execute("SELECT COUNT(*) FROM environment WHERE project = ?", (key.project,)).fetchone()
        if count >= limits.ENVIRONMENTS_MAX:
            return f"the project has {count:,} environments, which is the limit: remove some by pistage environment rm"
        # After a restore, the environment may have had deployments that the backup does not know.
        is_known = meta.get(tx.db, meta.WAS_RESTORED) is None
        tx.db.execute(_CREATE, (*key, is_known, tx.index if environment_scopes.is_scoped(tx.db) else 0))
    return ""


def delete(tx: Transaction, command: c.DeleteEnvironment) -> None:
    """Delete an environment and its deployment history.

    If a deployment's run still exists, the deployment's record is only hidden from the history. A retry of that run
    needs the record to determine whether it would replace a newer deployment.
    """
    key = environment_scopes.find(tx.db, command.project, command.name, command.repository)
    if (row := tx.db.execute(_IN_USE, key).fetchone()) is not None:
        message = f"{row[0]} is deploying to {command.name!r}, or waits for that"
        raise PistageError(Code.CONFLICT, message, hint="wait for that run, or cancel it")
    tx.db.execute(f"DELETE FROM environment WHERE {NAMED}", key)
    tx.db.execute(f"DELETE FROM deployment WHERE {HERE} AND {HAS_NO_RUN}", key)
    forget = "UPDATE deployment SET state = 'skipped', begun = NULL, is_kept = 0, tests = NULL"
    tx.db.execute(f"{forget} WHERE {HERE} AND state != 'planned'", key)
