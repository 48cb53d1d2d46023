"""Notices about runs: their receivers, retries, and the validation of URLs, headers and secrets."""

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
    """How a run ends; the same words as its states."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"
    LOST = "lost"


#: The ends that cause a notice by default. To its owner a lost run is a failure, too.
ENDS_DEFAULT: Final = (End.FAILED, End.LOST)
#: The word in `on` for a task that waits for an approval. It is no end, so `always` does not include it.
ON_APPROVAL: Final = "approval"
#: How the body of a notice is made if there is no template.
NoticeFormat = Literal["json", "slack", "teams", "discord", "mattermost"]


class NoticeEvent(StrEnum):
    """More words in `on`, which `always` does not include either."""

    FIXED = "fixed"  # a run has succeeded, and the one before it had failed
    MISSED = "missed"  # a time of a schedule has made no run


class Notify(Frozen):
    """An item of `notify` in a definition: send a notice to the receiver called `to`, or to `url`, after these ends.

    Without `on` those of the receiver apply, else failed and lost. Without `body` that of the receiver, else a JSON
    body. `on_approval` is a part of `on`: a task waits for an approval.
    """

    to: str = ""
    url: Hidden[str] = ""
    on: tuple[End, ...] = ()
    body: str = ""
    on_approval: Annotated[bool, Since(4)] = False
    on_events: Annotated[tuple[NoticeEvent, ...], Since(5)] = ()


class Receiver(Frozen):
    """A receiver of notices about runs of a project: of all pipelines (None), or of those in `pipelines`.

    Definitions that name it in `notify` also send notices to it. `url`, `headers` and `secret` may contain credentials:
    they are never logged or shown. Once these are sealed, `kept_as` is the project and the name of the secret that has
    them, and what is left here is for people.
    """

    url: Hidden[str]
    on: tuple[End, ...] = ENDS_DEFAULT
    pipelines: tuple[str, ...] | None = None
    body: str = ""
    headers: Hidden[Mapping[str, str]] = field(default_factory=dict)
    secret: Hidden[str] = ""
    kept_as: tuple[str, str] | None = None
    on_approval: Annotated[bool, Since(4)] = False  # it is also told when a task waits for an approval
    allows_untrusted: Annotated[bool, Since(5)] = False  # strangers may name it, and so write what is sent
    on_events: Annotated[tuple[NoticeEvent, ...], Since(5)] = ()
    format: Annotated[NoticeFormat, Since(5)] = "json"  # of a body without a template

    def is_told_of(self, pipeline: str, end: str) -> bool:
        """Whether it gets a notice about this end, or another word of `on`, without being named by the definition."""
        return end in occasions_of(self) and (self.pipelines is None or pipeline in self.pipelines)


def occasions_of(target: Notify | Receiver) -> tuple[str, ...]:
    """Its `on` as people write it: the ends, ON_APPROVAL, and the other events."""
    return (*target.on, *[ON_APPROVAL] * target.on_approval, *target.on_events)


def without_events(notifies: tuple[Notify, ...]) -> tuple[Notify, ...]:
    """What masters before version 5 can read of them. One that asks for nothing else is left out."""
    return tuple(replace(one, on_events=()) for one in notifies if one.on or one.on_approval or not one.on_events)


class MissedTimes(Frozen):
    """Times of a schedule, from `first` to `last`, that made no run. `notify` is that of its pipeline."""

    schedule: str
    timezone: str
    pipeline: str
    first: int
    last: int
    count: int | None  # None: more than were counted
    reason: str
    notify: tuple[Notify, ...] = ()


class NoticeState(StrEnum):
    """The state of a notice, also as the result of a try."""

    WAITING = "waiting"  # for its next try
    DELIVERED = "delivered"
    GIVEN_UP = "given_up"


def state_after_answer(status: int) -> NoticeState:
    """The state after an HTTP status: 2xx is delivered, temporary errors are retried, all others give up."""
    if 200 <= status < 300:
        return NoticeState.DELIVERED
    return NoticeState.WAITING if status >= 500 or status in (408, 425, 429) else NoticeState.GIVEN_UP


def retry_delay_ms(tries: int, share: float, asked_ms: int | None = None) -> int:
    """The delay after so many tries: 1 s, four times as long each time, up to 10 min, plus or minus a fifth.

    `share` is a random number from 0 to 1. `asked_ms` is the delay that the receiver asked for, at most an hour.
    """
    longest: int = limits.NOTICE_WAIT_MIN_MS << 2 * min(tries - 1, 30)
    wait = round(min(limits.NOTICE_WAIT_MAX_MS, longest) * (0.8 + 0.4 * share))
    return wait if asked_ms is None else max(wait, min(asked_ms, limits.NOTICE_RETRY_AFTER_MAX_MS))


_NOT_IN_URL: Final = re.compile(r"[^\x21-\x7e]|[\"<>\\^`{|}]")
#: Stricter than any URL parser, so that all of them find the same host.
_PLACE: Final = re.compile(r"(?:\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9_.-]+)(?::[0-9]{1,5})?")
_FIELD_NAME: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,100}")
_FIELD_VALUE: Final = re.compile(r"[\x20-\x7e\t]*")
#: Headers of the connection, with which a request could be split into two. `x-pistage-…` is refused, too: it would let
#: users imitate the headers of a notice.
_FIELDS_TAKEN: Final = frozenset(
    {"host", "content-length", "transfer-encoding", "connection", "keep-alive", "te", "trailer", "upgrade", "expect"}
)


def problem_of_url(url: str) -> str | None:
    """Why a URL is invalid for notices; None if it is valid. Whether its address is allowed is not checked here."""
    if len(url) > limits.NOTICE_URL_CHARS_MAX:
        return f"has {len(url)} characters; at most {limits.NOTICE_URL_CHARS_MAX} are allowed"
    if _NOT_IN_URL.search(url):
        return "holds a character that does not belong into a URL"
    try:
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            return "is not of the form https://host/path"
        return _problem_of_place(parts, parts.hostname)
    except ValueError:
        return "cannot be read as a URL"


def _problem_of_place(parts: SplitResult, host: str) -> str | None:
    if "@" in parts.netloc:
        return "holds a user or a password, which belong into a header"
    if parts.port == 0:
        return "has the port 0"
    if parts.fragment:
        return "has a fragment, which is never sent to a server"
    if not _PLACE.fullmatch(parts.netloc) or any(len(label) > 63 for label in host.split(".")):
        return "has no host in it"
    try:
        literal_in(host)
    except ValueError:
        return "has a host that is neither a name nor an address; write addresses as 192.0.2.7 or [2001:db8::7]"
    return None


def redacted_url(url: str) -> str:
    """The part of a URL that people may see. Its path and query may contain credentials."""
    parts = urlsplit(url)
    rest = "…" if parts.path.strip("/") or parts.query else ""
    return f"{parts.scheme}://{parts.netloc}/{rest}"


def problem_of_headers(headers: Mapping[str, str]) -> str | None:
    """Why headers are invalid; None if they are valid."""
    if len(headers) > limits.NOTICE_HEADERS_MAX:
        return f"there are {len(headers)} headers; at most {limits.NOTICE_HEADERS_MAX} are allowed"
    if sum(len(name) + len(value) for name, value in headers.items()) > limits.NOTICE_HEADERS_BYTES_MAX:
        return f"the headers are larger than {limits.NOTICE_HEADERS_BYTES_MAX} bytes"
    if len({name.lower() for name in headers}) < len(headers):
        return "two headers have one name"
    problems = (_problem_of_header(name, value) for name, value in headers.items())
    return next((problem for problem in problems if problem is not None), None)


def _problem_of_header(name: str, value: str) -> str | None:
    if not _FIELD_NAME.fullmatch(name):
        return f"{name[:40]!r} is not the name of a header"
    if name.lower() in _FIELDS_TAKEN or name.lower().startswith(("x-pistage-", "proxy-")):
        return f"the header {name} cannot be set"
    return None if _FIELD_VALUE.fullmatch(value) else f"the header {name} holds a character that no header can hold"


def problem_of_secret(secret: str) -> str | None:
    """Why a secret is invalid; None if it is valid. "" means that notices are not signed."""
    if not secret:
        return None
    if not limits.MASK_CHARS_MIN <= len(secret) <= limits.NOTICE_SECRET_CHARS_MAX:
        return f"the secret must have {limits.MASK_CHARS_MIN} to {limits.NOTICE_SECRET_CHARS_MAX} characters"
    return None if secret.isprintable() else "the secret holds a character that cannot be shown on one line"
