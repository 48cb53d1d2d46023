"""Creates the runs for an updated Git ref, cancels the runs that it supersedes, and deletes the caches of a deleted
ref.

A `HeadMove` says that a branch, tag or pull request went from the commit `before` to the commit `after`. Its `runs` are
already planned, one for each pipeline file that the update starts. If only a pull request's title, draft state or
labels have changed, the commit stays the same, and `edited_from` is the pull request as it was before.
"""

from __future__ import annotations

from itertools import count
from typing import Final

from pistage.core import commands as c
from pistage.core.machine.access.owners import DependentKind, known_by_of
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.machine.repository_runs import APPROVAL_POSITION
from pistage.core.machine.runs import artifacts_and_caches, cancellation, initiators, runtime_expressions, untrusted
from pistage.core.machine.runs.submissions import Origin, draft_of, make_runs
from pistage.core.machine.triggers import owners
from pistage.core.model import Starter, Trigger
from pistage.core.plans.approvals import Approval
from pistage.core.plans.git import BRANCHES, PULL_REQUESTS, GitEvent, GitFacts
from pistage.core.plans.plan import Plan, SequenceBlock, Task
from pistage.core.reasons import Reason, ReasonCode
from pistage.core.repositories.pushes import Causes
from pistage.core.repositories.ref_rules import ref_text
from pistage.core.repositories.settings import ForkRule
from pistage.errors import PistageError
from pistage.value import replace

# A repository's unfinished runs that belong to a pull request: its own runs, and those of pushes to its branch. The
# parameters are the project, the repository's id and the default branch's ref, whose runs are excluded. A unary + keeps
# SQLite from using an index on a column, so that it scans the few unfinished runs instead of all runs of a ref.
_OPEN_RUNS: Final = """
SELECT id, git_ref, git_commit, pull_request, git_file FROM run
WHERE project = ? AND state IN ('pending', 'queued', 'running') AND cancel_reason IS NULL AND +repository_id = ?
  AND +pull_request IS NOT NULL AND +git_ref <> ?
ORDER BY +id
"""
# The unfinished runs that were started because the pull request at a given ref was closed.
_CLOSING_RUNS: Final = f"""
SELECT id FROM run WHERE project = ? AND state IN ('pending', 'queued', 'running') AND cancel_reason IS NULL
AND +repository_id = ? AND +git_ref = ? AND +git_event = '{GitEvent.PULL_REQUEST_CLOSED}' ORDER BY +id
"""
# The unfinished runs with the same commit, pipeline file, ref and event as a new run.
_REPEATED_RUNS: Final = """
SELECT id FROM run INDEXED BY run_by_commit WHERE project = ? AND git_commit = ? AND git_file = ? AND repository_id = ?
AND git_ref = ? AND git_event = ? AND state IN ('pending', 'queued', 'running') AND cancel_reason IS NULL ORDER BY id
"""
_RESTORED: Final = "it is newer than the backup that was restored, and may have run already; a retry runs it"


def make_runs_of(
    tx: Transaction, repository: StoredRepository, move: c.HeadMove, causes: Causes | None = None
) -> list[str]:
    """Create the runs that a new commit on a ref triggers, and return their ids.

    Superseded runs of the ref are cancelled, and a deleted ref loses its caches. A run that is not allowed is still
    created, but in the failed state. `causes` records who pushed the commit, or opened the pull requests it merges.

    `move.before` is "" for a new ref or a reopened pull request. `move.after` is "" for a deleted ref or a closed pull
    request.
    """
    is_new = not move.before
    is_gone = not move.after
    if not is_new and move.before != move.after:
        _cancel_older(tx, repository, move)
    if is_new and move.pull_request is not None:
        for (run_id,) in tx.db.execute(_CLOSING_RUNS, (repository.project, repository.id, move.ref)).fetchall():
            cancellation.cancel_outdated(tx, run_id, _changed(move.ref, "reopened"))
    if is_gone:
        artifacts_and_caches.remove_caches_of(tx, repository.project, repository.id, move.ref)
    for run in move.runs:
        # If the pull request was edited, the new run replaces the unfinished runs of the same file and commit.
        if move.edited_from is not None and (git := run.plan.git) is not None:
            same = (repository.project, git.commit, git.file, repository.id, git.ref, git.event)
            for (run_id,) in tx.db.execute(_REPEATED_RUNS, same).fetchall():
                cancellation.cancel_outdated(tx, run_id, _changed(move.edited_from.ref, "edited"))
        _make(tx, repository, run, causes)
    return [run.run_id for run in move.runs]


def _cancel_older(tx: Transaction, repository: StoredRepository, move: c.HeadMove) -> None:
    """Cancel the unfinished runs of `move.ref` that belong to a pull request, because that ref has moved or is gone.

    - If the ref is a pull request, a newer commit or its closing cancels its runs.
    - If the ref is the branch of a pull request, its deletion cancels the runs of its pushes. A newer commit cancels
      such a run only if that commit runs the same pipeline file. Runs of the default branch are never cancelled.

    Closing a pull request does not affect the runs of its branch, because any user who can read the repository can open
    and close a pull request.

    `cancel_now` cancels a whole run. `cancel_outdated` spares rollbacks, running deployments, and the later tasks that
    check those deployments, such as smoke tests.
    """
    files = {run.plan.git.file for run in move.runs if run.plan.git is not None}
    about = (repository.project, repository.id, BRANCHES + repository.default_branch)
    for run_id, ref, commit, number, file in tx.db.execute(_OPEN_RUNS, about).fetchall():
        if ref != move.ref:
            continue
        is_pull_request = ref.startswith(PULL_REQUESTS)
        does_file_run_again = file in files
        if not move.after:
            end = "closed" if is_pull_request else "deleted"
            cancellation.cancel_now(tx, run_id, _changed(move.ref, end))
        elif commit != move.after and (is_pull_request or does_file_run_again):
            cancellation.cancel_outdated(tx, run_id, ReasonCode.NEWER_COMMIT.of(pull_request=number, commit=move.after))


def _changed(ref: str, change: str) -> Reason:
    return ReasonCode.REF_CHANGED.of(ref=ref, title=ref_text(ref), change=change)


def _make(tx: Transaction, repository: StoredRepository, run: c.FileRun, causes: Causes | None) -> None:
    """Create one run, with the permissions of the repository's owner. It fails at once if it is not allowed."""
    origin = _origin_of(repository, run)
    plan = run.plan
    if origin.needs_approval and plan.git is not None:
        plan = awaiting_approval(plan, _question(plan.git))
    trigger = (DependentKind.REPOSITORY, repository.name)  # the kind and name of what starts the run
    # If the repository was added with an API token, the users who created that token own its runs too.
    co_owners = known_by_of(tx, repository.project, *trigger)
    origin = replace(origin, known_by=co_owners)
    # A draft holds the run's database rows, which `make_runs` inserts.
    draft = owners.fail_unless_authorized(tx, repository.project, repository.owner, draft_of(tx, plan), trigger)
    try:
        make_runs(tx, origin, [(run.run_id, draft)])
    except PistageError as refusal:  # the run's concurrency group is full
        # Record a failed run instead. It has no tasks and no concurrency group, so the group cannot reject it.
        draft = owners.refused(tx, draft, refusal.message)
        make_runs(tx, origin, [(run.run_id, draft)])
    initiators.note_causes(tx, run.run_id, causes)
    if repository.is_restored:  # its refs come from a backup, so this commit may have run already
        # With `is_final`, not even its cleanup tasks run.
        cancellation.cancel(tx, c.CancelRun(run_id=run.run_id, owner="restore", reason=_RESTORED, is_final=True))
    elif origin.needs_approval and draft.has_due_tasks:
        # A "due" task waits for the leader to evaluate its runtime expressions, and only then requests approval. The
        # approval task has none, so resolve it right here. One decision then covers all runs of the commit.
        first = c.Resolution(run_id=run.run_id, position=APPROVAL_POSITION)
        runtime_expressions.resolve(tx, c.ResolveTasks(resolutions=(first,)))


def _question(git: GitFacts) -> str:
    by = f" by {git.pull_request.author}" if git.pull_request and git.pull_request.author else ""
    if git.event is GitEvent.PULL_REQUEST_CLOSED:
        return f"Run {git.file} for the closed {ref_text(git.ref)}{by}? Its title and branch name are from a fork."
    return f"Run commit {git.commit} of {ref_text(git.ref)}{by}? It is from a fork: read its changes first."


def _origin_of(repository: StoredRepository, run: c.FileRun) -> Origin:
    git = run.plan.git
    fork = git.pull_request if git is not None and git.is_of_fork else None
    runs_forks_without_approval = repository.settings.forks is ForkRule.RUN
    # `stranger` describes where an untrusted run came from. It is None for a trusted run.
    if fork is not None:
        stranger = untrusted.of_pull_request(f"repository {repository.name}", fork.number)
    else:
        stranger = f"{ref_text(git.ref)} of repository {repository.name}" if git and git.is_untrusted else None
    return Origin(
        project=repository.project,
        owner=repository.owner,
        source=run.source,
        repository_id=repository.id,
        trigger=Trigger(kind=Starter.REPOSITORY, name=repository.name),
        is_untrusted=stranger is not None,
        needs_approval=fork is not None and not runs_forks_without_approval,
        stranger=stranger,
    )


def awaiting_approval(plan: Plan, message: str) -> Plan:
    """Make the whole run of a fork's commit wait for approval, by adding an approval task that all other tasks depend
    on.

    Return the new plan. The plan of an invalid pipeline file has no tasks, and is returned unchanged.
    """
    if plan.refusal:
        return plan
    taken = {task.name for task in plan.tasks}
    names = (f"approval-{number}" if number > 1 else "approval" for number in count(1))
    name = next(name for name in names if name not in taken)
    approval = Approval(message=message, is_of_fork=True)
    first = Task(name=name, body=SequenceBlock(children=()), contexts=(), approval=approval)
    return replace(plan, tasks=(first, *(replace(task, needs=(*task.needs, name)) for task in plan.tasks)))
