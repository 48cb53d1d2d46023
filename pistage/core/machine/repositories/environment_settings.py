"""Creates, configures, freezes and deletes deployment environments.

An environment's rule says which repositories and refs may deploy to it. A rule without repositories counts as no rule.
Its scope is the name of the repository that owns it, or `SHARED` if the whole project shares it. The scope is
`SUBMITTED` if no repository has used it yet, but at most pipeline files that were submitted directly.

A pause holds an environment's deployments back. It has one of four causes:

- An admin has frozen the environment.
- A rollback has happened, which the next automatic deployment must not undo.
- A deployment's attempt was lost, and may still be changing the environment.
- The cluster was restored from a backup, which may not know what is deployed. The column `is_known` is then 0.

A deployment is first 'planned', then in one of the states `WAITING`, and then 'running'. Its "tests" are later tasks of
its run that check what it has deployed. They keep the environment locked while `IS_BEING_TESTED` is true.

In the queries, ?1 to ?3 are the project, name and scope of an `EnvironmentKey`. The condition `NAMED` selects the
`environment` row of that key, and `HERE` selects its `deployment` rows. An environment's `fence` is the Raft log index
of the last change to its rule or history.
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
#: Each of the three columns is empty unless its kind of pause applies, so the expression tests their concatenation.
IS_PAUSED: Final = "freeze_reason || rollback_run || lost_run != ''"
# A new environment has the fence 0 and an empty rule. The parameters are its key, `is_known` and `created_index`.
_CREATE: Final = """
INSERT INTO environment (project, name, scope, fence, is_known, rule, created_index) VALUES (?, ?, ?, 0, ?, '{}', ?)
"""
# Selects the protected environments of the project ?1 that a task could deploy to. ?2 is not used. ?3 is the task's
# scope, meaning that of the environment which the task would create.
# - The task can reach an environment of its own scope, and a shared environment. It can also reach an environment if
#   the task's scope or the environment's scope is `SUBMITTED`.
# - An environment is protected if its rule lists repositories, or if it is paused.
_PROTECTED: Final = f"""
SELECT name FROM environment WHERE project = ?1 AND (scope IN (?3, '{SHARED}') OR '{SUBMITTED}' IN (scope, ?3))
AND (json_array_length(rule, '$.repositories') OR {IS_PAUSED}) ORDER BY name
"""
_REPOSITORY: Final = "SELECT id FROM repository WHERE project = ? AND name = ?"
# Selects the title, such as "deploy#12", of the first run whose deployment waits, runs or is being tested.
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
    # If the rule is empty, `command.repository` says which repository's environment is meant. It may be "".
    owners = sorted({*rule.repositories, command.repository} - {""})
    # This finds the environment to configure. It may change its scope: a rule for several repositories makes it shared.
    key = environment_scopes.prepare_for_rule(tx, command.project, command.name, owners, is_shared=command.is_shared)
    if refusal := create(tx, key):
        raise PistageError(Code.CONFLICT, refusal)
    stored, created_index = tx.db.execute(f"SELECT rule, created_index FROM environment WHERE {NAMED}", key).fetchone()
    old = codec.from_json(EnvironmentRule, stored)  # masters of different releases have stored different defaults
    must_not_replace = begin_creation(tx, command.create_key)  # true for a create-only request, unless it is a retry
    had_rule = bool(old.repositories)
    if must_not_replace and had_rule:
        raise already_exists("rule of the environment", command.name)
    # With `owns_subject`, the identity tokens of the environment's deployments name it in their subject.
    owns_subject = bool(ids) and not _keeps_legacy_subject(created_index, old, rule)
    rule_json = codec.to_json(EnvironmentRule, replace(rule, repository_ids=tuple(ids), owns_subject=owns_subject))
    tx.db.execute(f"UPDATE environment SET rule = ?4, fence = ?5 WHERE {NAMED}", (*key, rule_json, tx.index))
    # Deployments that have not started may now belong to an environment with the same name in another scope.
    environment_scopes.reassign_all(tx, key.project, key.name)
    _decide_again(tx, key)
    if _has_older_master(tx):
        return {}
    return {"replaced": codec.to_json(EnvironmentRule, old)}


def _has_older_master(tx: Transaction) -> bool:
    """Return whether some master runs a release from before pauses were introduced.

    Such a master neither returns the replaced rule nor rejects misspellings. All masters must then act like it.
    """
    return not environment_scopes.has_pauses(tx.db)


def _keeps_legacy_subject(created_index: int, old: EnvironmentRule, new: EnvironmentRule) -> bool:
    """Return whether the identity tokens (OIDC) of an environment's deployments omit the environment in their subject.

    Older releases issued only such tokens, and cloud providers may still trust that subject. An environment that an
    older release created therefore keeps the subject until its rule gets approvers. It never returns to it afterwards.
    """
    is_from_older_release = created_index == 0
    needs_new_subject = bool(new.approved_by) or old.owns_subject
    return is_from_older_release and not needs_new_subject


def freeze(tx: Transaction, command: c.FreezeEnvironment) -> None:
    """Freeze or unfreeze an environment."""
    key = environment_scopes.find(tx.db, command.project, command.name, command.repository)
    frozen_by = command.owner if command.reason else ""  # an empty reason ends the freeze
    values = (*key, command.reason, frozen_by)
    tx.db.execute(f"UPDATE environment SET freeze_reason = ?4, frozen_by = ?5 WHERE {NAMED}", values)
    pauses.revoke(tx, key, PauseKind.FREEZE)  # a permission to pass an earlier freeze must not apply to a new one
    _decide_again(tx, key)


def _decide_again(tx: Transaction, key: EnvironmentKey) -> None:
    """Make the leader reconsider the deployments that wait for an environment. It looks at those with `is_stale`."""
    sql = f"UPDATE deployment SET is_stale = 1 WHERE project = ? AND environment = ? AND state IN {WAITING}"
    tx.db.execute(sql, (key.project, key.name))  # in all scopes, because `reassign_all` may have moved some
    tx.has_due_tasks = True


def misspelling(tx: Transaction, key: EnvironmentKey) -> Reason | None:
    """Return a refusal if a new environment differs from a protected one only in case or punctuation.

    For example, a deployment to "Prod_EU" would otherwise avoid the rule of "prod-eu".
    """
    is_new = tx.db.execute(f"SELECT 1 FROM environment WHERE {NAMED}", key).fetchone() is None
    if not is_new:
        return None
    if _has_older_master(tx):
        return None
    for (name,) in tx.db.execute(_PROTECTED, key).fetchall():
        if _letters(name) == _letters(key.name):
            return ReasonCode.ENVIRONMENT_MISSPELT.of(environment=key.name, similar=name)
    return None


def _letters(name: str) -> str:
    return re.sub(r"[\W_]", "", name).casefold()


def create(tx: Transaction, key: EnvironmentKey) -> str:
    """Create an environment if it does not exist. Return the reason if that is not possible, otherwise ""."""
    if tx.db.execute(f"SELECT 1 FROM environment WHERE {NAMED}", key).fetchone() is None:
        (count,) = tx.db.execute("SELECT COUNT(*) FROM environment WHERE project = ?", (key.project,)).fetchone()
        if count >= limits.ENVIRONMENTS_MAX:
            return f"the project has {count:,} environments, which is the limit: remove some by pistage environment rm"
        # After a restore, the environment starts out paused. It may have had deployments that the backup does not know.
        is_known = meta.get(tx.db, meta.WAS_RESTORED) is None
        # `is_scoped` means that all masters support scopes. Until then the index is 0; see `_keeps_legacy_subject`.
        created_index = tx.index if environment_scopes.is_scoped(tx.db) else 0
        tx.db.execute(_CREATE, (*key, is_known, created_index))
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
    # The state 'skipped' hides a deployment from the history. It also loses its sequence number there (`begun`), its
    # exemption from retention (`is_kept`), and its tests. A 'planned' deployment is still to come, and is left alone.
    forget = "UPDATE deployment SET state = 'skipped', begun = NULL, is_kept = 0, tests = NULL"
    tx.db.execute(f"{forget} WHERE {HERE} AND state != 'planned'", key)
