"""Plans the runs that start when a pull request is closed, or when only its preview is retired.

Such a run has the file and the commit of the default branch, but the ref and the trust of the pull request. So it
gets only what the pull request's other runs got, and never counts as a run of the default branch.

A *preview* is an environment that a pull request has deployed, such as `pr-7`. To *retire* it is to remove it, with a
task that has `retires: pr-7`. In the plan, that task has `is_retirement` set, and its `deploys` is "pr-7".

Each poll of the repository has a `CommitReader`, and yields *moves*. A move is the update of one ref, with the runs
that the update starts and a `reason` that explains it to users.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pistage.core.commands import FileRun, HeadMove, versions
from pistage.core.definition.planner.local_runs import with_only
from pistage.core.plans.git import BRANCHES, GitEvent, PullRequest
from pistage.core.plans.plan import Plan, Task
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
    commit = await _fetch_closing_event(reader, commit, about)
    runs = []
    reasons = [move.reason]
    for file in files:
        planned = await plan_file(planner, _for_file(commit, file), project)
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
    current_bases = _current_bases(reader, moves)
    busy_environments = _environments_changed_by(moves)
    move_by_ref = {move.ref: move for move in moves}
    for environment, pull in previews.items():
        has_same_base = pull.base == current_bases.get(pull.ref)
        if pull.ref not in move_by_ref or environment in busy_environments or has_same_base:
            continue
        if retirement := await retirement_of(planner, project, environment, pull, reader):
            move = move_by_ref[pull.ref]
            move_by_ref[pull.ref] = replace(move, runs=(*move.runs, retirement))
    return list(move_by_ref.values())


async def retirement_of(
    planner: Planner, project: str, name: str, about: PullRequest, reader: CommitReader
) -> FileRun | None:
    """Plan only the task that would retire the preview `name` if the pull request `about` were closed.

    The tasks that it needs are planned too.
    """
    commit, files = await _closing_files(reader)
    if commit is None:
        return None
    commit = _with_closing_event(reader, commit, about)
    if commit.git.is_untrusted:
        return None
    for file in files:
        run = await plan_file(planner, _for_file(commit, file), project)
        if isinstance(run, FileRun) and (task := _task_that_retires(name, run.plan)):
            plan = with_only(run.plan, [task.name])
            # `with_only` also records the selection in `plan.only`. That would mark the run as partial, which keeps it
            # from sending notifications, so clear it.
            return replace(run, plan=replace(plan, only=()))
    return None


def _current_bases(reader: CommitReader, moves: Sequence[HeadMove]) -> dict[str, str]:
    """Return the base branch of each pull request, by its ref. A move overrides what the previous poll found."""
    of_previous_poll = [head.pull_request for head in reader.were_open]
    of_moves = [move.pull_request for move in moves]
    return {pull.ref: pull.base for pull in (*of_previous_poll, *of_moves) if pull}


def _environments_changed_by(moves: Sequence[HeadMove]) -> set[str]:
    """Return the environments that the runs of `moves` deploy or retire."""
    runs = [run for move in moves for run in move.runs]
    tasks = [task for run in runs for task in run.plan.tasks if task.skip_reason is None]
    return {task.deploys for task in tasks if task.deploys is not None}


def _task_that_retires(environment: str, plan: Plan) -> Task | None:
    for task in plan.tasks:
        if task.is_retirement and task.deploys == environment and task.skip_reason is None:
            return task
    return None


def _for_file(commit: Commit, file: str) -> Commit:
    return replace(commit, git=replace(commit.git, file=file))


async def _closing_files(reader: CommitReader) -> tuple[Commit | None, list[str]]:
    """Return the default branch's commit, and those of its pipeline files whose text mentions `pull_request_closed`."""
    # `is_rereading` skips the `git fetch` if the local clone has the commit already.
    commit = await replace(reader, is_rereading=True).read_default_branch()
    if commit is None:
        return None, []
    event = GitEvent.PULL_REQUEST_CLOSED.encode()
    return commit, [file for file in commit.pipelines if event in commit.files[file]]


async def _fetch_closing_event(reader: CommitReader, commit: Commit, pull: PullRequest) -> Commit:
    """Ask the Git provider how a pull request ended, and give `commit` the Git context of that event."""
    assert reader.at_forge is not None, "only a Git provider has pull requests"
    state = await reader.at_forge.fetch_pull_request_state(pull.number)
    # The provider's list is read in pages, so it can miss an open pull request, which then only seems to be closed.
    # The next poll then tries again. But a pull request whose branch was deleted counts as closed anyway.
    is_branch_deleted = not pull.is_fork and BRANCHES + pull.branch not in reader.seen  # the refs of this poll
    if state.is_open and not is_branch_deleted:
        raise PistageError(Code.UNAVAILABLE, f"pull request {pull.number} is open, but was not listed as open")
    return _with_closing_event(reader, commit, replace(pull, is_merged=state.is_merged), state.merged_by)


def _with_closing_event(reader: CommitReader, commit: Commit, pull: PullRequest, sender: str = "") -> Commit:
    """Make the default branch's `commit` look as if `pull` had been closed, without asking the Git provider.

    `branch` is cleared, so that the run does not get the trust of the default branch.
    """
    git = replace(commit.git, event=GitEvent.PULL_REQUEST_CLOSED, branch="", pull_request=pull, sender=sender)
    return replace(commit, git=reader.distrust.marked(git))  # marked as untrusted if the repository's rules say so
