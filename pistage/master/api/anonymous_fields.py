"""The allow-list of response fields that visitors of a public project can see, for each route and stream.

A visitor is an anonymous caller or a user without a role in the project. Free-form text (commands, images, reasons,
messages and keys) is not listed, because templates can insert parameters into it.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any, Final

from aiohttp import web

from pistage.master.api.callers import Callers
from pistage.master.web.http import Handler

#: A filter that reduces a JSON value to the fields that a visitor may see.
FieldFilter = Callable[[Any], Any]


def _only(shown: str, blank: Mapping[str, object] | None = None, /, **nested: FieldFilter) -> FieldFilter:
    """Build a function that removes all but the allowed fields from a JSON object or a list of objects.

    `shown` has the space-separated names of the fields that pass unchanged. `nested` maps field names to the filters to
    apply to their values. `blank` maps field names to empty replacement values, for hidden fields that clients expect
    to be present.

    For example, `_only("id state", {"reason": ""}, tasks=_TASK)` keeps `id` and `state`, replaces `reason` with "",
    filters `tasks` with `_TASK`, and removes every other field.
    """
    names = frozenset(shown.split())
    blanks = blank or {}

    def apply_filter(value: Any) -> Any:
        if isinstance(value, list):
            return [apply_filter(one) for one in value]
        if not isinstance(value, dict):
            return None
        visible = {key: one for key, one in value.items() if key in names}
        visible |= {key: inner(value[key]) for key, inner in nested.items() if key in value}
        return visible | {key: empty for key, empty in blanks.items() if key in value}

    return apply_filter


def _page_of(items: FieldFilter) -> FieldFilter:
    return _only("next applied_index", items=items)


def _steps(steps: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Reduce steps to the fields that visitors of a public project may see.

    Step names are replaced with "step <id>", because a step's default name is its command, and visitors must not see
    commands.
    """
    return [_STEP(step) | {"name": f"step {step['id']}"} for step in steps]


#: Replacements for hidden fields that several filters pass as the argument `blank` of `_only`.
_REASON: Final = {"reason": ""}
_CAPTION: Final = {"title": "", "parameters": {}, "parameters_left_out": 0}
_TIMES: Final = "created_at started_at finished_at"
_STEP: Final = _only(
    f"""id state failure exit_code {_TIMES} stdout_bytes stderr_bytes stdout_missing stderr_missing stdout_sha256
    stderr_sha256""",
    _REASON | {"image": "", "action": None, "container": "", "note": None},
    usage=_only("cpu_s memory_bytes cpus_reserved memory_reserved_bytes hint"),
)
_HOLD: Final = _only("number step held_at until failure exit_code outcome by ended_at", _REASON | {"step_name": ""})
_TASK: Final = _only(
    f"""name state kept_from cleanup_until queue_timeout_s on_partition retry_limits hold_s is_placeable needs {_TIMES}
    outputs has_more_outputs leg_of called_by matrix may_fail tests""",
    _REASON
    | {"cause": None, "cancel_reason": None, "waiting": "", "background_steps": [], "call": None}
    | {"awaited_runs": [], "awaited_runs_left_out": 0},
    reuse=_only("is_hit saved_s", _REASON),
    phases=_only("name duration_s step"),
    steps=_steps,
    holds=_HOLD,
    attempts=_only(
        f"""id number agent_id agent_name is_returned runtime state failure failed_step exit_code fence assigned_at
        is_not_yet {_TIMES}""",
        _REASON | {"images": []},
        steps=_steps,
        holds=_HOLD,
    ),
    approval=_only(
        "task state by allows_self command asked_at until decided_at decided_by",
        {"message": "", "comment": "", "secrets": [], "inputs": {}},
    ),
)
RUN: Final = _only(
    f"""id number name project owner is_untrusted debugged state is_cancelling awaits_approval held priority queue
    retry_of retry_of_number is_pinned output_bytes output_dropped_at {_TIMES} task_counts applied_index
    scheduled_at awaits_person idle_s idle_since is_undeployed critical_path retry_obstacle""",
    _REASON
    | _CAPTION
    | {"cause": None, "concurrency": None, "notes": [], "warnings": [], "output_dropped_reason": "", "notices": []}
    | {"errors": []},
    started_by=_only("kind name nominal run"),
    git=_only(
        "repository event ref branch tag commit subject message author sender file url commit_url",
        pull_request=_only("number title author branch base is_fork is_merged url"),
    ),
    tasks=_TASK,
)
RUN_EVENT: Final = _only(
    """id kind at task attempt step name number state failure exit_code owner by agent runtime retry_of old priority
    is_final ready_at memory_bytes count files size hold_s outcome command run called_by""",
    _REASON | {"notes": [], "message": "", "comment": ""},
)
_FIGURES: Final = "name success_rate usual_s change"
_REUSE_COUNTS: Final = _only("hits misses saved_s")
_PIPELINE: Final = _only(
    f"""{_FIGURES} repository active_at is_absent branch usual_with_hits_s usual_wait_s waiting_runs more_tasks
    applied_index""",
    {"next_at": None},
    runs=_only(f"id number state is_debugged has_hits {_TIMES} idle_s awaits_person is_undeployed"),
    tasks=_only(f"{_FIGURES} phases_s", runs=_only("id state took_s is_hit"), reuse=_REUSE_COUNTS),
    reuse=_REUSE_COUNTS,
    slowest_steps=_only("task usual_s cpu_s memory_bytes", {"name": "a step"}),
    flaky_tests=_only("name runs last_run"),
)
#: The filter for JSON responses of each route that is open to visitors. None means that the route returns only logs or
#: files from steps.
_ROUTES: Final[dict[str, FieldFilter | None]] = {
    "runs": _page_of(RUN),
    "runs/{id}": RUN,
    "runs/{id}/events": _page_of(RUN_EVENT),
    "events": RUN,
    "pipelines": _page_of(_PIPELINE),
    "statistics": _page_of(_PIPELINE),
    "statistics/{name}": _PIPELINE,
    "runs/{id}/tests": _page_of(_only("task attempt summary")),
    "runs/{id}/problems": _only(
        "omitted failed_tests failed_tasks",
        items=_only("task step severity message title file line test url code same_as"),
        tasks=_only("task attempt step may_fail has_errors", _REASON | {"step_name": None}),
    ),
    "runs/{id}/summaries": _page_of(_only("task markdown is_truncated is_reused blocks")),
    "runs/{id}/artifacts": _page_of(_only("task name files size stored_at kept_until sha256")),
    "runs/{id}/artifacts/{task}/{artifact}": None,
    "runs/{id}/artifacts/{task}/{artifact}/{path}": None,
    "runs/{id}/logs": None,
    "logs": None,
}


def with_allow_list(template: str, handler: Handler, callers: Callers) -> Handler:
    """Wrap a route's handler so that visitors see only allow-listed fields.

    Raises KeyError if the route is not listed. A streaming handler must apply the filter itself.
    """
    apply_filter = _ROUTES[template.removeprefix("/api/v1/")]
    if apply_filter is None:
        return handler

    async def answer(request: web.Request) -> web.StreamResponse:
        response = await handler(request)
        if callers.is_visitor(request) and isinstance(response, web.Response) and response.status == 200:
            response.text = json.dumps(apply_filter(json.loads(response.text or "null")), ensure_ascii=False)
        return response

    return answer
