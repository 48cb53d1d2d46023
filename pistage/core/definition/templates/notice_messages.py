"""Makes the HTTP message of a notice: its body, from a template or as JSON, its headers and its signature."""

from __future__ import annotations

import hmac
import json
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Final

from pistage.core import limits
from pistage.core.definition.templates.parameter_checks import given_value
from pistage.core.definition.templates.template import parse_template, render
from pistage.core.definition.templates.values import Fuel, TemplateError, Value
from pistage.core.notices import Receiver
from pistage.errors import Code, PistageError
from pistage.value import Frozen

RUN_ENDED: Final = "run.ended"
APPROVAL_ASKED: Final = "approval.asked"
TEST: Final = "test"  # sent on request, about an invented run
_NAMES: Final = frozenset({"event", "run", "tasks", "tasks_left_out", "approval"})
_FUEL_BYTES: Final = 4 * limits.MIB  # of CPU that one body may cost: about a tenth of a second


class NoticeContent(Frozen):
    """The content of a notice, as JSON values. `tasks` has at most 100, first those that did not succeed."""

    event: str
    run: Mapping[str, object]
    tasks: Sequence[Mapping[str, object]]
    tasks_left_out: int = 0
    approval: Mapping[str, object] | None = None  # that is asked for

    def to_plain(self) -> dict[str, object]:
        """The content as the default body has it."""
        return {
            "event": self.event,
            "run": dict(self.run),
            "tasks": [dict(task) for task in self.tasks],
            "tasks_left_out": self.tasks_left_out,
        } | ({} if self.approval is None else {"approval": dict(self.approval)})


def problem_of_body(template: str) -> str | None:
    """Why a template can never make a body; None if it may."""
    if len(template.encode("utf-8", "replace")) > limits.NOTICE_TEMPLATE_BYTES_MAX:
        return f"is larger than {limits.NOTICE_TEMPLATE_BYTES_MAX} bytes"
    try:
        names = parse_template(template, Fuel(_FUEL_BYTES)).names
    except TemplateError as error:
        return f"is no template: {error.message}"
    if "git" in names:
        return "takes 'git', which a notification has as .run.git"
    if strange := sorted(names - _NAMES):
        return f"takes '{strange[0][:40]}', but there are only {', '.join(sorted(_NAMES))}"
    return None


def body_of(told: NoticeContent, template: str) -> bytes:
    """The body, the same each time for one run. PistageError `invalid` if the template cannot be rendered."""
    plain = told.to_plain()
    if not template:
        return json.dumps(plain, ensure_ascii=False, separators=(",", ":")).encode("utf-8", "replace")
    try:
        names: dict[str, Value] = {name: given_value(value) for name, value in ({"approval": {}} | plain).items()}
        fuel = Fuel(_FUEL_BYTES)
        body = render(parse_template(template, fuel), names, fuel).encode("utf-8", "replace")
    except TemplateError as error:
        raise PistageError(Code.INVALID, f"its body cannot be made: {error.message}") from None
    if len(body) > limits.NOTICE_BODY_BYTES_MAX:
        raise PistageError(Code.INVALID, f"its body is larger than {limits.NOTICE_BODY_BYTES_MAX} bytes")
    return body


def headers_of(
    receiver: Receiver, told: NoticeContent, body: bytes, *, delivery: str, at_s: int, agent: str
) -> dict[str, str]:
    """The headers sent with the body.

    `delivery` is the same at each try; `at_s` (Unix seconds) and the signature, which covers it, differ.
    """
    headers = {
        "Content-Type": "application/json" if not receiver.body or _is_json(body) else "text/plain; charset=utf-8",
        "User-Agent": agent,
    }
    taken = {name.lower() for name in receiver.headers}
    headers = {name: value for name, value in headers.items() if name.lower() not in taken} | dict(receiver.headers)
    headers |= {"X-Pistage-Event": told.event, "X-Pistage-Delivery": delivery, "X-Pistage-Timestamp": str(at_s)}
    if receiver.secret:
        headers["X-Pistage-Signature-256"] = signature(receiver.secret, at_s, body)
    return headers


def signature(secret: str, at_s: int, body: bytes) -> str:
    """`sha256=` and the HMAC-SHA-256, in hex, of the timestamp, a dot and the body."""
    return f"sha256={hmac.new(secret.encode(), b'%d.' % at_s + body, sha256).hexdigest()}"


def _is_json(body: bytes) -> bool:
    try:
        json.loads(body)
    except (ValueError, RecursionError):
        return False
    return True
