"""Bodies of requests about runs."""

from __future__ import annotations

import posixpath
import re
from typing import Annotated, Any

from msgspec import Meta

from pistage.api_types.requests.common import Body, Parameters, RunSource
from pistage.core import limits
from pistage.core.limits import PRIORITY_MAX
from pistage.core.model import COUNT_MAX
from pistage.core.retention import AGE_DEFAULT_MS, AGE_MAX_MS, RUNS_MAX, Retention
from pistage.validation import AfterValidator
from pistage.value import field


def _normalised_path(path: str) -> str:
    straight = posixpath.normpath(path)
    if not path.startswith("/") or straight in {"/", "//"} or "\0" in path:
        raise ValueError("expected an absolute path of a directory or file, and not '/'")
    return straight


_AbsolutePath = Annotated[str, Meta(max_length=4096), AfterValidator(_normalised_path)]


#: For how many seconds a step that fails is held; 0 for not at all.
_HoldSeconds = Annotated[int, Meta(ge=0, le=limits.HOLD_MAX_S)]


class MountBody(Body):
    """A directory or file of the agent's host, and its path in the containers."""

    is_lax = True

    source: _AbsolutePath
    target: _AbsolutePath
    read_only: bool = False


_GitName = Annotated[str, Meta(max_length=1000)]


def _commit_prefix(text: str) -> str:
    if text and not re.fullmatch(r"[0-9a-fA-F]{7,64}", text):
        raise ValueError("expected the id of a commit, or at least its first 7 digits")
    return text


class WorkingTreeBody(Body):
    """The working tree that a definition is `file` of, and its other `files`. Only the cluster of a laptop takes it."""

    directory: _AbsolutePath
    file: Annotated[str, Meta(max_length=4096)]
    files: dict[_GitName, Annotated[str, Meta(max_length=limits.COMMIT_FILES_BYTES_MAX)]] = field(default_factory=dict)
    commit: Annotated[str, Meta(pattern="^([0-9a-f]{40}|[0-9a-f]{64})?$")] = ""
    tree: Annotated[str, Meta(max_length=100, pattern="^[^/]*$")] = ""
    branch: _GitName = ""
    default_branch: _GitName = ""
    message: Annotated[str, Meta(max_length=limits.COMMIT_MESSAGE_CHARS_MAX)] = ""
    author: Annotated[str, Meta(max_length=limits.COMMIT_MESSAGE_CHARS_MAX)] = ""


class SubmissionBody(RunSource):
    """`{"action": name, "with": {...}}` or `{"definition": text, "with": {...}}`."""

    parameters: Parameters = field(default_factory=dict, name="with")
    start_node: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None = None
    only: Annotated[tuple[Annotated[str, Meta(max_length=1000)], ...], Meta(max_length=100)] = ()
    mounts: Annotated[tuple[MountBody, ...], Meta(max_length=20)] = ()
    untrusted: bool = False
    fresh: bool = False
    hold_s: _HoldSeconds = 0
    working_tree: WorkingTreeBody | None = None


class RefBody(Body):
    """A `branch` or a `tag`, else the default branch; and with `commit` the first digits of a commit there."""

    # None may be sent empty: a script's unset variable must not release the default branch.
    branch: Annotated[_GitName, Meta(min_length=1)] = ""
    tag: Annotated[_GitName, Meta(min_length=1)] = ""
    commit: Annotated[str, Meta(min_length=1), AfterValidator(_commit_prefix)] = ""


class ManualRunBody(RefBody):
    """`pipeline` is the name of a repository's pipeline, the stem of its file, or the path of that."""

    pipeline: Annotated[str, Meta(min_length=1, max_length=4096)]
    parameters: Parameters = field(default_factory=dict, name="with")
    hold_s: _HoldSeconds = 0
    fresh: bool = False


class BatchRunBody(Body):
    """The input of one run of a batch."""

    parameters: Parameters = field(default_factory=dict, name="with")
    start_node: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None = None


class BatchBody(RunSource):
    """A definition or an action, and the input of each run."""

    runs: Annotated[list[BatchRunBody], Meta(min_length=1, max_length=limits.BATCH_RUNS_MAX)]


class ScriptBody(Body):
    """The keys of a definition that has only a `script`. The planner checks their values."""

    script: Annotated[str, Meta(max_length=limits.SCRIPT_BYTES_MAX)]
    name: str | None = None
    file: str | None = None
    language: str | None = None
    args: list[Any] = field(default_factory=list)
    stdin: str | dict[str, Any] | None = None
    requirements: list[Any] = field(default_factory=list)
    env: dict[str, Any] = field(default_factory=dict)
    image: str | None = None
    timeout: str | int | float | None = None
    queue_timeout: str | int | float | None = None
    retry: int | dict[str, Any] | None = None
    workdir: str | None = None
    user: str | None = None
    resources: dict[str, Any] = field(default_factory=dict)
    agent: str | list[Any] | dict[str, Any] | None = None
    queue: str | None = None
    priority: int | None = None


class RetryBody(Body):
    """What to run again: the whole run, what failed, or everything from a task on."""

    failed: bool = False
    start: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None = field(default=None, name="from")
    hold_s: _HoldSeconds = 0


class ResumeBody(Body):
    """The task whose held steps run again, or fail; `step` is the id of one of them."""

    task: Annotated[str, Meta(max_length=limits.REASON_CHARS_MAX)]
    step: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None = None
    fail: bool = False


class ApprovalBody(Body):
    """The decision on a task that waits for an approval. It names the task, so that a repeat approves no other."""

    task: Annotated[str, Meta(max_length=limits.REASON_CHARS_MAX)]
    reject: bool = False
    parameters: Parameters = field(default_factory=dict, name="with")
    comment: Annotated[str, Meta(max_length=limits.APPROVAL_TEXT_CHARS_MAX)] = ""


class AcceptanceBody(Body):
    """The acceptance of an action. It names the text that was read, so that it accepts no later one."""

    sha256: Annotated[str, Meta(pattern="^[0-9a-f]{64}$")]


class PriorityBody(Body):
    """The priority of a run: higher ones go first."""

    priority: Annotated[int, Meta(ge=0, le=PRIORITY_MAX)]


class RetentionBody(Body):
    """The retention settings of a pipeline; null means no limit."""

    age_s: Annotated[float, Meta(ge=0.001, le=AGE_MAX_MS / 1000)] | None = AGE_DEFAULT_MS / 1000
    bytes_max: Annotated[int, Meta(ge=1, le=COUNT_MAX)] | None = None
    runs_max: Annotated[int, Meta(ge=1, le=RUNS_MAX)] | None = None
    history_age_s: Annotated[float, Meta(ge=0.001, le=AGE_MAX_MS / 1000)] | None = None
    history_runs_max: Annotated[int, Meta(ge=1, le=RUNS_MAX)] | None = None

    def bounds(self, known: Retention) -> Retention:
        """The new settings. Limits for the runs themselves stay as `known` unless the body has them."""
        given = self.model_fields_set
        history_age_ms, history_runs_max = _ms(self.history_age_s), self.history_runs_max
        return Retention(
            age_ms=_ms(self.age_s),
            bytes_max=self.bytes_max,
            runs_max=self.runs_max,
            history_age_ms=history_age_ms if "history_age_s" in given else known.history_age_ms,
            history_runs_max=history_runs_max if "history_runs_max" in given else known.history_runs_max,
        )


def _ms(seconds: float | None) -> int | None:
    return None if seconds is None else round(seconds * 1000)
