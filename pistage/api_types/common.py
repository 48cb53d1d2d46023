"""What the answers of all subjects share: errors, findings and pages."""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict


class Problem(TypedDict, total=False):
    """An error, as RFC 9457 has it: what is wrong, and what to do."""

    type: str
    title: str
    status: int
    code: str
    detail: str
    hint: NotRequired[str]
    findings: NotRequired[list[Finding]]
    used_by: NotRequired[list[Dependent]]


class Finding(TypedDict, total=False):
    """What is wrong with a definition, or odd: where, and what to do."""

    severity: str  # error or warning
    code: str
    message: str
    hint: str | None
    path: str  # the place in the document: uses.main[0].run
    line: NotRequired[int | None]  # None: of a request that is no document
    column: NotRequired[int | None]
    action: NotRequired[str | None]  # whose text it is about; None: the document's own


class Dependent(TypedDict, total=False):
    """A schedule, webhook, rule or definition that uses an action or a receiver."""

    kind: str
    name: str


class Removed(TypedDict, total=False):
    """The dependents of a removed action or receiver."""

    used_by: list[Dependent]


class Page(TypedDict, total=False):
    """One page of a list. `next` is the cursor of the next page, or null."""

    items: list[Any]
    next: str | None
    applied_index: int


class RunCaption(TypedDict, total=False):
    """What tells a run from others of its pipeline."""

    title: str  # "" without the key `title`
    parameters: dict[str, str]  # the first 10 that it was given, each cut to 100 characters; never a secret one
    parameters_left_out: int
    scheduled_at: str | None  # the time of a schedule that it is for, with the offset of the schedule's zone
