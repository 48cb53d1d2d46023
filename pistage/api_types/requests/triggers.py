"""Bodies of requests about schedules, webhooks and receivers of notices."""

from __future__ import annotations

from collections.abc import Collection
from typing import Annotated, Any, Final, Literal

from pydantic import BeforeValidator, Field

from pistage.api_types.requests.common import Body, Parameters, RunSource, parameters_in
from pistage.core import limits
from pistage.core.notices import ENDS_DEFAULT, ON_APPROVAL, End, Receiver

_PIPELINES_MAX: Final = 100


def _with_parameters(schedule: object) -> object:
    return (
        schedule | {"with": parameters_in(schedule["with"])}
        if isinstance(schedule, dict) and "with" in schedule
        else schedule
    )


class ScheduleBody(RunSource):
    """What a schedule runs, and when: `schedule` is the same as in a definition."""

    start_node: str | None = Field(None, max_length=limits.NAME_CHARS_MAX)
    schedule: Annotated[dict[str, Any], BeforeValidator(_with_parameters)]


class WebhookBody(RunSource):
    """What deliveries run, and which of their values it uses."""

    inputs: dict[str, str] = Field(default_factory=dict)
    parameters: Parameters = Field(default_factory=dict, alias="with")
    when: dict[str, Any] = Field(default_factory=dict)
    events: list[str] = Field(default_factory=list)
    window_s: float | None = Field(None, ge=0, le=1e9)
    untrusted: bool | dict[str, Any] = False
    changes: list[str] = Field(default_factory=list)
    secret: str | None = Field(
        None, min_length=limits.WEBHOOK_SECRET_CHARS_MIN, max_length=limits.WEBHOOK_SECRET_CHARS_MAX, repr=False
    )


class ReceiverBody(Body):
    """Where notices go, for which runs, and what they contain."""

    url: str = Field(max_length=limits.NOTICE_URL_CHARS_MAX)
    on: list[Literal["succeeded", "failed", "cancelled", "lost", "always", "approval"]] | None = Field(
        None, min_length=1, max_length=10
    )
    pipelines: list[str] | None = Field(None, max_length=_PIPELINES_MAX)
    body: str = Field("", max_length=limits.NOTICE_TEMPLATE_BYTES_MAX)
    headers: dict[str, str] = Field(default_factory=dict)
    secret: str = ""
    allows_untrusted: bool = False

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
            allows_untrusted=self.allows_untrusted,
        )
