"""Queries for the comment in which Pistage reports a pull request's results at the Git provider.

The comment is edited as the runs progress. It is "open" until it is final and needs no further edit.
"""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage.api_types.problems import RunProblems
from pistage.api_types.summaries import StepSummary
from pistage.core import codec
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.model import State
from pistage.core.plans.git import BRANCHES, PullRequest
from pistage.core.plans.plan import PlanWarning
from pistage.core.repositories.head_states import HeadRun, head_state_of
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import artifact_queries, reuse_queries, run_queries
from pistage.master.state.queries.problem_queries import run_problems
from pistage.master.state.queries.repositories import head_queries
from pistage.master.state.queries.summary_queries import run_summaries
from pistage.value import Frozen, field, replace

_BASE_RUNS_MAX: Final = 5  # how many runs of the merge base are searched for a task's coverage
_OPEN: Final = """
SELECT ref FROM pull_comment INDEXED BY pull_comment_open WHERE repository_id = ? AND is_final = 0 ORDER BY fence, ref
"""
_COMMENT: Final = """
SELECT ref, commit_id, pull_request, files, skips, fence, at, problem FROM pull_comment
WHERE repository_id = ? AND ref = ? AND is_final = 0
"""
# `is_asking` means that the run waits for an approval. `is_deploying` means that it has a deployment other than a
# preview (`review/*`). A skipped deployment counts only if it is protected: started from the default branch, or allowed
# by the environment's rule. A unary `+` only keeps SQLite from using an index on that column.
_RUN: Final = f"""
SELECT number, reason, git_ref, git_commit, is_untrusted, finished_at,
  {run_queries.HAS_PRIVATE_FILES} AS has_private_files,
  EXISTS (SELECT 1 FROM approval WHERE run_id = run.id AND approval.state = 'waiting') AS is_asking,
  EXISTS (SELECT 1 FROM deployment WHERE run_id = run.id AND +environment NOT GLOB 'review/*'
          AND (is_protected OR +deployment.state != 'skipped')) AS is_deploying
FROM run WHERE id = ?
"""
_URLS: Final = "SELECT environment, url FROM deployment WHERE run_id = ? AND url != '' ORDER BY position"
_WARNINGS: Final = f"SELECT COALESCE((SELECT {run_queries.WARNINGS} FROM run WHERE id = ?), '[]')"
# Selects the newest trusted, undebugged push runs of a commit. The parameters are the project, the commit, the ref, the
# pipeline file and the repository's id.
_OF_BASE: Final = f"""{head_queries.CHECKED_RUN} WHERE id IN (
  SELECT id FROM run INDEXED BY run_by_commit WHERE project = ?1 AND git_commit = ?2 AND git_ref = ?3 AND git_file = ?4
  AND repository_id = ?5 AND git_event = 'push' ORDER BY id DESC LIMIT {_BASE_RUNS_MAX})
AND is_untrusted IS NULL AND debugged IS NULL
ORDER BY id DESC
"""
_UNPOSTED: Final = """
SELECT commit_id, json_extract(pull_request, '$.number') AS number, is_final, problem FROM pull_comment
WHERE repository_id = ? AND problem != '' ORDER BY fence DESC, ref LIMIT ?
"""


class CommentedRun(Frozen):
    """A run that a comment lists. `file` and `reason` are "" for an untrusted run, whose author chose them."""

    id: str
    number: int
    file: str
    state: State  # queued runs count as running, which saves an edit
    reason: str
    is_waiting: bool  # for an approval
    is_debugged: bool
    is_untrusted: bool
    is_of_other_commit: bool  # it ran for an earlier commit, and `paths` skipped the file for the latest one
    has_details: bool  # the comment shows what its steps reported
    finished_at: int | None


class OpenComment(Frozen):
    """Everything that decides whether a comment has to change. `state` is None without a complete result."""

    pull_request: PullRequest
    commit: str
    fence: int  # the Raft log index of the pull request's last new commit or run
    at: int  # the time of that change
    state: State | None
    runs: tuple[CommentedRun, ...]

    @property
    def unfinished_runs(self) -> set[str]:
        return {run.id for run in self.runs if run.finished_at is None}


class TaskCoverage(Frozen):
    """A task's line coverage in percent. `base` is that of the merge base, if the two are comparable."""

    task: str
    percent: float
    is_partial: bool
    base: float | None = None


class RunDetails(Frozen):
    """What the steps of a trusted run reported. `warnings` are about its pipeline file."""

    problems: RunProblems
    warnings: list[PlanWarning]
    summaries: list[StepSummary]
    coverage: list[TaskCoverage]
    saved_s: list[float]  # one item for each reused task
    excerpts: dict[str, list[str]] = field(default_factory=dict)  # log lines, by failed task
    urls: dict[str, str] = field(default_factory=dict)  # the address of each environment that it has deployed to


async def open_refs(snapshot: Snapshot, repository_id: str) -> list[str]:
    """Return the refs of the pull requests whose comment is not final, the longest waiting first."""
    return [ref for (ref,) in await snapshot.rows(_OPEN, (repository_id,))]


async def open_comment(snapshot: Snapshot, repository: StoredRepository, ref: str) -> tuple[OpenComment, str] | None:
    """Load the state of a pull request's head and the comment's last error, or None if the comment is final."""
    head = await snapshot.row(_COMMENT, (repository.id, ref))
    if head is None:
        return None
    about: PullRequest = codec.from_json(PullRequest, head["pull_request"])
    repository_row = await head_queries.repository(snapshot, repository.project, repository.name)
    assert repository_row is not None  # the comment is deleted with its repository
    # `runs_of_head` expects a row of the table `head`. The comment's row has copies of the columns that it needs.
    runs = await head_queries.runs_of_head(snapshot, repository_row, head)
    # A run that is not current, such as one for an older commit, is not shown. It still tells `head_state_of` that its
    # file needs a run. It is passed as succeeded, so that an old failure does not fail the latest commit.
    counted = [run if run.is_current else replace(run, state=State.SUCCEEDED) for run in runs]
    state = head_state_of(counted, head_queries.due_files(head)).state
    current = dict.fromkeys(run for run in runs if run.is_current)
    comment = OpenComment(
        pull_request=about,
        commit=head["commit_id"],
        fence=head["fence"],
        at=head["at"],
        state=None if state is None else _coarse(state),
        runs=tuple([await _commented(snapshot, run, repository, about, head["commit_id"]) for run in current]),
    )
    return comment, head["problem"]


async def run_details(
    snapshot: Snapshot, repository: StoredRepository, run: CommentedRun, base: str, *, merge_base: str = ""
) -> RunDetails:
    """Load what a run reported, with its coverage compared to a passing run of `merge_base` on the branch `base`."""
    coverage = await _coverage(snapshot, run.id)
    parameters = (repository.project, merge_base, BRANCHES + base, run.file, repository.id)
    base_runs = await snapshot.rows(_OF_BASE, parameters) if coverage and merge_base else []
    for row in base_runs:
        if await head_queries.state_of_check(snapshot, row) is not State.SUCCEEDED:
            continue
        _fill_in_bases(coverage, await _coverage(snapshot, row["id"]))
    reuse = await reuse_queries.of_run(snapshot, run.id)
    return RunDetails(
        problems=await run_problems(snapshot, run.id),
        warnings=codec.from_json(list[PlanWarning], await snapshot.value(_WARNINGS, (run.id,))),
        summaries=await run_summaries(snapshot, run.id),
        coverage=list(coverage.values()),
        saved_s=[one["saved_s"] or 0 for one in reuse.values() if one["is_hit"]],
        urls={row["environment"]: row["url"] for row in await snapshot.rows(_URLS, (run.id,))},
    )


async def unposted_comments(snapshot: Snapshot, repository_id: str, count: int) -> list[Row]:
    """Return the most recently changed comments whose last posting attempt failed."""
    return await snapshot.rows(_UNPOSTED, (repository_id, count))


async def _commented(
    snapshot: Snapshot, run: HeadRun, repository: StoredRepository, about: PullRequest, commit: str
) -> CommentedRun:
    """Describe a run for the comment on the pull request `about`, whose latest commit is `commit`.

    The run's reason and details are published only if it is a trusted run of the pull request itself. A run of the
    source branch counts as one too, unless that is the default branch or the run deploys.
    """
    row = await snapshot.row(_RUN, (run.id,))
    assert row is not None
    state = _coarse(run.state)
    is_untrusted = row["is_untrusted"] is not None
    ref = row["git_ref"]
    # Anyone who can read the repository can open a pull request from an existing branch, such as a release branch. The
    # comment must not then publish what that branch's deployments reported.
    is_of_branch = not about.is_fork and ref == BRANCHES + about.branch
    is_of_topic_branch = is_of_branch and about.branch != repository.default_branch and not row["is_deploying"]
    is_of_pull_request = row["git_commit"] == commit and (ref == about.ref or is_of_topic_branch)
    # Private files come from another repository that the pipeline calls, which the comment's readers may not see.
    may_publish = is_of_pull_request and not is_untrusted and not row["has_private_files"]
    return CommentedRun(
        id=run.id,
        number=row["number"],
        file="" if is_untrusted else run.file,
        state=state,
        reason=row["reason"] if may_publish and state is not State.SUCCEEDED else "",
        is_waiting=bool(row["is_asking"]),
        is_debugged=run.is_debugged,
        is_untrusted=is_untrusted,
        is_of_other_commit=row["git_commit"] != commit,
        has_details=may_publish and (state.is_terminal or bool(row["is_asking"])),
        finished_at=row["finished_at"],
    )


async def _coverage(snapshot: Snapshot, run_id: str) -> dict[str, TaskCoverage]:
    """Return the coverage in each task's last report. A job of a split task covers only its share of the tests."""
    latest = {report["task"]: report["summary"] for report in await artifact_queries.test_reports(snapshot, run_id)}
    coverage = {}
    for task, summary in latest.items():
        found = summary.get("coverage")
        if found:
            is_partial = "is_incomplete" in found or "split" in summary
            coverage[task] = TaskCoverage(task=task, percent=found["percent"], is_partial=is_partial)
    return coverage


def _fill_in_bases(coverage: dict[str, TaskCoverage], base_coverage: dict[str, TaskCoverage]) -> None:
    """Set `base` in each task's `coverage` from one run of the merge base, unless either figure is partial."""
    for task, of_base in base_coverage.items():
        own = coverage.get(task)
        if not own or own.base is not None:  # the task has no coverage, or a newer run has supplied its base
            continue
        if not own.is_partial and not of_base.is_partial:
            coverage[task] = replace(own, base=of_base.percent)


def _coarse(state: State) -> State:
    """Merge the states that a comment does not distinguish, so that a change between them needs no edit."""
    if state in {State.QUEUED, State.PENDING}:
        return State.RUNNING
    return State.FAILED if state == State.LOST else state
