"""Queries for webhooks and their deliveries."""

from __future__ import annotations

from collections.abc import Sequence
from sqlite3 import Row
from typing import Final

from pistage.core import codec
from pistage.master.state.database import Snapshot


async def webhooks(snapshot: Snapshot, project: str, after: str, count: int) -> list[Row]:
    """Return a page of a project's webhooks, ordered by name."""
    sql = f"{_WEBHOOKS} WHERE project = ? AND name > ? ORDER BY name LIMIT ?"
    return await snapshot.rows(sql, (project, after, count))


async def webhook(snapshot: Snapshot, project: str, name: str) -> Row | None:
    """Return the named webhook, or None."""
    return await snapshot.row(f"{_WEBHOOKS} WHERE project = ? AND name = ?", (project, name))


async def webhook_with_id(snapshot: Snapshot, webhook_id: str) -> Row | None:
    """Return the webhook with this id, or None."""
    return await snapshot.row(f"{_WEBHOOKS} WHERE id = ?", (webhook_id,))


async def signing(snapshot: Snapshot, project: str, name: str) -> Row | None:
    """Load a webhook's secret and settings in order to verify the signature of an incoming request.

    Return None if the webhook does not exist.

    Anyone can trigger this query without logging in, so it does not read the webhook's pipeline file.
    """
    sql = "SELECT id, project, name, spec, secret FROM webhook WHERE project = ? AND name = ?"
    return await snapshot.row(sql, (project, name))


async def deliveries(snapshot: Snapshot, webhook_id: str, count: int) -> list[Row]:
    """Return a webhook's latest deliveries that created runs."""
    return await snapshot.rows(_DELIVERIES, (webhook_id, count))


async def earlier_delivery(snapshot: Snapshot, webhook_id: str, keys: Sequence[str], now: int) -> Row | None:
    """Detect a redelivery to a webhook.

    Return the run that an earlier delivery with one of these deduplication `keys` started, or None if no such delivery
    is on record. The earliest match is used.
    """
    return await snapshot.row(_EARLIER, (webhook_id, codec.canonical_json(keys), now))


_WEBHOOKS: Final = """
SELECT id, project, name, owner, known_by, created_at, at, fence, spec, action, secret, source FROM webhook
"""
_DELIVERIES: Final = """
SELECT DISTINCT delivery.at, delivery.run_id, run.name, run.number, run.state
FROM webhook_delivery AS delivery JOIN run ON run.id = delivery.run_id WHERE delivery.webhook_id = ?
ORDER BY delivery.at DESC, delivery.run_id DESC LIMIT ?
"""
_EARLIER: Final = """
SELECT delivery.run_id, delivery.number, run.name FROM webhook_delivery AS delivery JOIN run ON run.id = delivery.run_id
WHERE delivery.webhook_id = ? AND delivery.key IN (SELECT value FROM json_each(?)) AND delivery.until >= ?
ORDER BY delivery.at, delivery.key LIMIT 1
"""


async def first_in_clear(snapshot: Snapshot) -> Row | None:
    """Return one webhook whose secret is not yet encrypted, or None."""
    return await snapshot.row(f"{_WEBHOOKS} WHERE secret <> '' ORDER BY id LIMIT 1")
