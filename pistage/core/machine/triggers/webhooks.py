"""Stores webhooks, creates runs for their deliveries, and detects repeated deliveries.

A delivery is one HTTP request to a webhook. The leader derives one or more keys that identify it, and it is a
repetition if any of them is still remembered.

A webhook runs the pipeline file whose text is its `source`, or else the registered action `action`. Its `fence` is the
log index of its last change, so that a delivery that was checked against older settings is rejected.

Whoever knows a webhook's signing secret can start runs. The webhook therefore works only while all these users keep
their role: its owner, and the users in its column `known_by`. For example, if Ada sets up a webhook and Bob then
updates it without a new secret, Bob is the owner and `known_by` lists Ada.

Masters record `known_by` from command version 5 (`OFFBOARDING_SINCE`). From version 6 (`ENVIRONMENT_RULES_SINCE`), it
also has the users who created the API token with which the owner made the request.
"""

from __future__ import annotations

from typing import Final, assert_never

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.machine import secrets
from pistage.core.machine.access import rows
from pistage.core.machine.access.owners import DependentKind
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.runs import untrusted
from pistage.core.machine.runs.submissions import Origin, draft_of, make_runs
from pistage.core.machine.shared_limits import SharedLimit
from pistage.core.machine.triggers import owners
from pistage.core.model import Starter, Trigger
from pistage.core.plans.secrets import SECRET_OF_WEBHOOK, SecretRule
from pistage.core.trigger_settings import Webhook
from pistage.errors import Code, PistageError

_FORGOTTEN_AT_ONCE = 16  # expired delivery keys to delete per delivery; more than a delivery adds
#: A delivery's timestamp may be early or late by the webhook's `window_ms`, so its keys are remembered for twice that
#: time. This margin is added for the time that it takes to commit the delivery.
_SLACK_MS: Final = 60_000

_INSERT = """
INSERT INTO webhook (id, project, name, owner, fence, created_at, at, spec, action, secret, source)
VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
"""
_CHANGE = """
UPDATE webhook
SET owner = ?, fence = ?, at = ?, spec = ?, action = ?, secret = COALESCE(?, secret), source = ? WHERE id = ?
"""
_WEBHOOK_BY_ID = "SELECT project, name, owner, fence, spec, source, known_by FROM webhook WHERE id = ?"
_FENCE_COLUMN: Final = 3  # the index of `fence` in that row
# Selects the run of an earlier delivery. The parameters are the webhook's id, the new delivery's keys as a JSON list,
# and the current time. A key is remembered up to the time `until`.
_EARLIER = """
SELECT run_id, number FROM webhook_delivery
WHERE webhook_id = ? AND key IN (SELECT value FROM json_each(?)) AND until >= ?
ORDER BY at, key LIMIT 1
"""
_REMEMBER = """
INSERT INTO webhook_delivery (webhook_id, key, at, until, run_id, number) VALUES (?, ?, ?, ?, ?, ?)
ON CONFLICT (webhook_id, key) DO UPDATE
SET at = excluded.at, until = excluded.until, run_id = excluded.run_id, number = excluded.number
"""
_FORGET = """
DELETE FROM webhook_delivery WHERE (webhook_id, key) IN (
  SELECT webhook_id, key FROM webhook_delivery WHERE until < ? ORDER BY until, webhook_id, key LIMIT ?)
"""
# The cluster's limit on the number of webhooks, which all projects share. `things` and `verb` are for error messages.
_LIMIT: Final = SharedLimit(rows="webhook", things="webhooks", verb="webhook")


def carry_out(tx: Transaction, command: c.WebhookCommand) -> dict[str, object]:
    """Create, update or delete a webhook, or process a delivery."""
    match command:
        case c.PutWebhook():
            return put(tx, command)
        case c.DeleteWebhook():
            return delete(tx, command)
        case c.DeliverWebhook():
            return deliver(tx, command)
        case _:
            assert_never(command)


def put(tx: Transaction, command: c.PutWebhook) -> dict[str, object]:
    """Create or update a webhook. Its record of past deliveries is retained."""
    spec = codec.to_json(Webhook, command.webhook)
    fence = tx.index
    existing_id = _id_of(tx, command.project, command.name)
    secret = _put_secret(tx, command, is_new=existing_id is None)
    if existing_id is not None:
        _note_who_knows(tx, command, existing_id, is_renewed=secret is not None)
        settings = (command.owner, fence, tx.at, spec, command.action, secret, command.source)
        with secrets.securely_deleting(tx):
            tx.db.execute(_CHANGE, (*settings, existing_id))
        return {"is_new": False}
    _LIMIT.refuse_unless_room(tx, command.project, most=limits.WEBHOOKS_MAX)
    created_at = tx.at
    identity = (command.id, command.project, command.name, command.owner, fence, created_at, tx.at)
    tx.db.execute(_INSERT, (*identity, spec, command.action, secret, command.source))
    if _tracks_token_creators(tx):
        _note_who_knows(tx, command, command.id, is_renewed=True)
    return {"is_new": True}


def _note_who_knows(tx: Transaction, command: c.PutWebhook, webhook_id: str, *, is_renewed: bool) -> None:
    """Record in the column `known_by` which users know a webhook's secret, besides its owner.

    `is_renewed` means that the command sets a new secret. `command.known_by` lists the users, apart from the new owner,
    who created the request's API token or have seen that new secret.
    """
    if command_version(tx.db) < versions.OFFBOARDING_SINCE:  # some master is too old to record this
        return
    owner, known_by = tx.db.execute("SELECT owner, known_by FROM webhook WHERE id = ?", (webhook_id,)).fetchone()
    creators = command.known_by if _tracks_token_creators(tx) else ()
    if is_renewed:  # knowing the old secret no longer matters, so start a new list
        known_by = rows.known_by_column(command.known_by)
    elif owner != command.owner or creators:  # the secret stays, so add to those who already know it
        holders = {*rows.credential_holders(owner, known_by), *creators}
        known_by = codec.canonical_json(sorted(holders - {command.owner}))
    tx.db.execute("UPDATE webhook SET known_by = ? WHERE id = ?", (known_by, webhook_id))


def _tracks_token_creators(tx: Transaction) -> bool:
    """Return whether all masters are recent enough to count the creators of an API token as co-owners."""
    return command_version(tx.db) >= versions.ENVIRONMENT_RULES_SINCE


def _put_secret(tx: Transaction, command: c.PutWebhook, *, is_new: bool) -> str | None:
    """Store a webhook's signing secret, and return what to write to the `secret` column of the webhook's row.

    - `command.sealed` is an encrypted secret. It is stored with the project's other secrets, and the result is "".
    - `command.secret` is an unencrypted secret, used while some master is too old for `sealed`. It is the result.
    - Without either, a new webhook gets `command.secret_if_new`. For an existing webhook the result is None, which
      leaves the column unchanged.
    """
    if command.sealed is not None:  # `new_key` is its encryption key, if that is not stored yet
        secrets.put(tx, command.sealed, SecretRule(), command.owner, command.new_key)
        return ""
    secret = command.secret_if_new if is_new and command.secret is None else command.secret
    # The leader leaves `secret_if_new` empty if it found that the webhook exists. If that value is needed after all,
    # the webhook has been removed since. It must not be recreated, because anyone could sign with an empty secret.
    if secret == "":
        raise PistageError(Code.CONFLICT, "the webhook was removed just now", hint="try again")
    if secret is not None:  # it replaces any encrypted secret that the webhook had
        secrets.delete(tx, command.project, SECRET_OF_WEBHOOK + command.name)
    return secret


def delete(tx: Transaction, command: c.DeleteWebhook) -> dict[str, object]:
    """Delete a webhook with its secret and its deliveries."""
    webhook_id = _id_of(tx, command.project, command.name)
    if webhook_id is None:
        raise PistageError(Code.NOT_FOUND, f"no webhook {command.name!r}", hint="see pistage webhook ls")
    tx.db.execute("DELETE FROM webhook_delivery WHERE webhook_id = ?", (webhook_id,))
    tx.db.execute("DELETE FROM webhook WHERE id = ?", (webhook_id,))
    secrets.delete(tx, command.project, SECRET_OF_WEBHOOK + command.name)
    return {}


def deliver(tx: Transaction, command: c.DeliverWebhook) -> dict[str, object]:
    """Create the run for a webhook delivery. A repeated delivery returns the run of the first one."""
    row = tx.db.execute(_WEBHOOK_BY_ID, (command.webhook_id,)).fetchone()
    fence = None if row is None else row[_FENCE_COLUMN]
    if row is None or fence != command.fence:
        raise PistageError(Code.UNAVAILABLE, "the webhook was changed just now", hint="send it again")
    project, name, owner, _, spec, source, known_by = row
    tx.db.execute(_FORGET, (command.at, _FORGOTTEN_AT_ONCE))
    keys = codec.canonical_json(command.keys)
    earlier = tx.db.execute(_EARLIER, (command.webhook_id, keys, command.at)).fetchone()
    if earlier is not None:
        run_id, number = earlier
        return {"run_id": run_id, "number": number, "is_new": False}
    trigger = Trigger(kind=Starter.WEBHOOK, name=name)
    holders = rows.credential_holders(owner, known_by)  # the owner first, then the others who know the secret
    origin = Origin(
        project=project,
        owner=owner,
        known_by=tuple(holders[1:]) if _tracks_token_creators(tx) else (),
        source=command.source or source,  # "" in the command stands for the file that is stored with the webhook
        trigger=trigger,
        is_untrusted=command.is_untrusted,
        # An untrusted run shares caches and concurrency groups only with runs that have the same `stranger` label.
        stranger=untrusted.of_pull_request(name, command.pull_request),
    )
    draft = draft_of(tx, command.plan)  # the rows and events of the run, before they are stored
    for holder in holders:  # if one has lost the required role, the draft is replaced by a run that fails at once
        draft = owners.fail_unless_authorized(tx, project, holder, draft, (DependentKind.WEBHOOK, name))
    ((run_id, number),) = make_runs(tx, origin, [(command.run_id, draft)])
    window_ms = codec.from_json(Webhook, spec).window_ms
    until = command.at + 2 * window_ms + _SLACK_MS
    for key in command.keys:
        tx.db.execute(_REMEMBER, (command.webhook_id, key, command.at, until, run_id, number))
    return {"run_id": run_id, "number": number, "is_new": True}


def _id_of(tx: Transaction, project: str, name: str) -> str | None:
    row = tx.db.execute("SELECT id FROM webhook WHERE project = ? AND name = ?", (project, name)).fetchone()
    return None if row is None else str(row[0])
