"""Builds the content of a notification: the values that its message template can read.

Templates are mostly written for finished runs. Every kind of notification therefore has a `run`, and describes its
event in that run's `reason`.
"""

from __future__ import annotations

import json
from sqlite3 import Row
from typing import Any, Final

from pistage.core import codec, limits
from pistage.core.debug_marks import mark_in
from pistage.core.definition.templates.notice_messages import APPROVAL_ASKED, RUN_ENDED, SCHEDULE_MISSED, NoticeContent
from pistage.core.model import Trigger
from pistage.core.notices import MissedTimes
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
from pistage.value import replace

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
async def run_ended_content(snapshot: Snapshot, run_id: str, delivery: Row) -> NoticeContent:
    """Build the content of the notification that a run has ended. `delivery` is the notification's row."""
    run = await snapshot.row(_RUN, (run_id,))
    if run is None:
        raise PistageError(Code.INTERNAL, "its run does not exist")
    trigger: Trigger = codec.from_json(Trigger, run["started_by"])
    rows = await snapshot.rows(_TASKS, (run_id, limits.NOTICE_TASKS_MAX))
    task_count = int(await snapshot.value(f"SELECT COUNT(*) FROM task WHERE run_id = ? AND {HAS_OWN_STATE}", (run_id,)))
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
        tasks_left_out=task_count - len(rows),
    )


def missed_times_content(row: Row) -> NoticeContent:
    """Build the content of the notification that a schedule missed some of its run times.

    No run was started, so the content has a placeholder run.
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


def approval_content(run_content: NoticeContent, row: Row | None, shortage: str) -> NoticeContent:
    """Turn the content of a notification about a run into a request to approve one of the run's tasks.

    `row` is the pending approval, and `shortage` is a warning that too few users can approve, or "".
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
    return replace(run_content, event=APPROVAL_ASKED, run={**run_content.run, "reason": reason}, approval=asked)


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


def _times(row: Row, *keys: str) -> dict[str, str | None]:
    return {key: rfc3339(row[key]) for key in keys}


def _printable(text: str, chars_max: int) -> str:
    """Truncate `text` and replace characters that a notification template cannot render, such as NUL.

    This is needed for text from agents, such as a failure reason, which may contain any character.
    """
    return text[:chars_max].replace("\0", "\ufffd").encode("utf-8", "replace").decode()
