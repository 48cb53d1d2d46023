"""The JSON lines of output and of searches in it."""

from __future__ import annotations

from typing import NotRequired, TypedDict


class _Printed(TypedDict, total=False):
    kind: str
    task: str
    attempt: int
    attempt_id: str
    step: str
    stream: str
    at: str


class PrintedPiece(_Printed, total=False):
    """Bytes of one stream, as they came: `text`, or `data` in base64 where they are no UTF-8 by themselves."""

    number: int
    offset: int
    text: NotRequired[str]
    data: NotRequired[str]


class PrintedGap(_Printed, total=False):
    """Missing output, and why it is missing."""

    number: int
    offset: int
    missing: int | None
    reason: str
    text: str


class PrintedLine(_Printed, total=False):
    """A line of a stream, or a part of a long one. A search over many runs adds the run."""

    line: int
    text: str
    is_cut: NotRequired[bool]
    is_open: NotRequired[bool]
    run: NotRequired[str]
    name: NotRequired[str]
    number: NotRequired[int]


class UnreadRun(TypedDict, total=False):
    """A run whose output could not be searched, and why."""

    kind: str
    run: str
    name: str
    number: int
    text: str


class SearchEnd(TypedDict, total=False):
    """The last object of a search: how many runs were searched, and the cursor to continue."""

    kind: str
    next: str | None
    runs: int
