"""Request bodies for submitting, retrying, approving and otherwise managing runs."""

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
    normalised = posixpath.normpath(path)
    is_root = normalised in {"/", "//"}  # `normpath` keeps exactly two leading slashes
    if not path.startswith("/") or is_root or "\0" in path:
        raise ValueError("expected an absolute path of a directory or file, and not '/'")
    return normalised


_AbsolutePath = Annotated[str, Meta(max_length=4096), AfterValidator(_normalised_path)]


#: How many seconds a failed step stays paused for debugging; 0 disables pausing.
_HoldSeconds = Annotated[int, Meta(ge=0, le=limits.HOLD_MAX_S)]


class MountBody(Body):
    """A bind mount: a directory or file on the agent's host, and its path in the containers."""

    is_lax = True  # not a field: it lets a request write `read_only` as a string, such as "true"

    source: _AbsolutePath
    target: _AbsolutePath
    read_only: bool = False


_GitName = Annotated[str, Meta(max_length=1000)]
_TreePath = Annotated[str, Meta(max_length=4096)]


def _commit_prefix(text: str) -> str:
    if text and not re.fullmatch(r"[0-9a-fA-F]{7,64}", text):
        raise ValueError("expected the id of a commit, or at least its first 7 digits")
    return text


_CommitId = Annotated[str, Meta(pattern="^([0-9a-f]{40}|[0-9a-f]{64})$")]


class RemoteTreeBody(Body):
    """The repository that an uploaded working tree is a clone of, and the digest of the uploaded bundle.

    A request for a plan needs no `bundle`.
    """

    repository: Annotated[_GitName, Meta(min_length=1)]
    bundle: Annotated[str, Meta(pattern="^([0-9a-f]{64})?$")] = ""
    # The newest commits in the tree's history, among which the masters look for the merge base.
    ancestors: Annotated[tuple[_CommitId, ...], Meta(max_length=limits.TREE_ANCESTORS_MAX)] = ()
    # The command starts several runs, and checks that one of them runs a step. This run then need not.
    has_siblings: bool = False


class TreeFactsBody(Body):
    """The Git facts of a working tree, and the contents of the files that its pipeline file refers to."""

    files: dict[_GitName, Annotated[str, Meta(max_length=limits.COMMIT_FILES_BYTES_MAX)]] = field(default_factory=dict)
    # A full commit id (SHA-1 or SHA-256), or empty.
    commit: Annotated[str, Meta(pattern="^([0-9a-f]{40}|[0-9a-f]{64})?$")] = ""
    # The commit that `git add -A && git commit` would make, which tasks see as HEAD.
    tree_commit: Annotated[str, Meta(pattern="^([0-9a-f]{40}|[0-9a-f]{64})?$")] = ""
    # The name by which the local agent finds the working tree. It is not a Git tree id.
    tree: Annotated[str, Meta(max_length=100, pattern="^[^/]*$")] = ""
    branch: _GitName = ""
    default_branch: _GitName = ""
    message: Annotated[str, Meta(max_length=limits.COMMIT_MESSAGE_CHARS_MAX)] = ""
    author: Annotated[str, Meta(max_length=limits.COMMIT_MESSAGE_CHARS_MAX)] = ""
    simulated: Annotated[str, Meta(max_length=20_000)] = ""  # JSON: the event that templates and variables see


class WorkingTreeBody(TreeFactsBody):
    """A working tree in a local `directory`, which only a cluster on the user's own machine accepts.

    `file` is the path of the pipeline file, and `files` maps the names of other files in the tree to their contents.
    """

    directory: _AbsolutePath
    file: _TreePath


class UploadedTreeBody(TreeFactsBody):
    """A working tree that the user has uploaded for a remote run.

    `file` is the path of the pipeline file, and `files` maps the names of other files in the tree to their contents.
    """

    remote: RemoteTreeBody
    file: _TreePath


class RunOptionsBody(RunSource):
    """The pipeline of a run that is to be started, with its parameters and options."""

    parameters: Parameters = field(default_factory=dict, name="with")
    start_node: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None = None  # the task of `--from`
    # Run only these tasks or matrix jobs, and the tasks that they need.
    only: Annotated[tuple[Annotated[str, Meta(max_length=1000)], ...], Meta(max_length=100)] = ()
    untrusted: bool = False
    fresh: bool = False  # ignore and replace reusable task results, cached tools and cached build layers
    hold_s: _HoldSeconds = 0


class SubmissionBody(RunOptionsBody):
    """A request to start a run: `{"action": name, "with": {...}}` or `{"definition": text, "with": {...}}`."""

    mounts: Annotated[tuple[MountBody, ...], Meta(max_length=20)] = ()
    working_tree: WorkingTreeBody | None = None
    deploy: bool = False  # confirms the deployments of `working_tree`, which are otherwise skipped


class RemoteSubmissionBody(RunOptionsBody):
    """A request to start a remote run: an untrusted run of an uploaded working tree."""

    working_tree: UploadedTreeBody


class RefBody(Body):
    """The part of a request that selects a Git commit by `branch` or `tag`, or else on the default branch.

    `commit` optionally selects a specific commit on that branch or tag, and may be a prefix of the commit id.
    """

    # Empty values are rejected, so that a script with an unset variable does not run on the default branch by accident.
    branch: Annotated[_GitName, Meta(min_length=1)] = ""
    tag: Annotated[_GitName, Meta(min_length=1)] = ""
    commit: Annotated[str, Meta(min_length=1), AfterValidator(_commit_prefix)] = ""


class ManualRunBody(RefBody):
    """A request to start a repository's pipeline manually.

    `pipeline` is the pipeline's name, its file name without the extension, or its file path.
    """

    pipeline: Annotated[str, Meta(min_length=1, max_length=4096)]
    parameters: Parameters = field(default_factory=dict, name="with")
    hold_s: _HoldSeconds = 0
    fresh: bool = False


class BatchRunBody(Body):
    """The parameters of one run in a batch submission."""

    parameters: Parameters = field(default_factory=dict, name="with")
    start_node: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None = None


class BatchBody(RunSource):
    """A batch submission: one pipeline file or action, and the parameters of each run."""

    runs: Annotated[list[BatchRunBody], Meta(min_length=1, max_length=limits.BATCH_RUNS_MAX)]


class ScriptBody(Body):
    """A request to run a single script without a pipeline file.

    The request has the same keys as a pipeline file that consists of one `script`. Their values are validated later,
    when the run's plan is built.
    """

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
    """The part of a run to retry: the whole run, the failed tasks, or everything from a given task onward."""

    failed: bool = False
    start: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None = field(default=None, name="from")
    hold_s: _HoldSeconds = 0


class ResumeBody(Body):
    """A request to resume a task whose failed steps were paused for debugging.

    The paused steps run again, unless `fail` is set, which lets them fail. `step` restricts the request to the step
    with that id.
    """

    task: Annotated[str, Meta(max_length=limits.REASON_CHARS_MAX)]
    step: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None = None
    fail: bool = False


class ApprovalBody(Body):
    """An approval or rejection of a task.

    The task must be named, so that a repeated request cannot approve a different task.
    """

    task: Annotated[str, Meta(max_length=limits.REASON_CHARS_MAX)]
    reject: bool = False
    parameters: Parameters = field(default_factory=dict, name="with")
    comment: Annotated[str, Meta(max_length=limits.APPROVAL_TEXT_CHARS_MAX)] = ""


class AcceptanceBody(Body):
    """A request to mark a version of a registered action (a reusable pipeline) as reviewed.

    The review lets that version use the secrets that are restricted to the action. `sha256` is the hash of the reviewed
    text, so that a later version is not marked by mistake.
    """

    sha256: Annotated[str, Meta(pattern="^[0-9a-f]{64}$")]


class PriorityBody(Body):
    """The new priority of a run. Runs with a higher priority are scheduled first."""

    priority: Annotated[int, Meta(ge=0, le=PRIORITY_MAX)]


class RetentionBody(Body):
    """The retention settings of a pipeline; null means no limit."""

    # The first three limits apply to the logs of runs, and the `history_` limits to the runs themselves.
    age_s: Annotated[float, Meta(ge=0.001, le=AGE_MAX_MS / 1000)] | None = AGE_DEFAULT_MS / 1000
    bytes_max: Annotated[int, Meta(ge=1, le=COUNT_MAX)] | None = None
    runs_max: Annotated[int, Meta(ge=1, le=RUNS_MAX)] | None = None
    history_age_s: Annotated[float, Meta(ge=0.001, le=AGE_MAX_MS / 1000)] | None = None
    history_runs_max: Annotated[int, Meta(ge=1, le=RUNS_MAX)] | None = None

    def bounds(self, known: Retention) -> Retention:
        """Convert this request body to a `Retention` policy.

        A limit that the body omits keeps its value from `known`, the policy that applies so far.
        """
        given = self.model_fields_set
        history_age_ms = _ms(self.history_age_s)
        history_runs_max = self.history_runs_max
        return Retention(
            age_ms=_ms(self.age_s) if "age_s" in given else known.age_ms,
            bytes_max=self.bytes_max if "bytes_max" in given else known.bytes_max,
            runs_max=self.runs_max if "runs_max" in given else known.runs_max,
            history_age_ms=history_age_ms if "history_age_s" in given else known.history_age_ms,
            history_runs_max=history_runs_max if "history_runs_max" in given else known.history_runs_max,
        )


def _ms(seconds: float | None) -> int | None:
    return None if seconds is None else round(seconds * 1000)
