"""Synthetic runs in the API's format, for cases that are too large or too rare to produce on a test cluster."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Sequence
from random import Random
from typing import Any

from playwright.async_api import Page, Route

_BEGIN = "2026-01-02T03:04:05.000Z"
_END = "2026-01-02T03:05:06.000Z"
_OVER = {"succeeded", "failed", "lost", "cancelled"}


def made_task(name: str, needs: Sequence[str] = (), state: str = "succeeded", **fields: Any) -> dict[str, Any]:
    """Build a task with one step. The task has an attempt only if its state implies that it started."""
    has_begun, is_over = state in _OVER | {"running"}, state in _OVER
    times = {"started_at": _BEGIN if has_begun else None, "finished_at": _END if is_over else None}
    step = {"id": "1", "name": "work", "image": "alpine:3", "action": None}
    exit_code = {"failed": 3, "succeeded": 0}.get(state)
    ended = {"state": state, "exit_code": exit_code, "reason": "", "failure": None} | times
    attempt = {
        "id": f"attempt-{name}",
        "number": 1,
        "agent_id": "a1",
        "agent_name": "agent one",
        "runtime": "docker",
        "fence": 1,
        "assigned_at": _BEGIN,
        "steps": [step | ended | {"container": "", "stdout_bytes": 0, "stderr_bytes": 0}],
    } | ended
    return (
        {
            "name": name,
            "state": state,
            "reason": "",
            "waiting": "",
            "is_placeable": True,
            "needs": list(needs),
            "kept_from": None,
            "cancel_reason": None,
            "cleanup_until": None,
            "queue_timeout_s": None,
            "retry_limits": {},
            "attempts": [attempt] if has_begun else [],
            "steps": [step],
        }
        | times
        | fields
    )


def made_run(tasks: Iterable[dict[str, Any]], state: str = "succeeded", **fields: Any) -> dict[str, Any]:
    """Build a run with the given tasks."""
    return {
        "id": "made",
        "number": 7,
        "name": "Made",
        "project": "default",
        "owner": "ada",
        "started_by": {"kind": "api", "name": "", "nominal": None, "run": None},
        "state": state,
        "reason": "",
        "is_cancelling": False,
        "priority": 0,
        "queue": "default",
        "concurrency": None,
        "retry_of": None,
        "retry_of_number": None,
        "notes": [],
        "is_pinned": False,
        "output_bytes": 0,
        "output_dropped_at": None,
        "output_dropped_reason": "",
        "created_at": _BEGIN,
        "started_at": _BEGIN,
        "finished_at": _END if state in _OVER else None,
        "tasks": list(tasks),
        "notices": [],
        "applied_index": 1,
    } | fields


async def show_run(page: Page, run: dict[str, Any], view: str = "", *, reports: Sequence[Any] = ()) -> None:
    """Open the page of a synthetic run, by mocking the API responses in the browser."""
    answers = {"why": {"tasks": []}, "plan": {"plan": {"tasks": []}}, "source": {"with": {}}}
    answers |= {"artifacts": {"items": [], "next": None}, "tests": {"items": list(reports)}}
    answers["summaries"] = {"items": [], "next": None}
    answers["problems"] = {"items": [], "omitted": 0}
    texts = {name: json.dumps(answer) for name, answer in answers.items()} | {"": json.dumps(run), "logs": ""}

    async def answer(route: Route) -> None:
        asked = re.search(r"/runs/made/?(\w*)", route.request.url)
        await route.fulfill(body=texts[asked[1] if asked else ""], content_type="application/json")

    await page.route("**/api/v1/runs/made**", answer)
    await page.goto(f"/runs/made?view={view}" if view else "/runs/made")


def tangled(count: int, width: int, seed: int) -> list[dict[str, Any]]:
    """Build tasks with unrelated names, each depending on up to three random tasks among those shortly before it."""
    random = Random(seed)
    names = [
        f"{random.choice('bcdfghklmnprst')}{random.choice('aeiou')}{random.choice('lmnrst')}{at}" for at in range(count)
    ]
    tasks = []
    for at, name in enumerate(names):
        near = names[max(0, at - 2 * width) : at]
        needs = sorted(set(random.choices(near, k=random.choice((1, 1, 2, 3))))) if near else []
        tasks.append(made_task(name, needs))
    return tasks


def warehouse(tables: int = 49, marts: int = 50, seed: int = 1, joint: str = ":") -> list[dict[str, Any]]:
    """Build a realistic nightly ETL pipeline that extracts, loads and checks tables, then builds data marts from them.

    `joint` separates the operation from the table in task names. With ":", the names resemble matrix jobs.
    """
    random = Random(seed)
    known = [f"table_{at}" for at in range(tables)]
    tasks = [made_task("prepare")]
    for table in known:
        tasks.append(made_task(f"extract{joint}{table}", ["prepare"]))
        tasks.append(made_task(f"load{joint}{table}", [f"extract{joint}{table}"]))
        tasks.append(made_task(f"check{joint}{table}", [f"load{joint}{table}"]))
    subjects = ("sales", "stock", "staff", "web", "costs", "returns", "visits", "mail", "trucks", "rooms")
    made: list[str] = []
    for at in range(marts):
        name = (
            f"{subjects[at % len(subjects)]}-{('facts', 'history', 'report', 'trends', 'export')[at // len(subjects)]}"
        )
        needs = [f"check{joint}{table}" for table in random.sample(known, 3)] + random.sample(made, min(len(made), 1))
        tasks.append(made_task(name, needs))
        made.append(name)
    tasks += [made_task("publish", made), made_task("tell", ["publish"])]
    return tasks
