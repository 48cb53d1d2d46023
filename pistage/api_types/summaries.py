"""Response types for summaries: the Markdown that steps write to $PISTAGE_SUMMARY."""

from typing import Any, NotRequired, TypedDict


class StepSummary(TypedDict, total=False):
    """What the steps of a task's last attempt wrote to $PISTAGE_SUMMARY, with secrets masked."""

    task: str
    markdown: str  # untrusted text; empty if the run's other summaries had already reached the limit
    is_truncated: bool
    is_reused: bool  # the task ran in an earlier run: its result was reused, or a retry kept it
    blocks: NotRequired[list[dict[str, Any]]]  # with ?blocks=1: a tree of {"tag", "children"} without HTML or images
