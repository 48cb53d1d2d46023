"""Stores encrypted secrets and their data keys. A data key is deleted once no secret uses it.

"Sealed" means encrypted. A "given" secret is a value that was supplied with a run or written in a pipeline file. A
secret can have several values with different rules, such as one per environment. Each value is a row of `secret`, whose
`name` is the secret's name with an optional number, such as `TOKEN` or `TOKEN#2`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, assert_never

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.machine import meta, suspensions
from pistage.core.machine.create_only import begin_creation
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.secret_values import IS_VALUE_OF, can_coexist
from pistage.core.machine.shared_limits import SharedLimit
from pistage.core.plans.secrets import SECRET_GIVEN, DataKey, SealedSecret, SecretRule, name_of_value
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError

_PUT: Final = """
INSERT OR REPLACE INTO secret (project, name, version, data_key, owner, at, rule, sealed)
VALUES (?, ?, ?, ?, ?, ?, ?, ?)
"""
# Selects all values of the secret named ?2 in the project ?1.
_VALUES: Final = f"SELECT name, rule FROM secret WHERE project = ?1 AND {IS_VALUE_OF.format('?2')} ORDER BY name"
_VALUE_INDEX: Final = "SELECT value_index FROM secret WHERE project = ? AND name = ?"
_SET_VALUE_INDEX: Final = "UPDATE secret SET value_index = ? WHERE project = ? AND name = ?"
#: Values passed to runs (SECRET_GIVEN) are not counted, because their number depends on the number of runs.
_LIMIT: Final = SharedLimit(rows=f"secret WHERE name NOT GLOB '{SECRET_GIVEN}*'", things="secrets", verb="secret")
_FORGET_GIVEN: Final = f"""
DELETE FROM secret WHERE project = ? AND name = ? AND at <= ? AND name GLOB '{SECRET_GIVEN}*'
"""
_SEAL_ANEW: Final = """
UPDATE secret SET data_key = ?, sealed = ? WHERE project = ? AND name = ? AND version = ?
"""
_FORGET_KEYS: Final = """
DELETE FROM data_key WHERE NOT EXISTS (SELECT 1 FROM secret WHERE secret.data_key = data_key.id)
"""


def carry_out(
    tx: Transaction, command: c.PutSecret | c.DeleteSecret | c.SealAnew | c.KeepGiven | c.ForgetGiven
) -> dict[str, object]:
    """Apply a command that stores, re-encrypts or deletes secrets."""
    match command:
        case c.PutSecret():
            _put_secret(tx, command)
        case c.DeleteSecret():
            if not delete(tx, command.project, command.name):
                raise PistageError(
                    Code.NOT_FOUND, f"no secret {stable_repr(command.name)}", hint="see pistage secret ls"
                )
        case c.SealAnew():
            _add_key(tx, command.new_key)
            for one in command.secrets:
                _refuse_unknown_key(tx, one)
                tx.db.execute(_SEAL_ANEW, (one.data_key, one.sealed, one.project, one.name, one.version))
            tx.db.execute(_FORGET_KEYS)
        case c.KeepGiven():
            _add_key(tx, command.new_key)
            for one in command.secrets:
                _keep_given(tx, one, command.owner)
            tx.db.execute(_FORGET_KEYS)
        case c.ForgetGiven():
            tx.db.executemany(_FORGET_GIVEN, [(project, name, command.since) for project, name in command.names])
            tx.db.execute(_FORGET_KEYS)
        case _:
            assert_never(command)
    return {}


def put(tx: Transaction, secret: SealedSecret, rule: SecretRule, owner: str, new_key: DataKey | None) -> None:
    """Store a secret. Raise PistageError `conflict` if the secret has changed since the value was encrypted."""
    _add_key(tx, new_key)
    _refuse_unknown_key(tx, secret)
    known = tx.db.execute(
        "SELECT version FROM secret WHERE project = ? AND name = ?", (secret.project, secret.name)
    ).fetchone()
    stored_version = 0 if known is None else known[0]
    # After a backup is restored, versions continue above `counted_from`, since lower ones may have been used already.
    next_version = max(stored_version, meta.counted_from(tx.db)) + 1
    if secret.version != next_version:
        raise PistageError(
            Code.CONFLICT, f"the secret {stable_repr(secret.name)} was changed just now", hint="try again"
        )
    if known is None:
        _LIMIT.refuse_unless_room(tx, secret.project, most=limits.SECRETS_MAX)
    tx.db.execute(_PUT, _row_of(secret, rule, owner, tx.at))
    tx.db.execute(_FORGET_KEYS)


def _put_secret(tx: Transaction, command: c.PutSecret) -> None:
    if command.create_key:  # the request may only create a value, not replace one
        is_first_try = begin_creation(tx, command.create_key)
        if not is_first_try:  # the client is repeating a request that has succeeded
            return
        _refuse_unless_new(tx, command.secret, command.rule)
    key = (command.secret.project, command.secret.name)
    suspended_in_old_rule = suspensions.branches_of(tx, *key)
    _set(tx, command)
    # A branch that was deleted and created again is "suspended": it loses the secrets that are restricted to it. With
    # `is_renewal`, an admin confirms that the branch can be trusted again.
    if command.is_renewal:
        suspensions.renew(tx, *key)
        suspended_in_new_rule = suspensions.branches_of(tx, *key)
        # Adding a branch to the rule, or removing it from the rule, does not count as a confirmation.
        for repository_id, branch in sorted(suspended_in_old_rule & suspended_in_new_rule):
            suspensions.renew_branch(tx, repository_id, branch)


def _refuse_unless_new(tx: Transaction, secret: SealedSecret, rule: SecretRule) -> None:
    """Raise PistageError `conflict` if this value exists, or if a task could get both it and another value."""
    name = name_of_value(secret.name)
    for key, stored in tx.db.execute(_VALUES, (secret.project, name)).fetchall():
        other = codec.from_json_or_none(SecretRule, stored) or SecretRule()
        if key == secret.name or not can_coexist(rule, other):
            raise PistageError(Code.CONFLICT, f"the secret {stable_repr(name)} was changed just now", hint="try again")


def _set(tx: Transaction, command: c.PutSecret) -> None:
    """Store a secret that steps can reference, and record the Raft log index at which the value was set.

    An approval covers only the values that a task's secrets had when the approval was requested. The recorded index
    makes later changes detectable.
    """
    key = (command.secret.project, command.secret.name)
    value_index = tx.index
    if command.keeps_value and (row := tx.db.execute(_VALUE_INDEX, key).fetchone()):
        (value_index,) = row  # the value is unchanged, so it keeps its index
    put(tx, command.secret, command.rule, command.owner, command.new_key)
    if command_version(tx.db) >= versions.GUARDED_CODE_SINCE:  # every master must store the same rows
        tx.db.execute(_SET_VALUE_INDEX, (value_index, *key))


def _keep_given(tx: Transaction, secret: SealedSecret, owner: str) -> None:
    _refuse_unknown_key(tx, secret)
    tx.db.execute(_PUT, _row_of(secret, SecretRule(allows_untrusted=True), owner, tx.at))


def _row_of(secret: SealedSecret, rule: SecretRule, owner: str, at: int) -> tuple[object, ...]:
    """Return the parameters of `_PUT`."""
    rule_json = codec.to_json(SecretRule, rule)
    return (secret.project, secret.name, secret.version, secret.data_key, owner, at, rule_json, secret.sealed)


def delete(tx: Transaction, project: str, name: str) -> bool:
    """Delete a secret; returns whether there was one."""
    removed = tx.db.execute("DELETE FROM secret WHERE project = ? AND name = ?", (project, name)).rowcount
    tx.db.execute("DELETE FROM suspension WHERE project = ? AND secret = ?", (project, name))
    tx.db.execute(_FORGET_KEYS)
    return removed > 0


def delete_all(tx: Transaction, project: str) -> None:
    """Delete all secrets of a project."""
    tx.db.execute("DELETE FROM secret WHERE project = ?", (project,))
    tx.db.execute(_FORGET_KEYS)


@contextmanager
def securely_deleting(tx: Transaction) -> Iterator[None]:
    """Make SQLite overwrite the data that the `with` block replaces or deletes.

    Otherwise that data remains in the database file and in its copies.
    """
    (before,) = tx.db.execute("PRAGMA secure_delete").fetchone()
    tx.db.execute("PRAGMA secure_delete = ON")
    try:
        yield
    finally:
        tx.db.execute(f"PRAGMA secure_delete = {before}")


def _add_key(tx: Transaction, key: DataKey | None) -> None:
    if key is not None:
        tx.db.execute(
            "INSERT INTO data_key (id, wrapped_by, at, wrapped) VALUES (?, ?, ?, ?)",
            (key.id, key.wrapped_by, tx.at, key.wrapped),
        )


def _refuse_unknown_key(tx: Transaction, secret: SealedSecret) -> None:
    if tx.db.execute("SELECT 1 FROM data_key WHERE id = ?", (secret.data_key,)).fetchone() is None:
        raise PistageError(Code.CONFLICT, "the key of the secrets was replaced just now", hint="try again")
