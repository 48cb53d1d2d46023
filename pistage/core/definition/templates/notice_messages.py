"""The HTTP request of a notification ("notice"): its JSON or templated body, its headers and its HMAC signature."""

from __future__ import annotations

import hmac
import json
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Final

from pistage.core import codec, limits
from pistage.core.definition.templates.chats import payload_of
from pistage.core.definition.templates.notice_summaries import message_of
from pistage.core.definition.templates.notice_templates import FUEL_BYTES, rendered_body, unknown_field_in
from pistage.core.definition.templates.template import parse_template
from pistage.core.definition.templates.values import Fuel, TemplateError
from pistage.core.notices import NoticeFormat, Receiver
from pistage.core.plans.git import GitEvent, GitFacts, PullRequest
from pistage.core.values.json_depth import bounded_loads
from pistage.errors import PistageError
from pistage.value import Frozen, replace

RUN_ENDED: Final = "run.ended"
APPROVAL_ASKED: Final = "approval.asked"
SCHEDULE_MISSED: Final = "schedule.missed"
TEST: Final = "test"  # sent on request, with a sample run
_NAMES: Final = frozenset({"event", "run", "tasks", "tasks_left_out", "approval", "schedule"})
_SAMPLE_PUSH: Final = GitFacts(repository="test", event=GitEvent.PUSH, commit="0" * 40, branch="main", author="test")


class NoticeContent(Frozen):
    """The content of a notification, as JSON values. `tasks` has at most 100 items, unsuccessful ones first."""

    event: str
    run: Mapping[str, object]
    tasks: Sequence[Mapping[str, object]]
    tasks_left_out: int = 0
    approval: Mapping[str, object] | None = None  # the requested approval
    schedule: Mapping[str, object] | None = None  # the schedule that missed runs

    def to_plain(self) -> dict[str, object]:
        """Return the notification as a dict, in the layout of the JSON body that is sent by default."""
        plain: dict[str, object] = {
            "event": self.event,
            "run": dict(self.run),
            "tasks": [dict(task) for task in self.tasks],
            "tasks_left_out": self.tasks_left_out,
        }
        if self.approval is not None:
            plain["approval"] = dict(self.approval)
        if self.schedule is not None:
            plain["schedule"] = dict(self.schedule)
        return plain


def problem_of_body(template: str) -> str | None:
    """Return the reason why a body template can never be rendered, or None if it is valid."""
    if len(template.encode("utf-8", "replace")) > limits.NOTICE_TEMPLATE_BYTES_MAX:
        return f"is larger than {limits.NOTICE_TEMPLATE_BYTES_MAX} bytes"
    try:
        names = parse_template(template, Fuel(FUEL_BYTES)).names
    except TemplateError as error:
        return f"is not a valid template: {error.message}"
    if "git" in names:
        return "uses 'git'; in a notification, write .run.git"
    if unknown := sorted(names - _NAMES):
        return f"uses '{unknown[0][:40]}', but the only names are {', '.join(sorted(_NAMES))}"
    return None


def mistake_in_body(template: str) -> str | None:
    """Return a warning if a valid body template would not produce what its author expects, otherwise None."""
    sample = _sample_with_all_fields()
    try:
        rendered_body(template, sample)
    except PistageError:
        return f"produces more than {limits.NOTICE_BODY_BYTES_MAX} bytes"
    return unknown_field_in(template, sample)


def body_of(told: NoticeContent, template: str, format: NoticeFormat = "json") -> bytes:
    """Build the HTTP request body of the notification `told`. The body is the same for every retry.

    The body is rendered from `template` if one is given, and is otherwise JSON in the given `format`. Raise
    PistageError `invalid` only if the template is invalid or its output is far too large.
    """
    plain = told.to_plain()
    if template:
        return rendered_body(template, {"approval": {}, "schedule": {}} | plain)
    payload = plain if format == "json" else payload_of(message_of(plain), format)
    return json.dumps(payload, ensure_ascii=False, separators=(",", ":")).encode("utf-8", "replace")


def sample_notice(name: str, project: str, at: str) -> NoticeContent:
    """Return a notification about a fictitious run, for testing a notification channel."""
    task = {"name": "main", "state": "failed", "reason": "exit code 1", "started_at": at, "finished_at": at}
    run = {
        "id": "0" * 26,
        "project": project,
        "name": f"test of {name}",
        "number": 1,
        "title": "",
        "parameters": {},
        "parameters_left_out": 0,
        "scheduled_at": None,
        "owner": "test",
        "actor": "test",
        "retried_by": None,
        "state": "failed",
        "is_fixed": False,
        "problems": "",
        "url": "",
        "retry_of": None,
        "debugged": None,
        "reason": "task 'main': exit code 1",
        "started_by": {"kind": "api", "name": "", "nominal": None, "run": None},
        "git": codec.to_jsonable(GitFacts, _SAMPLE_PUSH),
        "created_at": at,
        "started_at": at,
        "finished_at": at,
        "duration_s": 0.0,
    }
    return NoticeContent(event=TEST, run=run, tasks=[task])


def headers_of(
    receiver: Receiver, told: NoticeContent, body: bytes, *, delivery: str, at_s: int, agent: str
) -> dict[str, str]:
    """Build the HTTP headers for one attempt to send a notification.

    `delivery` is the notification's id, which stays the same across retries. `at_s` is the time of this attempt in Unix
    seconds. The signature covers that time, so it changes with each retry.
    """
    is_json = not receiver.body or _is_json(body)  # without a template (`receiver.body`), the body is always JSON
    defaults = {"Content-Type": "application/json" if is_json else "text/plain; charset=utf-8", "User-Agent": agent}
    # The channel's own headers replace the defaults, regardless of case.
    taken = {name.lower() for name in receiver.headers}
    headers = {name: value for name, value in defaults.items() if name.lower() not in taken}
    headers |= receiver.headers
    headers |= {"X-Pistage-Event": told.event, "X-Pistage-Delivery": delivery, "X-Pistage-Timestamp": str(at_s)}
    if receiver.secret:
        headers["X-Pistage-Signature-256"] = signature(receiver.secret, at_s, body)
    return headers


def signature(secret: str, at_s: int, body: bytes) -> str:
    """Return `sha256=` followed by the hex HMAC-SHA-256 of the timestamp, a dot and the body."""
    signed = b"%d." % at_s + body
    return f"sha256={hmac.new(secret.encode(), signed, sha256).hexdigest()}"


def _sample_with_all_fields() -> dict[str, object]:
    """Return a sample notification with all optional parts, so that it has every field that a template can read."""
    notice = sample_notice(name="", project="", at="")
    git = codec.to_jsonable(GitFacts, replace(_SAMPLE_PUSH, pull_request=PullRequest(number=1, branch="", base="")))
    run = {**notice.run, "git": git, "debugged": {"by": [""], "at": "", "run": "", "task": ""}}
    approval = dict.fromkeys(("task", "message", "command", "asked_at", "until"), "") | {"by": [""]}
    schedule = dict.fromkeys(("name", "first", "last", "count", "reason"), "")
    sample = notice.to_plain()
    sample |= {"run": run, "approval": approval, "schedule": schedule}
    return sample


def _is_json(body: bytes) -> bool:
    try:
        bounded_loads(body)
    except ValueError:
        return False
    return True
