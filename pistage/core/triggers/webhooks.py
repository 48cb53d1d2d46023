"""Webhook triggers: decides which deliveries start a run, and extracts the run's inputs from the payload.

A delivery is one HTTP request to a webhook. This module also decides whether a delivery starts an untrusted run, which
has restricted access, for example for a pull request from a fork.

To prevent injection, a payload value can only become the value of an input. It is never rendered as a template or used
as a name.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from pistage.core import limits
from pistage.core.definition.document.findings import DocumentReport, LintReport, StopError
from pistage.core.definition.inputs.checking import describe_value
from pistage.core.paths.patterns import PathPatternError, clean_pattern
from pistage.core.trigger_settings import WINDOW_DEFAULT_MS, Webhook, problem_of_stored
from pistage.core.triggers.expressions import ExpressionError, PathExpression, find, parse_expression
from pistage.core.triggers.pruning import RepeatedKeyError, prune
from pistage.core.values.json_writer import dumps
from pistage.core.values.nodes import Path, SourcePosition, shortened
from pistage.core.values.parameters import from_stored
from pistage.errors import Code, PistageError

#: The event that a sender uses only to test the connection.
PING: Final = "ping"
_PUSHES: Final = frozenset({"push", "tag_push"})
#: The payload key that describes the pull request, by event: for GitHub and Gitea, and for GitLab.
_REQUESTS: Final = {"pull_request": "pull_request", "merge_request": "object_attributes"}
#: The payload path that a condition tests to detect a pull request from a fork.
_FORK: Final = ("pull_request", "head", "repo", "fork")
#: Payload paths of a pull request's source repository, target repository and branch label.
_ORIGIN: Final = (
    ("pull_request", "head", "repo", "id"),
    ("pull_request", "base", "repo", "id"),
    ("pull_request", "head", "label"),
)
#: In a push that deletes a ref, `after` is a commit id of zeros. `_NO_COMMIT` is a quick test on the whole payload,
#: and `_DELETION` matches the payload once it is pruned to `after`.
_NO_COMMIT: Final = b'"' + b"0" * 40
_DELETION: Final = re.compile(rb'\{\s*"after"\s*:\s*"0{40,64}"\s*\}')
_WINDOW_MIN_MS: Final = 60_000
_WINDOW_MAX_MS: Final = 7 * 24 * 3_600_000


def parse_webhook(
    *,
    inputs: Mapping[str, str],
    parameters: Mapping[str, Any],
    when: Mapping[str, Any],
    events: Sequence[str],
    window_s: float | None,
    untrusted: bool | Mapping[str, Any] = False,
    changes: Sequence[str] = (),
) -> Webhook:
    """Validate the settings of a webhook. Raise an `invalid` error that includes all diagnostics."""
    lint_report = LintReport()
    report = lint_report.for_document()
    try:
        untrusted_conditions = {} if isinstance(untrusted, bool) else untrusted
        _check_size(report, inputs, parameters, {"when": when, "untrusted": untrusted_conditions}, events)
        _check_inputs(report, inputs, parameters)
        when_values = {path: _condition_values(report, "when", path, value) for path, value in when.items()}
        untrusted_values = {
            path: _condition_values(report, "untrusted", path, value) for path, value in untrusted_conditions.items()
        }
        patterns = _parse_changes(report, changes)
        window_ms = _parse_window(report, window_s)
    except StopError:  # `report` raises this at its limit of errors
        raise lint_report.refusal() from None
    if lint_report.errors:
        raise lint_report.refusal()
    return Webhook(
        inputs=dict(inputs),
        parameters=dict(parameters),
        when=when_values,
        events=tuple(events),
        window_ms=window_ms,
        untrusted=untrusted_values or (untrusted is True),  # the conditions, or a boolean if there are none
        changes=patterns,
    )


def reason_to_skip(webhook: Webhook, payload: Mapping[str, Any], event: str | None) -> str | None:
    """Return why a webhook's filters reject an incoming request, or None if the request should start a run."""
    if webhook.events and event not in webhook.events:
        received = "no event" if event is None else f"the event {shortened(event, 40)!r}"
        return f"{received} is none of {', '.join(webhook.events)}"
    for path, wanted in webhook.when.items():
        if not _has_one_of(payload, path, wanted):
            value = find(parse_expression(path), payload).value
            return f"{path} is {describe_value(value)}, which does not match the webhook's 'when'"
    return None


def is_untrusted(webhook: Webhook, payload: Mapping[str, Any], event: str | None = None) -> bool:
    """Return whether the run for a webhook request must be untrusted, for example because of a fork.

    The webhook's `untrusted` setting is a boolean or a set of conditions on the payload, such as
    `pull_request.head.repo.fork=true`. The run is untrusted if any condition is true, or if the payload does not show
    whether the condition is true. The exception is a push, for which conditions on a pull request count as false.
    """
    if isinstance(webhook.untrusted, bool):
        return webhook.untrusted
    for text, wanted in webhook.untrusted.items():
        expression = parse_expression(text)
        if event in _PUSHES and _is_about_absent_pull_request(expression, payload):
            continue  # a push has no pull request, and only members of the repository can push
        if _may_be_true(expression, wanted, payload):
            return True
    return False


def pull_request_in(payload: Mapping[str, Any], event: str | None) -> int | None:
    """Return the ID of the pull request that a webhook payload describes, or None if there is none."""
    key = _REQUESTS.get(event or "", "pull_request")
    found = find(PathExpression((key, "id")), payload).value
    return int(found) if isinstance(found, int) and 0 < found < 2**63 else None


def skips_as_deletion(webhook: Webhook, payload: bytes) -> bool:
    """Return whether to skip a push because it deletes a branch or tag, and the webhook does not handle deletions."""
    if _NO_COMMIT not in payload:
        return False
    if _handles_deletions(webhook):
        return False
    try:
        return _DELETION.fullmatch(prune(payload, [("after",)])) is not None
    except ValueError:  # the payload is invalid, which `relevant_payload` reports
        return False


def relevant_payload(webhook: Webhook, payload: bytes) -> str:
    """Return the part of a JSON payload that the webhook's inputs and conditions use.

    Raise an `invalid` error if the payload is not a JSON object, or repeats a key that is used.
    """
    untrusted_paths = () if isinstance(webhook.untrusted, bool) else webhook.untrusted
    texts = (*webhook.inputs.values(), *webhook.when, *untrusted_paths)
    paths = [parse_expression(text).path for text in texts]
    if webhook.untrusted:  # for `pull_request_in`
        paths += [(key, "id") for key in _REQUESTS.values()]
    if _FORK in paths:  # for `_is_from_elsewhere`
        paths += _ORIGIN
    try:
        return prune(payload, paths).decode()
    except RepeatedKeyError as error:
        message = f"the payload has the key '{shortened(str(error))}' twice"
        raise PistageError(Code.INVALID, message, hint="send it once") from None
    except ValueError:
        raise not_an_object() from None


def not_an_object(cause: str = "") -> PistageError:
    """Build the error for a request body that is not a JSON object."""
    hint = "send {…} as application/json, or as `payload` of a form, as GitHub does"
    return PistageError(Code.INVALID, "the body is not a JSON object", hint=f"{cause}; {hint}" if cause else hint)


def inputs_from(webhook: Webhook, payload: Mapping[str, Any]) -> dict[str, Any]:
    """Build the parameters of a run from a webhook's payload and its fixed parameters.

    Raise an `invalid` error that lists every required value that is missing from the payload.
    """
    lint_report = LintReport()
    report = lint_report.for_document()
    # `written` is added when a webhook is saved. It has the same parameters, with numbers spelled as given (3.10).
    values = from_stored(webhook.parameters, webhook.written)
    for name, text in webhook.inputs.items():
        found = find(parse_expression(text), payload)
        label = f"the input '{shortened(name)}'"
        if found.is_absent:
            message = f"the payload has no {shortened(text, 80)}, which {label} needs"
            report.error(_at("inputs", name), "missing-in-payload", message, f"give a default: {text} ?? null")
        elif not _is_plain(found.value):
            message = f"{shortened(text, 80)}, which {label} needs, is {describe_value(found.value)}"
            report.error(
                _at("inputs", name), "no-value", message, "select a single value in it, or a list of single values"
            )
        elif found.value is not None:
            values[name] = found.value
    if lint_report.errors:
        raise lint_report.refusal()
    return values


def _handles_deletions(webhook: Webhook) -> bool:
    """Return whether a webhook's `when` tests the payload's `deleted` or `after`, or an input reads `deleted`."""
    # An input that reads `after` only asks for the pushed commit, so it does not count.
    inputs_on_deletion = [text for text in webhook.inputs.values() if "deleted" in text]
    expressions = [*webhook.when, *inputs_on_deletion]
    return any(parse_expression(text).path in {("deleted",), ("after",)} for text in expressions)


def _check_size(
    report: DocumentReport,
    inputs: Mapping[str, str],
    parameters: Mapping[str, Any],
    conditions: Mapping[str, Mapping[str, Any]],
    events: Sequence[str],
) -> None:
    """Report settings that are too many or too large, and values that cannot be stored for later runs."""
    for label, entries in {"inputs": inputs, "with": parameters, **conditions}.items():
        count = len(entries)
        if count > limits.INPUTS_MAX:
            report.error(_at(label), "too-many", f"'{label}' has {count} names; the limit is {limits.INPUTS_MAX}")
    if len(events) > limits.WEBHOOK_EVENTS_MAX or any(not 0 < len(event) <= 100 for event in events):
        message = f"'events' can have at most {limits.WEBHOOK_EVENTS_MAX} names of 1 to 100 characters"
        report.error(_at("events"), "bad-events", message)
    if (problem := problem_of_stored([parameters, conditions])) is not None:
        report.error(SourcePosition(), "bad-number", f"in 'with' or 'when', {problem}", "put it in quotes")
    size = len(dumps([inputs, parameters, *conditions.values()]))
    if size > limits.WEBHOOK_CHARS_MAX:
        message = f"'inputs', 'with' and 'when' have {size} characters together; at most {limits.WEBHOOK_CHARS_MAX}"
        report.error(SourcePosition(), "too-large", message, "keep data in files")


def _check_inputs(report: DocumentReport, inputs: Mapping[str, str], parameters: Mapping[str, Any]) -> None:
    """Report invalid expressions, and inputs that also have a fixed value in `parameters` (`with`, to users)."""
    for name, text in inputs.items():
        _check_expression(report, ("inputs", name), text)
        if name in parameters:
            message = f"the input '{shortened(name)}' is both in 'inputs' and in 'with'"
            report.error(_at("inputs", name), "same-name", message, "remove it from one of them")


def _parse_changes(report: DocumentReport, changes: Sequence[str]) -> tuple[str, ...]:
    """Return the valid patterns of `changes` in their normal form, and report the invalid patterns."""
    # `changes` has the same limit as `events`. One extra pattern is enough to tell that there are too many.
    patterns = [_pattern(report, pattern) for pattern in changes[: limits.WEBHOOK_EVENTS_MAX + 1]]
    if len(patterns) > limits.WEBHOOK_EVENTS_MAX:
        report.error(_at("changes"), "too-many", f"'changes' can have at most {limits.WEBHOOK_EVENTS_MAX} patterns")
    return tuple(pattern for pattern in patterns if pattern)


def _parse_window(report: DocumentReport, window_s: float | None) -> int:
    """Return how long duplicate deliveries are detected, in milliseconds. Report an error if that is out of range."""
    window_ms = WINDOW_DEFAULT_MS if window_s is None else round(window_s * 1000)
    if not _WINDOW_MIN_MS <= window_ms <= _WINDOW_MAX_MS:
        span = f"{_WINDOW_MIN_MS // 1000} to {_WINDOW_MAX_MS // 1000} s"
        report.error(_at("window_s"), "bad-window", f"window_s must be {span}, not {window_s:g}", "such as 3600")
    return window_ms


def _check_expression(report: DocumentReport, at: tuple[str, ...], text: str) -> bool:
    try:
        parse_expression(text)
    except ExpressionError as error:
        report.error(_at(*at), "bad-expression", f"the expression '{shortened(text)}' {error.message}", error.hint)
        return False
    return True


def _pattern(report: DocumentReport, text: str) -> str:
    """Return a pattern of `changes` in its normal form. If it is invalid, report an error and return ""."""
    if text.startswith("!"):  # elsewhere this excludes files; here it would be a literal name that never matches
        message = f"the pattern '{shortened(text)}' excludes files"
        report.error(_at("changes"), "bad-pattern", message, "list only files to include, such as web/**")
        return ""
    try:
        return clean_pattern(text)
    except PathPatternError as error:
        report.error(
            _at("changes"), "bad-pattern", f"the pattern '{shortened(text)}' {error}", "for example, write web/**"
        )
        return ""


def _condition_values(report: DocumentReport, key: str, path: str, written: Any) -> tuple[Any, ...]:
    """Validate one condition, such as `{"ref": "refs/heads/main"}`, and return the values that make it true.

    `key` is the setting that has the condition, `when` or `untrusted`. `written` is one value or a list of values.
    """
    _check_expression(report, (key, path), path)
    wanted = tuple(written) if isinstance(written, list) else (written,)
    if not wanted or len(wanted) > limits.INPUT_OPTIONS_MAX or not all(_is_scalar(one) for one in wanted):
        message = f"the value for '{shortened(path)}' must be a string, a number, a boolean, null, or a list of these"
        report.error(_at(key, path), "bad-when", message, 'for example, write {"ref": "refs/heads/main"}')
    return wanted


def _is_scalar(value: object) -> bool:
    return value is None or isinstance(value, str | int | float | bool)


def _is_plain(value: object) -> bool:
    """Return whether a value from a webhook payload can be a run's input: a scalar or a list of scalars."""
    return _is_scalar(value) or (isinstance(value, list) and all(_is_scalar(one) for one in value))


def _has_one_of(payload: Mapping[str, Any], path: str, wanted: Sequence[Any]) -> bool:
    value = find(parse_expression(path), payload).value
    return any(_is_same(value, one) for one in wanted)


def _is_about_absent_pull_request(expression: PathExpression, payload: Mapping[str, Any]) -> bool:
    """Return whether `expression` reads a field of the pull request, although the payload has no pull request."""
    top_key = expression.path[0]
    return top_key in _REQUESTS.values() and top_key not in payload


def _may_be_true(expression: PathExpression, wanted: Sequence[Any], payload: Mapping[str, Any]) -> bool:
    """Return whether the condition "`expression` has one of the `wanted` values" is true or cannot be decided."""
    is_proven_false = _is_other_than(find(expression, payload).value, wanted)
    if not is_proven_false:
        return True
    # A pull request can come from outside the repository even though the payload says that its source is not a fork.
    return expression.path == _FORK and _is_from_elsewhere(payload)


def _is_other_than(value: object, wanted: Sequence[Any]) -> bool:
    """Return whether `value` definitely differs from all `wanted` values.

    Only a value of a wanted type can prove a difference. If true is wanted, the result is True for false, but False for
    an absent value and for the string "false".
    """
    if value is None or not _is_scalar(value):
        return False
    if any(_is_same(value, one) for one in wanted):
        return False
    kinds = {_kind_of(one) for one in wanted if one is not None}
    if not kinds:  # only null is wanted, and a value of any type differs from that
        return True
    return _kind_of(value) in kinds


def _is_from_elsewhere(payload: Mapping[str, Any]) -> bool:
    """Return whether a webhook's pull request comes from anywhere but a branch of the target repository.

    The source may be another repository, such as the parent of a fork. There may also be no source branch: in Gitea,
    anyone with read access can open a pull request by pushing to refs/for/BRANCH ("AGit"). The payload then has an
    empty `label` for the source.
    """
    head, base, label = (find(PathExpression(path), payload).value for path in _ORIGIN)
    return head != base or label == ""


def _kind_of(value: object) -> type:
    """Return the JSON type of a scalar: bool, str, or float for any number."""
    return next((kind for kind in (bool, str) if isinstance(value, kind)), float)


def _is_same(value: object, wanted: object) -> bool:
    """Return whether two values are equal, without treating true as 1 or false as 0 at the top level."""
    return isinstance(value, bool) is isinstance(wanted, bool) and value == wanted


def _at(*parts: str) -> SourcePosition:
    path = Path()
    for part in parts:
        path /= part
    return SourcePosition(path=path)
