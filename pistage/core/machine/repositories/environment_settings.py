"""Creates, configures, freezes and deletes deployment environments, such as "production".

An environment is identified by an `EnvironmentKey`: its project, name and scope. The scope is the name of the
repository that owns it, or `SHARED` if the whole project shares it. It is `SUBMITTED` if no repository has used the
environment yet, but at most pipeline files that were submitted directly.

An environment's rule says which repositories and refs may deploy to it. A rule without repositories counts as no rule.

In the queries, ?1 to ?3 are the three parts of the key. The condition `NAMED` selects the key's `environment` row, and
`HERE` selects its `deployment` rows.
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
from pistage.core.values.stable_unicode import mask_unassigned, stable_casefold, stable_repr
from pistage.errors import Code, PistageError
from pistage.value import replace

#: SQL expression: whether the run of a `deployment` was removed.
HAS_NO_RUN: Final = "NOT EXISTS (SELECT 1 FROM run WHERE run.id = deployment.run_id)"
#: SQL expression: whether an `environment` holds its deployments back: after an admin's freeze, after a rollback that
#: they must not undo, or after a lost deployment that may still be changing it.
#: Each of the three columns is empty unless its kind of pause applies, so the expression tests their concatenation.
IS_PAUSED: Final = "freeze_reason || rollback_run || lost_run != ''"
# `fence` is the Raft log index of the last change to the environment's rule or history.
_CREATE: Final = """
INSERT INTO environment (project, name, scope, fence, is_known, rule, created_index) VALUES (?, ?, ?, 0, ?, '{}', ?)
"""
# Selects the protected environments of the project ?1 that a task could deploy to. ?2 is not used. ?3 is the task's
# scope, meaning that of the environment which the task would create.
# - The task can reach an environment of its own scope, and a shared environment. It can also reach an environment if
#   the task's scope or the environment's scope is `SUBMITTED`.
# - An environment is protected if its rule lists repositories, or if it is paused.
_SELECT_PROTECTED: Final = f"""
SELECT name FROM environment WHERE project = ?1 AND (scope IN (?3, '{SHARED}') OR '{SUBMITTED}' IN (scope, ?3))
AND (json_array_length(rule, '$.repositories') OR {IS_PAUSED}) ORDER BY name
"""
# Selects the title, such as "deploy#12", of the first run whose deployment waits, runs or is being tested. Its tests
# are later tasks of that run, which check what it has deployed.
_SELECT_RUN_USING: Final = f"""
SELECT pipeline || '#' || number FROM deployment
WHERE {HERE} AND (state IN {WAITING} OR state = 'running' OR {IS_BEING_TESTED}) ORDER BY id LIMIT 1
"""
# The state 'skipped' hides a deployment from the history. It also loses its sequence number there (`begun`), its
# exemption from retention (`is_kept`), and its tests. A 'planned' deployment is still to come, and is left alone.
_HIDE_DEPLOYMENTS: Final = f"""
UPDATE deployment SET state = 'skipped', begun = NULL, is_kept = 0, tests = NULL WHERE {HERE} AND state != 'planned'
"""


def create(tx: Transaction, key: EnvironmentKey) -> str:
    """Create an environment if it does not exist. Return the reason if that is not possible, otherwise ""."""
    if _exists(tx, key):
        return ""
    (count,) = tx.db.execute("SELECT COUNT(*) FROM environment WHERE project = ?", (key.project,)).fetchone()
    if count >= limits.ENVIRONMENTS_MAX:
        return f"the project has {count:,} environments, which is the limit: remove some by pistage environment rm"
    # A restored cluster cannot know what was deployed since its backup, so it holds the first deployment back.
    is_known = meta.get(tx.db, meta.WAS_RESTORED) is None
    # `is_scoped` means that all masters support scopes. Until then the index is 0; see `_keeps_legacy_subject`.
    created_index = tx.index if environment_scopes.is_scoped(tx.db) else 0
    tx.db.execute(_CREATE, (*key, is_known, created_index))
    return ""


def put(tx: Transaction, command: c.PutEnvironment) -> dict[str, object]:
    """Replace the rule of an environment, creating the environment if necessary. The result has the `replaced` rule."""
    repository_ids = tuple(_repository_id(tx, command.project, name) for name in command.rule.repositories)
    key = _find_or_create(tx, command)
    old_rule = _replace_rule(tx, key, command, repository_ids)
    # Deployments that have not started may now belong to an environment with the same name in another scope.
    environment_scopes.reassign_all(tx, key.project, key.name)
    _recheck_waiting_deployments(tx, key)
    if _has_older_master(tx):
        return {}
    return {"replaced": codec.to_json(EnvironmentRule, old_rule)}  # no caller reads it, but it enters the state digest


def freeze(tx: Transaction, command: c.FreezeEnvironment) -> None:
    """Freeze or unfreeze an environment."""
    key = environment_scopes.find(tx.db, command.project, command.name, command.repository)
    frozen_by = command.owner if command.reason else ""  # an empty reason ends the freeze
    values = (*key, command.reason, frozen_by)
    tx.db.execute(f"UPDATE environment SET freeze_reason = ?4, frozen_by = ?5 WHERE {NAMED}", values)
    pauses.revoke(tx, key, PauseKind.FREEZE)  # a permission to pass an earlier freeze must not apply to a new one
    _recheck_waiting_deployments(tx, key)


def delete(tx: Transaction, command: c.DeleteEnvironment) -> None:
    """Delete an environment and its deployment history.

    If a deployment's run still exists, the deployment's record is only hidden from the history. A retry of that run
    needs the record to determine whether it would replace a newer deployment.
    """
    key = environment_scopes.find(tx.db, command.project, command.name, command.repository)
    if (row := tx.db.execute(_SELECT_RUN_USING, key).fetchone()) is not None:
        message = f"{row[0]} is deploying to {stable_repr(command.name)}, or waits for that"
        raise PistageError(Code.CONFLICT, message, hint="wait for that run, or cancel it")
    tx.db.execute(f"DELETE FROM environment WHERE {NAMED}", key)
    tx.db.execute(f"DELETE FROM deployment WHERE {HERE} AND {HAS_NO_RUN}", key)
    tx.db.execute(_HIDE_DEPLOYMENTS, key)


def misspelling(tx: Transaction, key: EnvironmentKey) -> Reason | None:
    """Return a refusal if a new environment differs from a protected one only in case or punctuation.

    For example, a deployment to "Prod_EU" would otherwise avoid the rule of "prod-eu".
    """
    if _exists(tx, key) or _has_older_master(tx):
        return None
    for (name,) in tx.db.execute(_SELECT_PROTECTED, key).fetchall():
        if _without_case_and_punctuation(name) == _without_case_and_punctuation(key.name):
            return ReasonCode.ENVIRONMENT_MISSPELT.of(environment=key.name, similar=name)
    return None


def _exists(tx: Transaction, key: EnvironmentKey) -> bool:
    return tx.db.execute(f"SELECT 1 FROM environment WHERE {NAMED}", key).fetchone() is not None


def _repository_id(tx: Transaction, project: str, name: str) -> str:
    row = tx.db.execute("SELECT id FROM repository WHERE project = ? AND name = ?", (project, name)).fetchone()
    if row is None:
        raise PistageError(Code.NOT_FOUND, f"no repository {stable_repr(name)}", hint="pistage repo ls lists them")
    repository_id: str = row[0]
    return repository_id


def _find_or_create(tx: Transaction, command: c.PutEnvironment) -> EnvironmentKey:
    """Return the environment that `command` configures. A rule for several repositories changes its scope to shared."""
    # If the rule is empty, `command.repository` says which repository's environment is meant. It may be "".
    owners = sorted({*command.rule.repositories, command.repository} - {""})
    key = environment_scopes.prepare_for_rule(tx, command.project, command.name, owners, is_shared=command.is_shared)
    if refusal := create(tx, key):
        raise PistageError(Code.CONFLICT, refusal)
    return key


def _replace_rule(
    tx: Transaction, key: EnvironmentKey, command: c.PutEnvironment, repository_ids: tuple[str, ...]
) -> EnvironmentRule:
    """Store the rule of `command`, and return the previous rule. A create-only request may not replace one."""
    stored, created_index = tx.db.execute(f"SELECT rule, created_index FROM environment WHERE {NAMED}", key).fetchone()
    # Decode it, because masters of different releases have stored different defaults.
    old_rule: EnvironmentRule = codec.from_json(EnvironmentRule, stored)
    must_not_replace = begin_creation(tx, command.create_key)  # false for the retry of a create-only request
    if must_not_replace and old_rule.repositories:
        raise already_exists("rule of the environment", command.name)
    # With `owns_subject`, the identity tokens of the environment's deployments name it in their subject.
    owns_subject = bool(repository_ids) and not _keeps_legacy_subject(created_index, old_rule, command.rule)
    rule = replace(command.rule, repository_ids=repository_ids, owns_subject=owns_subject)
    values = (*key, codec.to_json(EnvironmentRule, rule), tx.index)
    tx.db.execute(f"UPDATE environment SET rule = ?4, fence = ?5 WHERE {NAMED}", values)
    return old_rule


def _keeps_legacy_subject(created_index: int, old: EnvironmentRule, new: EnvironmentRule) -> bool:
    """Return whether the identity tokens (OIDC) of an environment's deployments omit the environment in their subject.

    Older releases issued only such tokens, and cloud providers may still trust that subject. An environment that an
    older release created therefore keeps the subject until its rule gets approvers. It never returns to it afterwards.
    """
    is_from_older_release = created_index == 0
    needs_new_subject = bool(new.approved_by) or old.owns_subject
    return is_from_older_release and not needs_new_subject


def _recheck_waiting_deployments(tx: Transaction, key: EnvironmentKey) -> None:
    """Make the leader reconsider the deployments that wait for an environment. It looks at those with `is_stale`."""
    sql = f"UPDATE deployment SET is_stale = 1 WHERE project = ? AND environment = ? AND state IN {WAITING}"
    tx.db.execute(sql, (key.project, key.name))  # in all scopes, because `reassign_all` may have moved some
    tx.has_due_tasks = True


def _has_older_master(tx: Transaction) -> bool:
    """Return whether some master runs a release from before pauses were introduced.

    Such a master neither returns the replaced rule nor rejects misspellings. All masters must then act like it.
    """
    return not environment_scopes.has_pauses(tx.db)


def _without_case_and_punctuation(name: str) -> str:
    return stable_casefold(re.sub(r"[\W_]", "", mask_unassigned(name)))
