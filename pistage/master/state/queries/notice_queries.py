"""Queries for notifications ("notices") and notification channels ("receivers").

A notification is a row of `delivery`. It reports a finished run, unless one of these columns is set: `missed` for times
that a schedule has missed, `approval` for a task that waits for an approval, or `pause` for a paused deployment.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable
from sqlite3 import Row
from typing import Final

from pistage.core import codec
from pistage.core.access import DEFAULT_PROJECT
from pistage.core.definition.templates.chats import format_at
from pistage.core.definition.templates.notice_messages import NoticeContent
from pistage.core.notices import DEPLOYMENT_PAUSED, Notify, Receiver
from pistage.core.reason_sentences import sentence_of
from pistage.errors import Code, PistageError
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import approval_queries, notice_contents
from pistage.value import Frozen, replace

log = logging.getLogger(__name__)

#: Identifies a notification by the id of its run or schedule, and its position among their notifications.
Key = tuple[str, int]

_WAITING: Final = """
SELECT run_id, position, project, pipeline, receiver, due_at FROM delivery WHERE state = 'waiting'
"""
# `notifies` is the pipeline's `notify` list. It comes from the run's plan or, as missed times have no run, from their
# record. `json_valid` guards against a value that is absent or corrupt.
_NOTICE: Final = """
SELECT delivery.notify, delivery.approval, delivery.tries, delivery.created_at, delivery.project, delivery.is_fixed,
  delivery.missed, delivery.pause, receiver.spec,
  CASE WHEN json_valid(run.plan) THEN json_extract(run.plan, '$.notify')
    WHEN json_valid(delivery.missed) THEN json_extract(delivery.missed, '$.notify') END AS notifies
FROM delivery LEFT JOIN run ON run.id = delivery.run_id
LEFT JOIN receiver ON receiver.project = delivery.project AND receiver.name = delivery.receiver
WHERE delivery.run_id = ? AND delivery.position = ? AND delivery.state = 'waiting'
"""
_OF_RUN: Final = """
SELECT delivery.position, delivery.receiver, delivery.notify, delivery.state, delivery.tries, delivery.status,
  delivery.reason, delivery.due_at, delivery.created_at, delivery.ended_at,
  CASE WHEN json_valid(run.plan) THEN json_extract(run.plan, '$.notify') END AS notifies
FROM delivery JOIN run ON run.id = delivery.run_id WHERE delivery.run_id = ? ORDER BY delivery.position
"""
_RECEIVERS: Final = "SELECT project, name, owner, at, spec FROM receiver WHERE project = ?"
# `kept_as` names the secret that holds a channel's encrypted credentials.
_IN_CLEAR: Final = """
SELECT project, owner, known_by, name, spec FROM receiver
WHERE json_valid(spec) AND json_extract(spec, '$.kept_as') IS NULL ORDER BY project, name LIMIT 1
"""
_READ_AT_ONCE: Final = 1_000


class WaitingNotice(Frozen, kw_only=False):
    """A pending notification, due at `due_at` (milliseconds UTC). `target` uniquely identifies its destination."""

    key: Key
    due_at: int
    target: str
    project: str = DEFAULT_PROJECT


class Notice(Frozen):
    """A notification with everything needed to send it.

    The field `receiver` is the notification channel to send to, and the field `told` is the content of the message.
    Either field is None if its value cannot be read from the database.
    """

    key: Key
    tries: int
    created_at: int
    receiver: Receiver | None = None
    told: NoticeContent | None = None

    @property
    def delivery(self) -> str:
        """Return an id for this notification that stays the same when sending is retried."""
        run_or_schedule_id, position = self.key
        return f"{run_or_schedule_id}-{position}"


async def waiting(snapshot: Snapshot) -> list[WaitingNotice]:
    """Return all pending notifications, of which there are at most `limits.NOTICES_WAITING_MAX`."""
    rows = await snapshot.rows(f"{_WAITING} ORDER BY created_at, run_id, position")
    return [_waiting_notice_of(row) for row in rows]


async def waiting_among(snapshot: Snapshot, keys: Iterable[Key]) -> list[WaitingNotice]:
    """Return the notifications that have one of the given `keys` and are still waiting to be sent."""
    wanted = sorted(keys)
    found: list[WaitingNotice] = []
    for start in range(0, len(wanted), _READ_AT_ONCE):
        # The parameter is a JSON list of keys: [["RUN_ID", 0], ["RUN_ID", 1], ...].
        sql = f"""{_WAITING} AND (run_id, position) IN (
          SELECT json_extract(value, '$[0]'), json_extract(value, '$[1]') FROM json_each(?))"""
        rows = await snapshot.rows(sql, (json.dumps(wanted[start : start + _READ_AT_ONCE]),))
        found.extend(_waiting_notice_of(row) for row in rows)
    return found


async def notice(snapshot: Snapshot, key: Key) -> Notice | None:
    """Load the notification with this key, or return None if it is not pending."""
    row = await snapshot.row(_NOTICE, key)
    if row is None:
        return None
    found = Notice(key=key, tries=row["tries"], created_at=row["created_at"])
    try:
        content = await _content_of(snapshot, key, row)
        return replace(found, receiver=_receiver(row), told=content)
    except PistageError as error:
        log.error("run=%s notice=%d cannot be read: %s", *key, error.message)
        return found


async def of_run(snapshot: Snapshot, run_id: str) -> list[Row]:
    """Return the notifications of a run.

    In each row, the column `notifies` has the `notify` settings of the run's pipeline.
    """
    return await snapshot.rows(_OF_RUN, (run_id,))


async def receivers(snapshot: Snapshot, project: str) -> list[Row]:
    """Return a project's notification channels, ordered by name."""
    return await snapshot.rows(f"{_RECEIVERS} ORDER BY name", (project,))


async def receiver(snapshot: Snapshot, project: str, name: str) -> Row:
    """Return the named notification channel, or raise PistageError `not_found`."""
    row = await snapshot.row(f"{_RECEIVERS} AND name = ?", (project, name))
    if row is None:
        raise PistageError(
            Code.NOT_FOUND, f"no notification channel {name[:100]!r}", hint="see pistage notification ls"
        )
    return row


async def first_in_clear(snapshot: Snapshot) -> Row | None:
    """Return one notification channel whose credentials are not yet encrypted, or None."""
    return await snapshot.row(_IN_CLEAR)


def _waiting_notice_of(row: Row) -> WaitingNotice:
    # Without a channel, the notification goes to a URL in its pipeline file.
    destination = ["receiver", row["receiver"]] if row["receiver"] is not None else ["pipeline", row["pipeline"]]
    return WaitingNotice(
        key=(row["run_id"], row["position"]),
        due_at=row["due_at"],
        target=json.dumps([row["project"], *destination]),
        project=row["project"],
    )


async def _content_of(snapshot: Snapshot, key: Key, row: Row) -> NoticeContent:
    """Build the content of a notification of any kind."""
    run_id, _ = key  # for missed times, this is a schedule's id, and is not used
    if row["missed"] is None:
        content = await _told(snapshot, run_id, row)
    else:
        content = notice_contents.missed_times_content(row)
    # The notifications of an approval and of a pause are variations of the one about their run.
    if row["approval"] is not None:
        asked = await approval_queries.approval(snapshot, run_id, row["approval"])
        # A shortage is a warning that too few users can approve. There is at most one for this approval.
        shortages = await approval_queries.shortages(snapshot, [] if asked is None else [asked])
        return notice_contents.approval_content(content, asked, "".join(shortages.values()))
    if row["pause"] is not None:
        return replace(content, event=DEPLOYMENT_PAUSED, run={**content.run, "reason": sentence_of(row["pause"])})
    return content


async def _told(snapshot: Snapshot, run_id: str, delivery: Row) -> NoticeContent:
    """Return `Notice.told` for the notification that a run has ended."""
    return await notice_contents.run_ended_content(snapshot, run_id, delivery)


def _receiver(row: Row) -> Receiver:
    """Return a notification's destination: its channel (`spec`), or else the URL in its pipeline's `notify` entry.

    The entry's `body` overrides the channel's.
    """
    notify = _notify_entry(row)
    if row["spec"] is not None:
        receiver: Receiver = codec.from_json(Receiver, row["spec"])
        return replace(receiver, body=notify.body or receiver.body) if notify is not None else receiver
    if notify is None or not notify.url:
        raise PistageError(Code.INTERNAL, "it has no notification channel or URL")
    # The URL decides the format, such as Slack's. With `is_new=False`, an ambiguous URL gets plain JSON.
    return Receiver(url=notify.url, body=notify.body, format=format_at(notify.url, is_new=False))


def _notify_entry(row: Row) -> Notify | None:
    """Return the entry of the pipeline's `notify` list that caused a notification, or None if there is none."""
    index: int | None = row["notify"]
    if index is None:
        return None
    entries: tuple[Notify, ...] = codec.from_json(tuple[Notify, ...], row["notifies"] or "[]")
    return entries[index] if index < len(entries) else None
