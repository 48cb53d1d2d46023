"""Plans the runs that start when a pull request is closed, or when only its preview is retired.

Such a run has the file and the commit of the default branch, but the ref and the trust of the pull request. So it
gets only what the pull request's other runs got, and never counts as a run of the default branch.

A *preview* is an environment that a pull request has deployed, such as `pr-7`. To *retire* it is to remove it, with a
task that has `retires: pr-7`. In the plan, that task has `is_retirement` set, and its `deploys` is "pr-7".

A parameter named `about` is the pull request. A *move* (`HeadMove`) is the update of one ref, with the runs that the
update starts and a `reason` that explains it to users.

A `reader` reads the commits of one poll of the repository. `reader.seen` has the refs that this poll found, and
`reader.were_open` the pull requests that were open at the previous poll. `reader.at_forge` queries the Git provider.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pistage.core.commands import FileRun, HeadMove, versions
from pistage.core.definition.planner.local_runs import with_only
from pistage.core.plans.git import BRANCHES, GitEvent, PullRequest
from pistage.core.repositories.commits import Commit
from pistage.errors import Code, PistageError
from pistage.master.planning.commits import plan_file
from pistage.master.planning.planner import Planner
from pistage.master.repositories.commit_reader import CommitReader
from pistage.value import replace


async def with_closing_runs(
    planner: Planner, project: str, reader: CommitReader, move: HeadMove, about: PullRequest, *, command_version: int
) -> HeadMove:
    """Add the runs for `on.pull_request_closed` to `move`, which deletes the ref of the pull request `about`.

    Raises PistageError `unavailable` if the next poll must try again.
    """
    commit, files = await _closing_files(reader)
    if commit is None or not files:
        return move
    if command_version < versions.CLOSED_PULL_REQUESTS_SINCE:
        return replace(move, reason=f"{move.reason}, but some masters do not support `pull_request_closed` yet")
    commit = await _as_closing(reader, commit, about)
    runs = []
    reasons = [move.reason]
    for file in files:
        planned = await plan_file(planner, replace(commit, git=replace(commit.git, file=file)), project)
        if not isinstance(planned, FileRun):  # it is the reason why the file starts no run
            reasons.append(f"{file}: {planned}")
        elif commit.git.is_untrusted and any(task.is_retirement for task in planned.plan.tasks):
            reasons.append(f"{file}: an untrusted pull request has no environment to retire")
        else:
            runs.append(planned)
    return replace(move, runs=tuple(runs), reason="; ".join(reasons))


async def with_retirements(
    planner: Planner, project: str, reader: CommitReader, moves: Sequence[HeadMove], previews: Mapping[str, PullRequest]
) -> list[HeadMove]:
    """Add to `moves` the runs that retire the previews of pull requests whose base branch has changed.

    The pipelines may deploy no previews for the new base branch, and the old preview would then be left behind.

    `previews` maps each environment to its pull request, with the base branch that it had when it was deployed. A
    preview is left alone if no move concerns its pull request, or if a run of `moves` already deploys or retires it.
    """
    known = [*(one.pull_request for one in reader.were_open), *(move.pull_request for move in moves)]
    current_bases = {about.ref: about.base for about in known if about}  # a move overrides the previous poll
    handled = set()
    for move in moves:
        for run_of_move in move.runs:
            handled |= {task.deploys for task in run_of_move.plan.tasks if task.skip_reason is None}
    by_ref = {move.ref: move for move in moves}
    for name, about in previews.items():
        has_same_base = about.base == current_bases.get(about.ref)
        if about.ref not in by_ref or name in handled or has_same_base:
            continue
        run = await retirement_of(planner, project, name, about, reader)
        if run:
            former_move = by_ref[about.ref]
            by_ref[about.ref] = replace(former_move, runs=(*former_move.runs, run))
    return list(by_ref.values())


async def retirement_of(
    planner: Planner, project: str, name: str, about: PullRequest, reader: CommitReader
) -> FileRun | None:
    """Plan only the task that would retire the preview `name` if `about` were closed, with its `needs`."""
    commit, files = await _closing_files(reader)
    if commit is None:
        return None
    commit = _with_event(reader, commit, about)
    if commit.git.is_untrusted:
        return None
    for file in files:
        run = await plan_file(planner, replace(commit, git=replace(commit.git, file=file)), project)
        if isinstance(run, FileRun):
            for task in run.plan.tasks:
                if task.is_retirement and task.deploys == name and task.skip_reason is None:
                    plan = with_only(run.plan, [task.name])
                    # `with_only` also records the selection in `plan.only`. That would mark the run as partial, which
                    # keeps it from sending notifications, so clear it.
                    return replace(run, plan=replace(plan, only=()))
    return None


async def _closing_files(reader: CommitReader) -> tuple[Commit | None, list[str]]:
    """Return the default branch's commit, and those of its pipeline files whose text mentions `pull_request_closed`."""
    # `is_rereading` skips the `git fetch` if the local clone has the commit already.
    commit = await replace(reader, is_rereading=True).read_default_branch()
    if commit is None:
        return None, []
    event = GitEvent.PULL_REQUEST_CLOSED.encode()
    return commit, [file for file in commit.pipelines if event in commit.files[file]]


async def _as_closing(reader: CommitReader, commit: Commit, about: PullRequest) -> Commit:
    """Ask the Git provider how a pull request ended, and give `commit` the Git context of that event."""
    assert reader.at_forge is not None, "only a Git provider has pull requests"
    end = await reader.at_forge.fetch_pull_request_state(about.number)
    # The provider's list is read in pages, so it can miss an open pull request, which then only seems to be closed.
    # The next poll then tries again. But a pull request whose branch was deleted counts as closed anyway.
    is_branch_deleted = not about.is_fork and BRANCHES + about.branch not in reader.seen
    if end.is_open and not is_branch_deleted:
        raise PistageError(Code.UNAVAILABLE, f"pull request {about.number} is open, but was not listed as open")
    return _with_event(reader, commit, replace(about, is_merged=end.is_merged), end.merged_by)


def _with_event(reader: CommitReader, commit: Commit, about: PullRequest, sender: str = "") -> Commit:
    """Make the default branch's `commit` look as if `about` had been closed, without asking the Git provider.

    `branch` is cleared, so that the run does not get the trust of the default branch.
    """
    git = replace(commit.git, event=GitEvent.PULL_REQUEST_CLOSED, branch="", pull_request=about, sender=sender)
    return replace(commit, git=reader.distrust.marked(git))  # marked as untrusted if the repository's rules say so
