"""Enforces "create only" for commands such as `PutQueue`, which would otherwise replace a resource of the same name.

A command is create-only if it has a `create_key`. That key identifies the client's request, so that a retry of the
request is not refused because of the resource that the first try created.
"""

from __future__ import annotations

from typing import Final

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.machine.outcome import Transaction
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError

#: For each kind of resource, the query that finds one by its key. The last part of the key is the name.
_FIND: Final = {
    "action": "SELECT 1 FROM action WHERE project = ? AND name = ?",
    "channel": "SELECT 1 FROM receiver WHERE project = ? AND name = ?",
    "Git provider": "SELECT 1 FROM forge WHERE project = ? AND name = ?",
    "member": "SELECT 1 FROM member WHERE project = ? AND user = ? AND NOT is_by_group",
    "project": "SELECT 1 FROM project WHERE name = ?",
    "queue": "SELECT 1 FROM queue WHERE name = ?",
    "repository": "SELECT 1 FROM repository WHERE project = ? AND name = ?",
    "retention policy": "SELECT 1 FROM retention WHERE project = ? AND name = ?",
    "schedule": "SELECT 1 FROM schedule WHERE project = ? AND name = ?",
    "webhook": "SELECT 1 FROM webhook WHERE project = ? AND name = ?",
}
#: The table `request` also holds the idempotency keys of submitted runs. Only those need `sha256` and `runs`.
_RECORD_REQUEST: Final = "INSERT OR IGNORE INTO request (key, sha256, at, runs) VALUES (?, '', ?, '[]')"
_FORGET_REQUESTS: Final = """
DELETE FROM request WHERE key IN (SELECT key FROM request WHERE at < ? ORDER BY at, key LIMIT 10)
"""


def refuse_if_taken(tx: Transaction, command: c.Command) -> None:
    """Raise PistageError `conflict` if a create-only command would replace something.

    Resources whose identity is more than a name, such as environments, are checked where they are resolved.
    """
    create_key = getattr(command, "create_key", "")
    created = _created_by(command) if create_key else []
    if not created or not begin_creation(tx, create_key):
        return
    for noun, *key in created:
        if tx.db.execute(_FIND[noun], key).fetchone():
            raise already_exists(noun, name=key[-1])


def begin_creation(tx: Transaction, create_key: str) -> bool:
    """Record a create-only request. Return True if the caller must now refuse to replace an existing resource.

    Return False if there is no key. Also return False if the key is already recorded. The client is then retrying a
    request that has succeeded, because the response was lost.
    """
    if not create_key:
        return False
    tx.db.execute(_FORGET_REQUESTS, (tx.at - limits.IDEMPOTENCY_KEPT_MS,))
    return tx.db.execute(_RECORD_REQUEST, (request_key_of(create_key), tx.at)).rowcount == 1


def request_key_of(create_key: str) -> str:
    """Return the key under which the table `request` records a create-only request."""
    return f"create:{create_key}"


def already_exists(noun: str, name: str) -> PistageError:
    """Return the refusal of a create-only request, such as "the queue 'gpu' already exists"."""
    return PistageError(
        Code.CONFLICT,
        f"the {noun} {stable_repr(name)} already exists, and was not changed",
        hint="choose another name, or change or remove the existing one",
    )


def _created_by(command: c.Command) -> list[tuple[str, ...]]:
    """Return the kind and the key of each resource that the command creates."""
    created: list[tuple[str, ...]] = []
    match command:
        case c.PutAction():
            created.append(("action", command.project, command.name))
        case c.PutReceiver():
            created.append(("channel", command.project, command.name))
        case c.PutForge():
            created.append(("Git provider", command.project, command.name))
        case c.PutRepository():
            created.append(("repository", command.project, command.name))
        case c.PutMember():
            created.append(("member", command.project, command.user))
        case c.PutProject():
            created.append(("project", command.name))
        case c.PutQueue():
            created.append(("queue", command.queue.name))
        case c.PutRetention():
            created.append(("retention policy", command.project, command.name))
        case c.PutSchedules():
            created += [("schedule", command.project, one.name) for one in command.schedules]
        case c.PutWebhook():
            created.append(("webhook", command.project, command.name))
    return created
