"""Queries for the problems of a run: annotations that steps printed, and failed tests."""

from __future__ import annotations

import json
import re
from sqlite3 import Row
from typing import Any, Final

from pistage.api_types.problems import Problem, RunProblems
from pistage.core import limits
from pistage.core.machine.runs.matrix import ORIGINAL_TASK
from pistage.core.reports.junit import MESSAGE_CHARS_MAX
from pistage.core.repositories.file_links import file_url
from pistage.core.repositories.settings import ForgeKind
from pistage.core.values.text import truncate_end
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.history_queries import reads_details

_OF_LATEST_ATTEMPTS: Final = f"""
FROM task CROSS JOIN test_report ON (test_report.run_id, test_report.position) = {ORIGINAL_TASK}
AND test_report.attempt_id = (
  SELECT id FROM attempt WHERE (attempt.run_id, attempt.position) = {ORIGINAL_TASK} ORDER BY number DESC LIMIT 1)
"""
_TOTAL: Final = f"""
SELECT TOTAL(json_extract(summary, '$.tests.failed')) + TOTAL(json_extract(summary, '$.annotations.count'))
{_OF_LATEST_ATTEMPTS} WHERE task.run_id = ?1 AND task.name = COALESCE(?2, task.name)
"""
_FIRST: Final = f"""
SELECT task.name AS task, item.value AS item {_OF_LATEST_ATTEMPTS}
CROSS JOIN json_each('["$.failures", "$.annotations.items"]') AS list
CROSS JOIN json_each(summary, list.value) AS item WHERE task.run_id = ?1 AND task.name = COALESCE(?2, task.name)
ORDER BY CASE json_extract(item.value, '$.severity') WHEN 'notice' THEN 2 WHEN 'warning' THEN 1 ELSE 0 END,
  task.state != 'failed', task.position, list.key, item.key
LIMIT {limits.RUN_PROBLEMS_MAX}
"""
_COMMIT: Final = """
SELECT json_extract(forge.spec, '$.kind') AS kind, json_extract(run.plan, '$.git.url') AS url, run.git_commit
FROM run JOIN repository ON repository.id = run.repository_id
JOIN forge ON (forge.project, forge.name) = (repository.project, repository.forge)
WHERE run.id = ? AND json_valid(run.plan)
"""
_VAGUE: Final = frozenset({"", "Failed"})  # the messages of Jest's and Go's reports
_FRAMES: Final = re.compile(r"\n[ \t]+at ")


@reads_details
async def run_problems(snapshot: Snapshot, run_id: str, task: str | None = None) -> RunProblems:
    """Return the problems in the latest attempt of each task, or of `task`, and the number that exceed a limit.

    Errors come first, then warnings, then notices. Within each severity, failed tasks come first.
    """
    rows = await snapshot.rows(_FIRST, (run_id, task))
    commit = await snapshot.row(_COMMIT, (run_id,)) if rows else None
    total = int(await snapshot.value(_TOTAL, (run_id, task)))
    return {"items": [_problem(row, commit) for row in rows], "omitted": max(0, total - len(rows))}


def _problem(row: Row, commit: Row | None) -> Problem:
    item = json.loads(row["item"])
    file, line, url = item.get("file") or None, item.get("line"), None
    if file and commit is not None:
        url = file_url(ForgeKind(commit["kind"]), commit["url"] or "", commit["git_commit"], file, line)
    return {
        "task": row["task"],
        "step": item.get("step"),
        "severity": item["severity"] if item.get("severity") in {"warning", "notice"} else "error",
        "message": _message_of(item),
        "title": item.get("title", ""),
        "file": file,
        "line": line,
        "test": item.get("name"),
        "url": url,
    }


def _message_of(item: dict[str, Any]) -> str:
    """Return the message, or for a failed test without a useful one, its output up to the stack trace."""
    message: str = item.get("message", "")
    if message in _VAGUE and item.get("text"):
        return truncate_end(_FRAMES.split(item["text"], maxsplit=1)[0], MESSAGE_CHARS_MAX)
    return message
