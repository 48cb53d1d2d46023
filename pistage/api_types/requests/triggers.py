"""Bodies of requests about schedules, webhooks and receivers of notices."""

from __future__ import annotations

from collections.abc import Collection
from typing import Annotated, Any, Final, Literal

from msgspec import Meta

from pistage.api_types.requests.common import Body, Parameters, RunSource, parameters_in
from pistage.core import limits
from pistage.core.notices import ENDS_DEFAULT, ON_APPROVAL, End, NoticeEvent, NoticeFormat, Receiver
from pistage.validation import BeforeValidator
from pistage.value import Hidden, field

_PIPELINES_MAX: Final = 100


def _with_parameters(schedule: object) -> object:
    return (
        schedule | {"with": parameters_in(schedule["with"])}
        if isinstance(schedule, dict) and "with" in schedule
        else schedule
    )


class ScheduleBody(RunSource):
    """What a schedule runs, and when: `schedule` is the same as in a definition."""

    start_node: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None = None
    schedule: Annotated[dict[str, Any], BeforeValidator(_with_parameters)]


class ScheduleRunBody(Body):
    """The past time that a run of a schedule is for, and parameters in place of the schedule's."""

    at: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None = None
    parameters: Parameters = field(default_factory=dict, name="with")


class BackfillBody(Body):
    """A range of dates in the time zone of a schedule, and which of its times to run."""

    first_day: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] = field(name="from")
    last_day: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] = field(name="to")
    only: Literal["missing", "failed"] | None = None
    parallel: Annotated[int, Meta(ge=1, le=limits.BACKFILL_PARALLEL_MAX)] = 1
    dry_run: bool = False
    stop_on_failure: bool = False
    resume: bool = False


class WebhookBody(RunSource):
    """What deliveries run, and which of their values it uses."""

    inputs: dict[str, str] = field(default_factory=dict)
    parameters: Parameters = field(default_factory=dict, name="with")
    when: dict[str, Any] = field(default_factory=dict)
    events: list[str] = field(default_factory=list)
    window_s: Annotated[float, Meta(ge=0, le=1e9)] | None = None
    untrusted: bool | dict[str, Any] = False
    changes: list[str] = field(default_factory=list)
    secret: Hidden[
        Annotated[str, Meta(min_length=limits.WEBHOOK_SECRET_CHARS_MIN, max_length=limits.WEBHOOK_SECRET_CHARS_MAX)]
        | None
    ] = None


class ReceiverBody(Body):
    """Where notices go, for which runs, and what they contain."""

    url: Annotated[str, Meta(max_length=limits.NOTICE_URL_CHARS_MAX)]
    on: (
        Annotated[
            list[Literal["succeeded", "failed", "cancelled", "lost", "always", "approval", "fixed", "missed"]],
            Meta(min_length=1, max_length=10),
        ]
        | None
    ) = None
    pipelines: Annotated[list[str], Meta(max_length=_PIPELINES_MAX)] | None = None
    body: Annotated[str, Meta(max_length=limits.NOTICE_TEMPLATE_BYTES_MAX)] = ""
    headers: Hidden[dict[str, str]] = field(default_factory=dict)
    secret: Hidden[str] = ""
    allows_untrusted: bool = False
    format: NoticeFormat | None = None  # of a body without a template; by default the URL tells

    @property
    def receiver(self) -> Receiver:
        on: Collection[str] = self.on or ENDS_DEFAULT
        ends = tuple(end for end in End if end in on or "always" in on)
        pipelines = None if self.pipelines is None else tuple(sorted(set(self.pipelines)))
        return Receiver(
            url=self.url,
            on=ends,
            pipelines=pipelines,
            body=self.body,
            headers=self.headers,
            secret=self.secret,
            on_approval=ON_APPROVAL in on,
            on_events=tuple(event for event in NoticeEvent if event in on),
            format=self.format or "json",
            allows_untrusted=self.allows_untrusted,
        )
