"""API response types for step logs and log searches in the JSON Lines format."""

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
    """A raw chunk of a step's stdout or stderr.

    It has `text`, or base64 `data` if the chunk is not valid UTF-8 on its own.
    """

    number: int
    offset: int
    text: NotRequired[str]
    data: NotRequired[str]


class PrintedGap(_Printed, total=False):
    """An item in a log response that marks missing output of a step, with the reason why it is missing."""

    number: int
    offset: int
    missing: int | None
    reason: str
    text: str


class PrintedLine(_Printed, total=False):
    """One log line, or part of a long line. Searches across several runs also identify the run."""

    line: int
    text: str
    is_cut: NotRequired[bool]
    is_open: NotRequired[bool]
    run: NotRequired[str]
    name: NotRequired[str]
    number: NotRequired[int]


class UnreadRun(TypedDict, total=False):
    """A run whose logs could not be searched, with the reason."""

    kind: str
    run: str
    name: str
    number: int
    text: str


class SearchEnd(TypedDict, total=False):
    """The last object in a log search response: the number of runs searched, and the cursor for the next page."""

    kind: str
    next: str | None
    runs: int
