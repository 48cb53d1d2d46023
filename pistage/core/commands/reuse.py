"""The Raft command for result reuse, which decides whether tasks with `reuse` need to run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

from pistage.core.field_versions import Since
from pistage.value import Frozen, Tagged, field


class ReuseDecision(Frozen):
    """The leader's decision on whether a task can reuse an earlier result.

    It is a hit if `source_id` names the run that has the result, and otherwise a miss, explained by `reason`. Without a
    `key`, the task neither stores nor invalidates a result. `files` is the digest that the agent must report for a
    working tree. `inputs` are stored to explain later misses. Tasks with the same name and checkout share a
    `files_key`, which a failure uses to find the results to invalidate. With a `failure`, the task fails without
    running.
    """

    run_id: str
    position: int
    key: str = ""
    source_id: str = ""
    reason: str = ""
    files: str = ""
    inputs: Mapping[str, str] = field(default_factory=dict)
    files_key: Annotated[str, Since(6)] = ""
    patterns: Annotated[tuple[str, ...], Since(6)] = ()  # the `reuse.paths` patterns that select files
    failure: Annotated[str, Since(6)] = ""
    notes: Annotated[tuple[str, ...], Since(6)] = ()  # added to the run if the result is reused


class DecideReuse(Tagged, tag="decide_reuse", since=5):
    """Apply reuse decisions: finish the tasks that are hits and queue the misses.

    A hit becomes a miss if its result was deleted in the meantime.
    """

    at: int = 0
    decisions: tuple[ReuseDecision, ...]
