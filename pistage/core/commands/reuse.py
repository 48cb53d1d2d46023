"""The Raft command for result reuse, which decides whether tasks with `reuse` need to run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

from pistage.core.field_versions import Since
from pistage.value import Frozen, Tagged, field


class ReuseDecision(Frozen):
    """The leader's decision on whether a task can reuse an earlier result instead of running.

    If it can, `source_id` is the run that has the result. Otherwise `reason` explains why not.

    - `key` is the reuse key, a digest of the task's inputs. If it is empty, the task neither stores nor invalidates a
      result.
    - `files` is for a run of a local working tree. It is the digest of the files from which the key was computed. The
      agent must report the same digest for its copy of the tree.
    - `inputs` has a digest of each input, so that later runs can report which one changed.
    - `files_key` is the same for all tasks with the same name and checkout. When one of them fails, this key finds the
      results to invalidate.
    - If `failure` is set, the task fails with that reason without running.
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
    is_merged: Annotated[bool, Since(6)] = False  # the leader has proven that `source_id` is of a merged pull request


class DecideReuse(Tagged, tag="decide_reuse", since=5):
    """Apply the leader's decisions on result reuse: finish the tasks that can reuse an earlier result, and queue the
    others.

    A task whose earlier result was deleted in the meantime is queued too.
    """

    at: int = 0
    decisions: tuple[ReuseDecision, ...]
