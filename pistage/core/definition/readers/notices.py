"""Reader for `notify`: the notification channels to inform when a run finishes or waits for an approval."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from pistage.core import limits
from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, Schema, level_of
from pistage.core.definition.document.fields import check_keys, choice_field, name_field, text_field, wrong_kind
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.templates.notice_messages import mistake_in_body, problem_of_body
from pistage.core.notices import End, NoticeEvent, Notify, problem_of_url
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode
from pistage.core.values.scalars import ScalarKind
from pistage.value import replace

#: Keys that may contain credentials. They are allowed only in `pistage notification add`, because anyone who can see a
#: run can read its pipeline file.
_OF_RECEIVERS = ("secret", "headers")
_EXPECTED = "the name of a notification channel, a URL, a mapping with 'to' or 'url', or a list of them"


class _When(StrEnum):
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"
    LOST = "lost"
    ALWAYS = "always"
    APPROVAL = "approval"
    FIXED = "fixed"
    MISSED = "missed"


_END: Final = schemas.choice(_When)
NOTIFY: Final = level_of(
    "notify",
    KeySpec("to", "The name of a notification channel.", schemas.name(), example="ops"),
    KeySpec("url", "The URL to send notifications to.", schemas.text(), example="https://example.com/hook"),
    KeySpec(
        "on",
        "The run results to notify about, `approval`, `fixed` and `missed`.",
        schemas.any_of(_END, schemas.list_of(_END, least=1)),
        default_text="the channel's events, or `failed` and `lost` for a URL",
        example=["failed", "fixed"],
    ),
    KeySpec("body", "A template for the body.", schemas.text(), example="{{ .run.name }} has ended"),
)


def notify_schema() -> Schema:
    either: Schema = {
        "if": {"required": ["to"]},
        "then": schemas.none_of(["url"], "expected either 'to' or 'url'"),
        "else": {"required": ["url"]},
    }
    one = schemas.any_of(schemas.text(), schemas.mapping(NOTIFY) | either)
    return schemas.one_or_many(one, limits.NOTICES_OF_DEFINITION_MAX)


def notify_field(report: DocumentReport, node: Node | None) -> tuple[Notify, ...]:
    """Read the notification targets, in file order. Their templates are not rendered with the run's parameters."""
    if node is None:
        return ()
    items = node.items if isinstance(node, ListNode) else (node,)
    if len(items) > limits.NOTICES_OF_DEFINITION_MAX:
        report.error(
            node,
            "too-many-notices",
            f"there are {len(items)} notifications; a pipeline file has at most {limits.NOTICES_OF_DEFINITION_MAX}",
            "use one notification channel that forwards them",
        )
        return ()
    found: dict[str, Notify] = {}
    for item in items:
        notify = _notify(report, item)
        if notify is None:
            continue
        if (notify.to or notify.url) in found:
            report.error(
                item,
                "same-receiver",
                "this notification channel is listed twice",
                "merge the two, with all results in one 'on'",
            )
        found[notify.to or notify.url] = notify
    return tuple(found.values())


def _notify(report: DocumentReport, item: Node) -> Notify | None:
    """Read one notification target. Return None after an error."""
    if isinstance(item, ScalarNode) and item.kind is ScalarKind.TEXT:
        return _notify_of_text(report, item)
    if not isinstance(item, MapNode):
        wrong_kind(
            report,
            item,
            "notify",
            _EXPECTED,
            "for example, write 'notify: ops', after pistage notification add ops URL",
        )
        return None
    _check_keys_of_mapping(report, item)
    return _notify_of_mapping(report, item)


def _notify_of_text(report: DocumentReport, item: ScalarNode) -> Notify | None:
    """Read the short form, which is a URL or the name of a notification channel."""
    if "://" in item.text:
        url = _url(report, item)
        return None if url is None else Notify(url=url)
    name = name_field(report, item, item, "notify")
    return None if name is None else Notify(to=name)


def _check_keys_of_mapping(report: DocumentReport, item: MapNode) -> None:
    """Report unknown keys, and the keys that may contain credentials."""
    for key in _OF_RECEIVERS:
        if key in item.entries:
            report.error(
                item.keys[key],
                "not-in-a-document",
                f"'{key}' is secret, but anyone who can see a run can read its pipeline file",
                "add a channel with pistage notification add, and write its name: 'to: NAME'",
            )
    rest = {key: at for key, at in item.keys.items() if key not in _OF_RECEIVERS}
    check_keys(report, replace(item, keys=rest), NOTIFY)


def _notify_of_mapping(report: DocumentReport, item: MapNode) -> Notify | None:
    to = item.get("to")
    url_node = item.get("url")
    if (to is None) == (url_node is None):  # neither or both
        report.error(
            item, "no-receiver", "expected either 'to' or 'url'", "name a notification channel, or write a URL"
        )
        return None
    name = "" if to is None else name_field(report, to, item, "notify.to")
    url = "" if url_node is None else _url(report, url_node)
    words = _on(report, item.get("on"))
    body = _body(report, item.get("body"))
    if name is None or url is None:
        return None
    # The words of `on` fall into three fields: the results of a run (`End`), other events, and approvals.
    on = tuple(end for end in End if _When.ALWAYS in words or _When(end.value) in words)
    events = tuple(event for event in NoticeEvent if _When(event.value) in words)
    return Notify(to=name, url=url, on=on, body=body, on_approval=_When.APPROVAL in words, on_events=events)


def _url(report: DocumentReport, node: Node) -> str | None:
    url = text_field(report, node, "notify.url")
    if url is not None and (problem := problem_of_url(url)) is not None:
        report.error(
            node, "bad-url", f"the URL of a notification {problem}", "for example, write https://example.org/hooks/ci"
        )
        return None
    return url


def _on(report: DocumentReport, node: Node | None) -> list[_When | None]:
    if node is None:
        return []
    items = node.items if isinstance(node, ListNode) else (node,)
    words = [choice_field(report, item, "notify.on", _When) for item in items]
    if isinstance(node, ListNode) and not items:
        report.error(node, "empty", "notify.on is empty", "list some results, or remove 'on'")
    return words


def _body(report: DocumentReport, node: Node | None) -> str:
    body = text_field(report, node, "notify.body")
    if body is None or node is None:
        return ""
    problem = problem_of_body(body)
    if problem is not None:
        hint = "the template can use 'run' and 'tasks': {{ run.name | tojson }}"
        report.error(node, "bad-body", f"notify.body {problem}", hint)
        return body
    mistake = mistake_in_body(body)
    if mistake is not None:
        report.warn(node, "bad-body", f"notify.body {mistake}", "a field that a notification lacks is printed as empty")
    return body
