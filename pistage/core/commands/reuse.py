"""The command that decides whether tasks with `reuse` have to run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

from pistage.core.field_versions import Since
from pistage.value import Frozen, Tagged, field


class ReuseDecision(Frozen):
    """A hit if it names the run that has the result, else a miss with its `reason`.

    Without a `key` the task neither leaves a result nor removes one. `files` is the digest that an agent must report
    for a working tree. `inputs` explain later misses. Tasks with the same name and checkout have the same `files_key`,
    by which a failure finds the results that it ends. With a `failure` the task fails without running.
    """

    run_id: str
    position: int
    key: str = ""
    source_id: str = ""
    reason: str = ""
    files: str = ""
    inputs: Mapping[str, str] = field(default_factory=dict)
    files_key: Annotated[str, Since(6)] = ""
    patterns: Annotated[tuple[str, ...], Since(6)] = ()  # those of `reuse.paths` that select files in a working tree
    failure: Annotated[str, Since(6)] = ""
    notes: Annotated[tuple[str, ...], Since(6)] = ()  # for the run, if the hit is taken


class DecideReuse(Tagged, tag="decide_reuse", since=5):
    """End or queue the tasks whose keys are due. A hit whose result is gone by now is a miss."""

    at: int = 0
    decisions: tuple[ReuseDecision, ...]
