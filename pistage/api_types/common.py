"""API response types that many routes share: errors, diagnostics and paginated lists."""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict


class Problem(TypedDict, total=False):
    """An error response in the RFC 9457 problem details format, with an optional hint on how to fix it."""

    type: str
    title: str
    status: int
    code: str
    detail: str
    hint: NotRequired[str]
    remedy: NotRequired[dict[str, Any]]  # the hint as a `code` with fields
    findings: NotRequired[list[Finding]]
    used_by: NotRequired[list[Dependent]]


class Finding(TypedDict, total=False):
    """A diagnostic ("finding"): an error or warning about a pipeline file, with its location and a hint."""

    severity: str  # error or warning
    code: str
    message: str
    hint: str | None
    path: str  # location in the pipeline file, such as uses.main[0].run
    line: NotRequired[int | None]  # None if the diagnostic is about a request, not a pipeline file
    column: NotRequired[int | None]
    action: NotRequired[str | None]  # the action whose source has the problem; None for the pipeline file itself


class Dependent(TypedDict, total=False):
    """A schedule, webhook, `after` rule or pipeline file that uses an action or a notification channel."""

    kind: str
    name: str


class Removed(TypedDict, total=False):
    """The result of removing an action or a notification channel, with the resources that still refer to it."""

    used_by: list[Dependent]


class Page(TypedDict, total=False):
    """One page of a list. `next` is the cursor of the next page, or null."""

    items: list[Any]
    next: str | None
    applied_index: int


class RunCaption(TypedDict, total=False):
    """The fields that distinguish a run from other runs of its pipeline: title, parameters and scheduled time."""

    title: str  # "" if the pipeline has no `title` key
    parameters: dict[str, str]  # the first 10 supplied parameters, each truncated to 100 characters; never secret ones
    parameters_left_out: int
    scheduled_at: str | None  # the scheduled time that the run is for, with the UTC offset of the schedule's time zone
