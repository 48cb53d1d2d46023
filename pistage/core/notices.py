"""Notifications about runs ("notices" in identifiers): notification channels, the retry policy, and validation of URLs,
headers and signing secrets.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Annotated, Final, Literal
from urllib.parse import SplitResult, urlsplit

from pistage.core import limits
from pistage.core.field_versions import Since
from pistage.core.ssrf import literal_in
from pistage.value import Frozen, Hidden, field, replace


class End(StrEnum):
    """The result of a finished run. The values match those of `State`."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"
    LOST = "lost"


#: The results that send a notification by default. For its owner, a lost run is a failure too.
ENDS_DEFAULT: Final = (End.FAILED, End.LOST)
#: The value of `on` for a task that is waiting for an approval. It is not a run result, so `always` does not include
#: it.
ON_APPROVAL: Final = "approval"
#: The event of a notification about a deployment that a pause holds back. `ON_APPROVAL` subscribes to it.
DEPLOYMENT_PAUSED: Final = "deployment.paused"
#: The format of a notification's body when there is no template.
NoticeFormat = Literal["json", "slack", "teams", "discord", "mattermost"]


class NoticeEvent(StrEnum):
    """An event, other than a run result, that a notification can subscribe to with its key `on`.

    The value `on: always` does not include these events.
    """

    FIXED = "fixed"  # a run succeeded after the previous run had failed
    MISSED = "missed"  # an occurrence of a schedule did not start a run


class Notify(Frozen):
    """An entry of `notify` in a pipeline file: a notification to send to the channel named `to`, or to `url`.

    - `on` lists the run results to report. It defaults to the channel's setting, or else to failed and lost runs.
    - `body` defaults to the channel's template, or else to a JSON body.
    - `on_approval` is true if `on` in the pipeline file also lists `approval`.
    """

    to: str = ""
    url: Hidden[str] = ""
    on: tuple[End, ...] = ()
    body: str = ""
    on_approval: Annotated[bool, Since(4)] = False
    on_events: Annotated[tuple[NoticeEvent, ...], Since(5)] = ()


class Receiver(Frozen):
    """A notification channel ("receiver" in identifiers): a URL that is notified about a project's runs.

    The channel covers the pipelines in `pipelines`, or all pipelines if `pipelines` is None. A pipeline can also name
    the channel in its key `notify`.

    `url`, `headers` and `secret` may contain credentials, so they are never logged or shown. Once these three have been
    encrypted and stored as a secret, `kept_as` holds the project and name of that secret. The three fields then hold
    values for display only.
    """

    url: Hidden[str]
    on: tuple[End, ...] = ENDS_DEFAULT
    pipelines: tuple[str, ...] | None = None
    body: str = ""
    headers: Hidden[Mapping[str, str]] = field(default_factory=dict)
    secret: Hidden[str] = ""
    kept_as: tuple[str, str] | None = None
    on_approval: Annotated[bool, Since(4)] = False  # also notify when a task is waiting for an approval
    # Untrusted runs may name the channel, so external contributors can control the message.
    allows_untrusted: Annotated[bool, Since(5)] = False
    on_events: Annotated[tuple[NoticeEvent, ...], Since(5)] = ()
    format: Annotated[NoticeFormat, Since(5)] = "json"  # body format when there is no template

    def is_told_of(self, pipeline: str, end: str) -> bool:
        """Return whether this notification channel subscribes to a certain result or event of `pipeline`.

        `end` names the result or event, such as `failed` or `fixed`. Only the channel's own settings are considered,
        not the key `notify` in the pipeline file.
        """
        return end in occasions_of(self) and (self.pipelines is None or pipeline in self.pipelines)


def occasions_of(target: Notify | Receiver) -> tuple[str, ...]:
    """Return everything that a notification channel or `notify` entry subscribes to, as users write it under `on`.

    The values are run results such as `failed`, then `approval`, then other events such as `fixed`.
    """
    approval = (ON_APPROVAL,) if target.on_approval else ()
    return (*target.on, *approval, *target.on_events)


def without_events(notifies: tuple[Notify, ...]) -> tuple[Notify, ...]:
    """Make a pipeline's `notify` entries readable for older masters (before command version 5).

    This removes the subscriptions to events such as `fixed` and `missed`. An entry that subscribes to nothing else is
    dropped.
    """
    kept = []
    for notify in notifies:
        has_only_events = notify.on_events and not (notify.on or notify.on_approval)
        if not has_only_events:
            kept.append(replace(notify, on_events=()))
    return tuple(kept)


class MissedTimes(Frozen):
    """The occurrences of a schedule, from `first` to `last`, that did not start a run.

    `notify` holds the notification settings of the schedule's pipeline.
    """

    schedule: str
    timezone: str
    pipeline: str
    first: int
    last: int
    count: int | None  # None if there were too many to count
    reason: str
    notify: tuple[Notify, ...] = ()
    is_stalled: Annotated[bool, Since(7)] = False  # the schedule keeps skipping, which counts as a failure


class NoticeState(StrEnum):
    """The delivery state of a notification. It also serves as the result of one delivery attempt."""

    WAITING = "waiting"  # waiting for the next delivery attempt
    DELIVERED = "delivered"
    GIVEN_UP = "given_up"


#: The error codes and phrases with which chat services reject a message. `explanation_in` returns the first match, so a
#: phrase must come before any shorter one that it contains.
_EXPLANATIONS: Final = (
    *("no_service_id", "no_service", "no_active_hooks", "no_team", "no_text", "team_disabled", "invalid_token"),
    *("invalid_payload", "invalid_blocks", "action_prohibited", "channel_not_found", "channel_is_archived"),
    *("posting_to_general_channel_denied", "Unknown Webhook", "Invalid Webhook Token", "Invalid Form Body"),
    *("WorkflowTriggerIsNotEnabled", "WorkflowNotFound", "AuthorizationFailed", "Invalid webhook", "chat not found"),
    *("bot was blocked", "bot was kicked", "PERMISSION_DENIED", "INVALID_ARGUMENT"),
)


def state_after_answer(status: int) -> NoticeState:
    """Return a notification's state after an HTTP response: delivered on 2xx, retried on temporary errors, else given
    up.
    """
    if 200 <= status < 300:
        return NoticeState.DELIVERED
    is_temporary = status >= 500 or status in (408, 425, 429)  # Request Timeout, Too Early, Too Many Requests
    return NoticeState.WAITING if is_temporary else NoticeState.GIVEN_UP


def explanation_in(response_body: bytes) -> str:
    """Return a chat service's reason for rejecting a notification, or "" if the body has none of the known ones.

    Other text is never shown: it may repeat the secret URL, or come from an internal server.
    """
    return next((known for known in _EXPLANATIONS if known.lower().encode() in response_body.lower()), "")


def retry_delay_ms(tries: int, share: float, asked_ms: int | None = None) -> int:
    """Return the backoff delay after `tries` delivery attempts.

    The delay starts at 1 s and quadruples up to 10 minutes, with 20 % jitter in either direction. `share` is a random
    number from 0 to 1. `asked_ms` is the delay that the recipient requested, up to one hour, and is a minimum.
    """
    quadruplings = min(tries - 1, 30)
    uncapped_ms: int = limits.NOTICE_WAIT_MIN_MS << (2 * quadruplings)  # each shift by two bits multiplies by four
    jitter = 0.8 + 0.4 * share
    backoff_ms = round(min(limits.NOTICE_WAIT_MAX_MS, uncapped_ms) * jitter)
    if asked_ms is None:
        return backoff_ms
    return max(backoff_ms, min(asked_ms, limits.NOTICE_RETRY_AFTER_MAX_MS))


#: Anything other than printable ASCII, and the punctuation that a URL must percent-encode.
_NOT_IN_URL: Final = re.compile(r"[^\x21-\x7e]|[\"<>\\^`{|}]")
#: A host and an optional port, such as `example.com` or `[::1]:8080`. It is stricter than any URL parser, so that all
#: parsers agree on the host.
_HOST_AND_PORT: Final = re.compile(r"(?:\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9_.-]+)(?::[0-9]{1,5})?")
_FIELD_NAME: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,100}")
_FIELD_VALUE: Final = re.compile(r"[\x20-\x7e\t]*")
#: Connection-level headers, which would allow request smuggling. `x-pistage-…` headers are rejected too, because they
#: would let users imitate the headers that Pistage sets on a notification.
_FIELDS_TAKEN: Final = frozenset(
    {"host", "content-length", "transfer-encoding", "connection", "keep-alive", "te", "trailer", "upgrade", "expect"}
)


def problem_of_url(url: str) -> str | None:
    """Return the reason why `url` is not a valid notification URL, or None.

    The SSRF check of its address is done elsewhere.
    """
    if len(url) > limits.NOTICE_URL_CHARS_MAX:
        return f"has {len(url)} characters; at most {limits.NOTICE_URL_CHARS_MAX} are allowed"
    if _NOT_IN_URL.search(url):
        return "contains a character that is not allowed in a URL"
    try:
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            return "is not of the form https://host/path"
        return _problem_of_parts(parts, parts.hostname)
    except ValueError:
        return "cannot be read as a URL"


def _problem_of_parts(parts: SplitResult, host: str) -> str | None:
    if "@" in parts.netloc:
        return "contains a user name or password; put credentials in a header instead"
    if parts.port == 0:
        return "has the port 0"
    if parts.fragment:
        return "has a fragment, which is never sent to a server"
    if not _HOST_AND_PORT.fullmatch(parts.netloc) or any(len(label) > 63 for label in host.split(".")):
        return "has no valid host"
    try:
        literal_in(host)  # called only for its error
    except ValueError:
        return "has a host that is neither a name nor an address; write addresses as 192.0.2.7 or [2001:db8::7]"
    return None


def redacted_url(url: str) -> str:
    """Return `url` without its path and query, which may contain credentials, so that it can be shown to users."""
    parts = urlsplit(url)
    rest = "…" if parts.path.strip("/") or parts.query else ""
    return f"{parts.scheme}://{parts.netloc}/{rest}"


def problem_of_headers(headers: Mapping[str, str]) -> str | None:
    """Return the reason why the custom headers of a notification channel are invalid, or None if they are valid."""
    if len(headers) > limits.NOTICE_HEADERS_MAX:
        return f"there are {len(headers)} headers; at most {limits.NOTICE_HEADERS_MAX} are allowed"
    if sum(len(name) + len(value) for name, value in headers.items()) > limits.NOTICE_HEADERS_BYTES_MAX:
        return f"the headers are larger than {limits.NOTICE_HEADERS_BYTES_MAX} bytes"
    if len({name.lower() for name in headers}) < len(headers):
        return "two headers have the same name"
    problems = (_problem_of_header(name, value) for name, value in headers.items())
    return next((problem for problem in problems if problem is not None), None)


def _problem_of_header(name: str, value: str) -> str | None:
    if not _FIELD_NAME.fullmatch(name):
        return f"{name[:40]!r} is not a valid header name"
    if name.lower() in _FIELDS_TAKEN or name.lower().startswith(("x-pistage-", "proxy-")):
        return f"the header {name} cannot be set"
    return None if _FIELD_VALUE.fullmatch(value) else f"the header {name} contains a character that is not allowed"


def problem_of_secret(secret: str) -> str | None:
    """Return the reason why a signing secret is invalid, or None if it is valid.

    "" means that notifications are unsigned.
    """
    if not secret:
        return None
    if not limits.MASK_CHARS_MIN <= len(secret) <= limits.NOTICE_SECRET_CHARS_MAX:
        return f"the secret must have {limits.MASK_CHARS_MIN} to {limits.NOTICE_SECRET_CHARS_MAX} characters"
    return None if secret.isprintable() else "the secret contains a line break or another unprintable character"
