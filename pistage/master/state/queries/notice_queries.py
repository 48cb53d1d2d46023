"""Queries for notifications ("notices") and notification channels ("receivers").

A notification is a row of `delivery`. It reports a finished run, unless one of these columns is set: `missed` for times
that a schedule has missed, `approval` for a task that waits for an approval, or `pause` for a paused deployment.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable
from sqlite3 import Row
from typing import Any, Final

from pistage.core import codec, limits
from pistage.core.access import DEFAULT_PROJECT
from pistage.core.debug_marks import mark_in
from pistage.core.definition.templates.chats import format_at
from pistage.core.definition.templates.notice_messages import APPROVAL_ASKED, RUN_ENDED, SCHEDULE_MISSED, NoticeContent
from pistage.core.model import Trigger
from pistage.core.notices import DEPLOYMENT_PAUSED, MissedTimes, Notify, Receiver
from pistage.core.reason_sentences import sentence_of
from pistage.core.reports.failure_summary import failures_text
from pistage.core.wording import displayed
from pistage.errors import Code, PistageError
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import actor_queries, approval_queries, problem_queries
from pistage.master.state.queries.call_queries import HAS_OWN_STATE
from pistage.master.state.queries.history_queries import reads_details
from pistage.master.state.queries.run_queries import CAPTION_COLUMNS, caption_view, debugged_view
from pistage.master.state.timestamps import local_rfc3339, rfc3339
from pistage.value import Frozen, replace

log = logging.getLogger(__name__)

#: Identifies a notification by the id of its run or schedule, and its position among their notifications.
Key = tuple[str, int]

_WAITING: Final = """
SELECT run_id, position, project, pipeline, receiver, due_at FROM delivery WHERE state = 'waiting'
"""
_READ_AT_ONCE: Final = 1_000


class WaitingNotice(Frozen, kw_only=False):
    """A pending notification, due at `due_at` (milliseconds UTC). `target` uniquely identifies its destination."""

    key: Key
    due_at: int
    target: str
    project: str = DEFAULT_PROJECT


async def waiting(snapshot: Snapshot) -> list[WaitingNotice]:
    """Return all pending notifications, of which there are at most `limits.NOTICES_WAITING_MAX`."""
    rows = await snapshot.rows(f"{_WAITING} ORDER BY created_at, run_id, position")
    return [_waiting(row) for row in rows]


async def waiting_among(snapshot: Snapshot, keys: Iterable[Key]) -> list[WaitingNotice]:
    """Return the notifications that have one of the given `keys` and are still waiting to be sent."""
    wanted = sorted(keys)
    found: list[WaitingNotice] = []
    for start in range(0, len(wanted), _READ_AT_ONCE):
        # The parameter is a JSON list of keys: [["RUN_ID", 0], ["RUN_ID", 1], ...].
        sql = f"""{_WAITING} AND (run_id, position) IN (
          SELECT json_extract(value, '$[0]'), json_extract(value, '$[1]') FROM json_each(?))"""
        rows = await snapshot.rows(sql, (json.dumps(wanted[start : start + _READ_AT_ONCE]),))
        found.extend(_waiting(row) for row in rows)
    return found


def _waiting(row: Row) -> WaitingNotice:
    # Without a channel, the notification goes to a URL in its pipeline file.
    destination = ["receiver", row["receiver"]] if row["receiver"] is not None else ["pipeline", row["pipeline"]]
    return WaitingNotice(
        key=(row["run_id"], row["position"]),
        due_at=row["due_at"],
        target=json.dumps([row["project"], *destination]),
        project=row["project"],
    )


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


async def notice(snapshot: Snapshot, key: Key) -> Notice | None:
    """Load the notification with this key, or return None if it is not pending."""
    row = await snapshot.row(_NOTICE, key)
    if row is None:
        return None
    found = Notice(key=key, tries=row["tries"], created_at=row["created_at"])
    try:
        told = await _content_of(snapshot, key, row)
        return replace(found, receiver=_receiver(row), told=told)
    except PistageError as error:
        log.error("run=%s notice=%d cannot be read: %s", *key, error.message)
        return found


async def _content_of(snapshot: Snapshot, key: Key, row: Row) -> NoticeContent:
    """Build the content of a notification of any kind."""
    run_id, _ = key  # for missed times, this is a schedule's id, and is not used
    told = await _told(snapshot, run_id, row) if row["missed"] is None else _told_of_missed(row)
    # The notifications of an approval and of a pause are variations of the one about their run.
    if row["approval"] is not None:
        asked = await approval_queries.approval(snapshot, run_id, row["approval"])
        # A shortage is a warning that too few users can approve. There is at most one for this approval.
        shortages = await approval_queries.shortages(snapshot, [] if asked is None else [asked])
        return _with_approval(told, asked, "".join(shortages.values()))
    if row["pause"] is not None:
        return replace(told, event=DEPLOYMENT_PAUSED, run={**told.run, "reason": sentence_of(row["pause"])})
    return told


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
# The duration excludes `idle_ms`, the time in which the run only waited for approvals. If the run is waiting now, the
# duration ends at `idle_since`.
_RUN: Final = f"""
SELECT id, project, name, number, owner, started_by, state, reason, retry_of, created_at, started_at, finished_at,
  MAX(0, COALESCE(finished_at, idle_since) - started_at - idle_ms) / 1000.0 AS duration_s,
  repository, debugged, IIF(json_valid(plan), json_extract(plan, '$.git'), NULL) AS git, {CAPTION_COLUMNS}
FROM run WHERE id = ?
"""
# The tasks that neither succeeded nor were skipped come first, so that the limit omits them last.
_TASKS: Final = f"""
SELECT name, state, reason, started_at, finished_at FROM task WHERE run_id = ? AND {HAS_OWN_STATE}
ORDER BY state IN ('succeeded', 'skipped'), position LIMIT ?
"""


@reads_details
async def _told(snapshot: Snapshot, run_id: str, delivery: Row) -> NoticeContent:
    """Build the content of the notification that a run has ended, which becomes `Notice.told`."""
    run = await snapshot.row(_RUN, (run_id,))
    if run is None:
        raise PistageError(Code.INTERNAL, "its run does not exist")
    trigger: Trigger = codec.from_json(Trigger, run["started_by"])
    rows = await snapshot.rows(_TASKS, (run_id, limits.NOTICE_TASKS_MAX))
    count = int(await snapshot.value(f"SELECT COUNT(*) FROM task WHERE run_id = ? AND {HAS_OWN_STATE}", (run_id,)))
    view: dict[str, Any] = {key: run[key] for key in ("id", "project", "name", "number", "owner", "state", "retry_of")}
    reason = _reason_of(run)
    view["actor"] = await actor_queries.actor_of(snapshot, run_id)
    if run["retry_of"]:  # the id of the run that this run retries, or None
        view["retried_by"] = await actor_queries.login_of(
            snapshot, run["project"], run["repository"] or "", run["owner"]
        )
    else:
        view["retried_by"] = run["retry_of"]  # not a retry, so both fields are empty
    view |= {
        "reason": _printable(reason, limits.REASON_CHARS_MAX),
        "problems": _printable(await _problems_text(snapshot, run_id), limits.REASON_CHARS_MAX),
        "is_fixed": bool(delivery["is_fixed"]),
        "debugged": debugged_view(run["debugged"]),
        "duration_s": run["duration_s"],
        "started_by": {
            "kind": str(trigger.kind),
            "name": trigger.name,
            "nominal": rfc3339(trigger.nominal),
            "run": trigger.run_id or None,
        },
        "git": None if run["git"] is None else json.loads(run["git"]),
    }
    return NoticeContent(
        event=RUN_ENDED,
        run=view | caption_view(run) | _times(run, "created_at", "started_at", "finished_at"),
        tasks=[_task_view(row) for row in rows],
        tasks_left_out=count - len(rows),
    )


def _reason_of(run: Row) -> str:
    """Return why a run ended, preceded by a note if somebody opened a debug shell in it.

    The note is repeated here because a user's message template may not show the field `debugged`.
    """
    mark = mark_in(run["debugged"])
    debug_note = displayed(mark.text) if mark else ""
    return "; ".join(part for part in (debug_note, sentence_of(run["reason"])) if part)


def _task_view(row: Row) -> dict[str, Any]:
    reason = _printable(sentence_of(row["reason"]), limits.NOTICE_TASK_REASON_CHARS_MAX)
    return {"name": row["name"], "state": row["state"], "reason": reason, **_times(row, "started_at", "finished_at")}


async def _problems_text(snapshot: Snapshot, run_id: str) -> str:
    """Summarize a run's failed tests and tasks, and each report that contradicts the success of its task."""
    counts = await problem_queries.failure_counts(snapshot, run_id)
    failed = failures_text(counts.tests, counts.test_names, counts.tasks, counts.task_names)
    parts = [f"failed: {failed}"] if failed else []
    contradictions = await problem_queries.contradictions(snapshot, run_id)
    parts += [f"warning: {one['task']}: {one['message']}" for one in contradictions]
    return "; ".join(parts)


def _told_of_missed(row: Row) -> NoticeContent:
    """Build the content of the notification that a schedule missed some of its run times.

    No run was started, but the content includes a placeholder run, so that message templates written for finished runs
    still work.
    """
    missed: MissedTimes = codec.from_json(MissedTimes, row["missed"])
    first, last = (local_rfc3339(at, missed.timezone) for at in (missed.first, missed.last))
    times = f"the time {first}" if first == last else f"{missed.count or 'many'} times from {first} to {last}"
    reason = _printable(displayed(missed.reason), limits.REASON_CHARS_MAX)
    run = {"project": row["project"], "name": missed.pipeline, "state": "missed"}
    return NoticeContent(
        event=SCHEDULE_MISSED,
        run=run | {"reason": f"{times} did not run: {reason}"},
        tasks=[],
        schedule={"name": missed.schedule, "first": first, "last": last, "count": missed.count, "reason": reason},
    )


def _with_approval(told: NoticeContent, row: Row | None, shortage: str) -> NoticeContent:
    """Turn the content of a notification about a run into a request to approve one of the run's tasks.

    `row` is the pending approval. Message templates written for finished runs display the run's `reason` field, so the
    approval request is also described in that field, as is a `shortage` of approvers.
    """
    if row is None:
        raise PistageError(Code.INTERNAL, "its approval request does not exist")
    view = approval_queries.approval_view(row)
    asked = {key: view[key] for key in ("task", "by", "command", "asked_at", "until")}
    asked["message"] = _printable(view["message"], limits.APPROVAL_TEXT_CHARS_MAX)
    mark = mark_in(row["debugged"])
    after = "" if mark is None else f", after {displayed(mark.text)}"
    reason = f"task {asked['task']!r} waits for an approval{after}: {asked['command']}"
    if shortage:
        reason += f"; {shortage}"
    return replace(told, event=APPROVAL_ASKED, run={**told.run, "reason": reason}, approval=asked)


def _times(row: Row, *keys: str) -> dict[str, str | None]:
    return {key: rfc3339(row[key]) for key in keys}


def _printable(text: str, chars_max: int) -> str:
    """Truncate `text` and replace characters that a notification template cannot render, such as NUL.

    This is needed for text from agents, such as a failure reason, which may contain any character.
    """
    return text[:chars_max].replace("\0", "\ufffd").encode("utf-8", "replace").decode()


async def of_run(snapshot: Snapshot, run_id: str) -> list[Row]:
    """Return the notifications of a run.

    In each row, the column `notifies` has the `notify` settings of the run's pipeline.
    """
    return await snapshot.rows(_OF_RUN, (run_id,))


_OF_RUN = """
SELECT delivery.position, delivery.receiver, delivery.notify, delivery.state, delivery.tries, delivery.status,
  delivery.reason, delivery.due_at, delivery.created_at, delivery.ended_at,
  CASE WHEN json_valid(run.plan) THEN json_extract(run.plan, '$.notify') END AS notifies
FROM delivery JOIN run ON run.id = delivery.run_id WHERE delivery.run_id = ? ORDER BY delivery.position
"""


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


_RECEIVERS: Final = "SELECT project, name, owner, at, spec FROM receiver WHERE project = ?"


async def first_in_clear(snapshot: Snapshot) -> Row | None:
    """Return one notification channel whose credentials are not yet encrypted, or None."""
    return await snapshot.row(_IN_CLEAR)


# `kept_as` names the secret that holds a channel's encrypted credentials.
_IN_CLEAR: Final = """
SELECT project, owner, known_by, name, spec FROM receiver
WHERE json_valid(spec) AND json_extract(spec, '$.kept_as') IS NULL ORDER BY project, name LIMIT 1
"""
