"""Request bodies for schedules, backfills, webhooks and notification channels."""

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
    """Return a schedule whose `with`, if it has one, is read like the parameters of any other request."""
    if isinstance(schedule, dict) and "with" in schedule:
        return schedule | {"with": parameters_in(schedule["with"])}
    return schedule


class ScheduleBody(RunSource):
    """The action or pipeline file that a schedule runs, and when. `schedule` uses the pipeline file syntax."""

    start_node: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None = None
    schedule: Annotated[dict[str, Any], BeforeValidator(_with_parameters)]


class ScheduleRunBody(Body):
    """A manual run of a schedule: the past occurrence that it is for, and parameters that override the schedule's."""

    at: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None = None
    parameters: Parameters = field(default_factory=dict, name="with")


class BackfillBody(Body):
    """A backfill request: a date range in the schedule's time zone, and which occurrences in it to run."""

    first_day: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] = field(name="from")
    last_day: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] = field(name="to")
    only: Literal["missing", "failed"] | None = None
    parallel: Annotated[int, Meta(ge=1, le=limits.BACKFILL_PARALLEL_MAX)] = 1
    dry_run: bool = False
    stop_on_failure: bool = False
    resume: bool = False


class WebhookBody(RunSource):
    """The settings of a webhook: what its deliveries run, and which payload values it uses."""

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
    """The settings of a notification channel: its URL, the runs and events that it is notified of, and the message
    format.
    """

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
    format: NoticeFormat | None = None  # body format if there is no template; inferred from the URL by default

    @property
    def receiver(self) -> Receiver:
        """Return the channel, with `on` divided into final run states, approval requests and other events."""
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
