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

from typing import Final, NamedTuple, assert_never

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
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError

_EXPIRED_KEYS_AT_ONCE = 16  # expired delivery keys to delete per delivery; more than a delivery adds
#: A delivery's timestamp may be early or late by the webhook's `window_ms`, so its keys are remembered for twice that
#: time. This margin is added for the time that it takes to commit the delivery.
_SLACK_MS: Final = 60_000

_INSERT = """
INSERT INTO webhook (id, project, name, owner, fence, created_at, at, spec, action, secret, source)
VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
"""
_UPDATE = """
UPDATE webhook
SET owner = ?, fence = ?, at = ?, spec = ?, action = ?, secret = COALESCE(?, secret), source = ? WHERE id = ?
"""
_WEBHOOK_BY_ID = "SELECT project, name, owner, fence, spec, source, known_by FROM webhook WHERE id = ?"
# Selects the run of an earlier delivery. The parameters are the webhook's id, the new delivery's keys as a JSON list,
# and the current time. A key is remembered up to the time `until`.
_EARLIER_DELIVERY = """
SELECT run_id, number FROM webhook_delivery
WHERE webhook_id = ? AND key IN (SELECT value FROM json_each(?)) AND until >= ?
ORDER BY at, key LIMIT 1
"""
_REMEMBER_KEY = """
INSERT INTO webhook_delivery (webhook_id, key, at, until, run_id, number) VALUES (?, ?, ?, ?, ?, ?)
ON CONFLICT (webhook_id, key) DO UPDATE
SET at = excluded.at, until = excluded.until, run_id = excluded.run_id, number = excluded.number
"""
_DELETE_EXPIRED_KEYS = """
DELETE FROM webhook_delivery WHERE (webhook_id, key) IN (
  SELECT webhook_id, key FROM webhook_delivery WHERE until < ? ORDER BY until, webhook_id, key LIMIT ?)
"""
# The cluster's limit on the number of webhooks, which all projects share. `things` and `verb` are for error messages.
_LIMIT: Final = SharedLimit(rows="webhook", things="webhooks", verb="webhook")


class _StoredWebhook(NamedTuple):
    """A row of `_WEBHOOK_BY_ID`."""

    project: str
    name: str
    owner: str
    fence: int
    spec: str  # the `Webhook` as JSON
    source: str
    known_by: str | None  # as `rows.known_by_column` encodes it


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
    existing_id = _id_of(tx, command.project, command.name)
    secret = _put_secret(tx, command, is_new=existing_id is None)
    if existing_id is None:
        _insert(tx, command, spec, secret)
    else:
        _update(tx, command, existing_id, spec, secret)
    return {"is_new": existing_id is None}


def delete(tx: Transaction, command: c.DeleteWebhook) -> dict[str, object]:
    """Delete a webhook with its secret and its deliveries."""
    webhook_id = _id_of(tx, command.project, command.name)
    if webhook_id is None:
        raise PistageError(Code.NOT_FOUND, f"no webhook {stable_repr(command.name)}", hint="see pistage webhook ls")
    tx.db.execute("DELETE FROM webhook_delivery WHERE webhook_id = ?", (webhook_id,))
    tx.db.execute("DELETE FROM webhook WHERE id = ?", (webhook_id,))
    secrets.delete(tx, command.project, SECRET_OF_WEBHOOK + command.name)
    return {}


def deliver(tx: Transaction, command: c.DeliverWebhook) -> dict[str, object]:
    """Create the run for a webhook delivery. A repeated delivery returns the run of the first one."""
    row = tx.db.execute(_WEBHOOK_BY_ID, (command.webhook_id,)).fetchone()
    webhook = None if row is None else _StoredWebhook(*row)
    if webhook is None or webhook.fence != command.fence:
        raise PistageError(Code.UNAVAILABLE, "the webhook was changed just now", hint="send it again")
    tx.db.execute(_DELETE_EXPIRED_KEYS, (command.at, _EXPIRED_KEYS_AT_ONCE))
    keys = codec.canonical_json(command.keys)
    earlier = tx.db.execute(_EARLIER_DELIVERY, (command.webhook_id, keys, command.at)).fetchone()
    if earlier is not None:
        run_id, number = earlier
        return {"run_id": run_id, "number": number, "is_new": False}
    run_id, number = _create_run(tx, command, webhook)
    window_ms = codec.from_json(Webhook, webhook.spec).window_ms
    until = command.at + 2 * window_ms + _SLACK_MS
    for key in command.keys:
        tx.db.execute(_REMEMBER_KEY, (command.webhook_id, key, command.at, until, run_id, number))
    return {"run_id": run_id, "number": number, "is_new": True}


def _insert(tx: Transaction, command: c.PutWebhook, spec: str, secret: str | None) -> None:
    _LIMIT.refuse_unless_room(tx, command.project, most=limits.WEBHOOKS_MAX)
    fence = tx.index
    created_at = tx.at
    identity = (command.id, command.project, command.name, command.owner, fence, created_at, tx.at)
    tx.db.execute(_INSERT, (*identity, spec, command.action, secret, command.source))
    if _tracks_token_creators(tx):
        _update_known_by(tx, command, command.id, has_new_secret=True)


def _update(tx: Transaction, command: c.PutWebhook, webhook_id: str, spec: str, secret: str | None) -> None:
    _update_known_by(tx, command, webhook_id, has_new_secret=secret is not None)  # needs the previous owner
    fence = tx.index
    settings = (command.owner, fence, tx.at, spec, command.action, secret, command.source)
    with secrets.securely_deleting(tx):
        tx.db.execute(_UPDATE, (*settings, webhook_id))


def _update_known_by(tx: Transaction, command: c.PutWebhook, webhook_id: str, *, has_new_secret: bool) -> None:
    """Record in the column `known_by` which users know a webhook's secret, besides its owner.

    `command.known_by` lists the users, apart from the new owner, who created the request's API token or have seen the
    new secret.
    """
    if command_version(tx.db) < versions.OFFBOARDING_SINCE:  # some master is too old to record this
        return
    stored_owner, known_by = tx.db.execute("SELECT owner, known_by FROM webhook WHERE id = ?", (webhook_id,)).fetchone()
    token_creators = command.known_by if _tracks_token_creators(tx) else ()
    if has_new_secret:  # knowing the old secret no longer matters, so start a new list
        known_by = rows.known_by_column(command.known_by)
    elif stored_owner != command.owner or token_creators:  # the secret stays, so add to those who already know it
        holders = {*rows.credential_holders(stored_owner, known_by), *token_creators}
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


def _create_run(tx: Transaction, command: c.DeliverWebhook, webhook: _StoredWebhook) -> tuple[str, int]:
    """Create a delivery's run, and return its id and number."""
    trigger = Trigger(kind=Starter.WEBHOOK, name=webhook.name)
    holders = rows.credential_holders(webhook.owner, webhook.known_by)  # all who know the secret, the owner first
    origin = Origin(
        project=webhook.project,
        owner=webhook.owner,
        known_by=tuple(holders[1:]) if _tracks_token_creators(tx) else (),
        source=command.source or webhook.source,
        trigger=trigger,
        is_untrusted=command.is_untrusted,
        # An untrusted run shares caches and concurrency groups only with runs that have the same `stranger` label.
        stranger=untrusted.of_pull_request(webhook.name, command.pull_request),
    )
    draft = draft_of(tx, command.plan)  # the rows and events of the run, before they are stored
    for holder in holders:  # if one has lost the required role, the draft is replaced by a run that fails at once
        draft = owners.fail_unless_authorized(tx, webhook.project, holder, draft, (DependentKind.WEBHOOK, webhook.name))
    ((run_id, number),) = make_runs(tx, origin, [(command.run_id, draft)])
    return run_id, number


def _id_of(tx: Transaction, project: str, name: str) -> str | None:
    row = tx.db.execute("SELECT id FROM webhook WHERE project = ? AND name = ?", (project, name)).fetchone()
    return None if row is None else str(row[0])
