"""Plans a pull request again after an edit of its title, draft state or labels.

Each pipeline file is planned with the old and the new values, and runs again only if the two plans differ. So nothing
has to record what a file has read, and the rule also holds for runs of earlier releases.

The run for a push to a branch can also provide the result of the branch's pull request. An edit never cancels or
repeats that run, because the run may deploy, and any reader of the repository can open and edit a pull request.

The push can therefore become "outdated". For example, a task runs only if the title contains "release", and that word
is added after the push has run. The pull request then gets a failed run that asks for a new commit.

A "refused" plan is one whose run fails at once, with the message `plan.refusal`. A "version" of a pull request is the
pull request as it was at one time. `a.with_edits_of(b)` is `a` with the title, draft state and labels of `b`.

A pipeline file can have two runs for one commit: the run of the push, and the pull request's "own" run. A `HeadMove` is
an update of a ref. It lists the `runs` that the update starts, and in `skips` the files that need no run.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Final

from pistage.core.commands import FileRun, HeadMove
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.plans.git import BRANCHES, GitEvent, GitFacts, PullRequest
from pistage.core.plans.plan import Plan, Task
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.repositories.commits import Commit
from pistage.core.repositories.comparison import RepositoryEvent
from pistage.master.consensus.replica import Replica
from pistage.master.planning.commits import plan_file
from pistage.master.planning.planner import Planner
from pistage.master.repositories.path_filters import PathFilter
from pistage.master.repositories.pushed_changes import ChangeFinder
from pistage.master.state.queries.repositories import repository_queries
from pistage.value import Frozen, replace

_OUTDATED: Final = "push a new commit: the push ran for another pull request title, and an edit never repeats a push"


class EditPlanner(Frozen, kw_only=False):
    """Plans the runs for an `event` that changes a pull request, but not its commit.

    `skipper` applies a run's `paths` filters. `finder` adds the changed paths to a commit, for its `changed` filters.
    """

    replica: Replica
    planner: Planner
    repository: StoredRepository
    event: RepositoryEvent
    skipper: PathFilter
    finder: ChangeFinder

    async def with_runs(self, commit: Commit) -> HeadMove:
        """Return the event's ref update, with a run for each file of `commit` whose plan the edit alters."""
        (move,) = self.event.moves
        assert move.edited_from is not None, "the event is an edit"
        git = await self._with_former_trust(commit.git)
        of_files = [replace(commit, git=replace(git, file=file)) for file in commit.pipelines]
        runs = [await self._repeated(one, move.edited_from) for one in of_files]
        return replace(move, runs=tuple(run for run in runs if run is not None))

    async def with_outdated_pushes(self, move: HeadMove, commit: Commit, open_refs: Container[str]) -> HeadMove:
        """Add a failed run to a pull request's update for each file whose push is outdated.

        `open_refs` holds the refs of the open pull requests.
        """
        runs = {run.plan.git.file: run for run in move.runs if run.plan.git is not None}
        for file in commit.pipelines:
            git = replace(commit.git, file=file)
            push_run = await self._outdated_push(replace(commit, git=git), move.edited_from, open_refs)
            if not push_run:
                continue
            async with self.replica.reader.snapshot() as snapshot:
                last = await repository_queries.last_run(snapshot, self.repository, git)
            # If an earlier event has left a failed run, an edit adds no second one. But if this edit starts a run of
            # the file anyway, that run becomes the file's result, and so it must fail too.
            is_already_refused = move.edited_from and last and last.is_refused
            if is_already_refused and file not in runs:
                continue
            plan = replace(push_run.plan, git=await self._with_former_trust(git))
            runs[file] = replace(push_run, plan=plan.refused(_OUTDATED))
        skips = move.skips
        if skips:
            skips = tuple(one for one in skips if one.file not in runs)
        return replace(move, runs=tuple(runs.values()), skips=skips)

    async def _outdated_push(
        self, own: Commit, former: PullRequest | None, open_refs: Container[str]
    ) -> FileRun | None:
        """If a file's push is outdated, return the run that the push would get now. Otherwise return None.

        `own` is the commit and file of the pull request's event. `former` is the pull request before the edit, or None
        if the event is not an edit. A push to the default branch is never outdated.

        The push is planned as it would run now. That plan is compared with the plans for the versions that have already
        run, and then with the plan of the pull request's own run, which may do the missing work instead.
        """
        current = own.git.pull_request
        assert current is not None, "the event is of a pull request"
        push = replace(own.git, event=GitEvent.PUSH, branch=current.branch)
        async with self.replica.reader.snapshot() as snapshot:
            last_push = await repository_queries.last_run(snapshot, self.repository, push)
            last_own = await repository_queries.last_run(snapshot, self.repository, own.git)
        versions = _versions_already_run(current, former, last_push, last_own, open_refs)
        if not versions or push.branch == push.default_branch:
            return None
        if last_push:  # plan it for the user who pushed, not for the one who caused this event
            push = replace(push, sender=last_push.sender)

        # Plan the push as it would run now. Start from the last version that has run, and change only its title, draft
        # state and labels, so that nothing but the edits can make the plans differ.
        last_version_run = versions[0]
        edited = last_version_run.with_edits_of(current) if last_version_run else current
        new_push = await self._plan(replace(own, git=replace(push, pull_request=edited)))
        if not new_push:
            return None

        missing_work = await self._without_done_tasks(new_push.plan, replace(own, git=push), versions)
        own_run = await self._plan(own, new_push.plan.scheduled)

        # Case 1: the push would now be refused, and neither its last run nor the own run shows a refusal.
        was_refused = last_push and last_push.is_refused
        is_own_run_refused = own_run and own_run.plan.refusal
        is_newly_refused = new_push.plan.refusal and not was_refused and not is_own_run_refused
        if is_newly_refused:
            return new_push
        # Case 2: the edit gives the push new or changed tasks, and the own run does not cover their steps.
        return new_push if _has_other_steps(missing_work, own_run) else None

    async def _without_done_tasks(self, plan: Plan, pushed: Commit, versions: tuple[PullRequest | None, ...]) -> Plan:
        """Return `plan` without the tasks that the push of `pushed` has with any of these pull request `versions`."""
        done: list[Task] = []
        for version in versions:
            old_commit = replace(pushed, git=replace(pushed.git, pull_request=version))
            if old_push := await self._plan(old_commit, plan.scheduled):
                done += old_push.plan.tasks
        return replace(plan, tasks=tuple(one for one in plan.tasks if one not in done))

    async def _plan(self, commit: Commit, scheduled: ScheduledTime | None = None) -> FileRun | None:
        """Plan one file, or return None if it gets no run. Plans that are compared must share their `scheduled`."""
        run = await plan_file(self.planner, await self.finder.with_changes(commit), self.repository.project, scheduled)
        return None if isinstance(run, str) else run

    async def _with_former_trust(self, git: GitFacts) -> GitFacts:
        """Mark a run as untrusted if the commit has run untrusted, because the rules may have been relaxed since.

        The history of two refs counts: the pull request's own (`git.ref`), and its branch (`event.git_ref`). A pull
        request from a fork is left as it is.
        """
        refs = () if git.is_of_fork else {git.ref, self.event.git_ref}
        async with self.replica.reader.snapshot() as snapshot:
            for ref in refs:
                _, was_untrusted = await repository_queries.past_of_commit(
                    snapshot, self.repository.id, ref, git.commit
                )
                if was_untrusted:
                    return replace(git, is_marked_untrusted=True)
        return git

    async def _repeated(self, commit: Commit, former: PullRequest) -> FileRun | None:
        """Plan one file, if the edit alters its plan. `former` is the pull request before the edit."""
        async with self.replica.reader.snapshot() as snapshot:
            last = await repository_queries.last_run(snapshot, self.repository, commit.git)
            push = replace(commit.git, event=GitEvent.PUSH, branch=self.event.git_ref.removeprefix(BRANCHES))
            # Without a run of its own, the pull request has the result of the push.
            deciding_run = last or await repository_queries.last_run(snapshot, self.repository, push)
        if last is not None:
            commit = replace(commit, git=replace(commit.git, sender=last.sender))
        if (run := await self._plan(commit)) is None:
            return None
        # If an action was deleted since the last run, the old and the new values give the same refused plan. That does
        # not show that the earlier result still holds, so a new refusal always gets a run.
        was_refused = deciding_run is not None and deciding_run.is_refused
        is_newly_refused = bool(run.plan.refusal) and not was_refused
        if not (is_newly_refused or await self._is_altered(run.plan, commit, former)):
            return None
        run_or_skip, _skip_reason = await self.skipper.apply(run, commit, stands_for=[])  # it serves no other ref
        if isinstance(run_or_skip, FileRun):
            return run_or_skip
        # Only a run can replace the result of an earlier one, even if `paths` would skip the whole file.
        return None if last is None else run

    async def _is_altered(self, plan: Plan, commit: Commit, former: PullRequest) -> bool:
        assert commit.git.pull_request is not None, "the event is of a pull request"
        git = replace(commit.git, pull_request=commit.git.pull_request.with_edits_of(former))
        old = await self._plan(replace(commit, git=git), plan.scheduled)
        return old is None or _work_of(old.plan) != _work_of(plan)


def _work_of(plan: Plan) -> Plan:
    """Return a plan without what only describes its run."""
    return replace(plan, git=None, caption=None, warnings=(), parameters={})


def _versions_already_run(
    current: PullRequest,
    former: PullRequest | None,
    last_push: repository_queries.LastFileRun | None,
    last_own: repository_queries.LastFileRun | None,
    open_refs: Container[str],
) -> tuple[PullRequest | None, ...]:
    """Return the versions of a pull request for which the tasks of a push count as done, latest first.

    The version None stands for a push without a pull request. The result is empty if the push cannot be outdated.

    `last_push` is the latest run of the push, and `last_own` is the latest run of the pull request itself.
    """

    def on_current_base(version: PullRequest) -> PullRequest:
        # The plans must differ only by the edit, and not because the base branch has moved.
        return replace(version, base_commit=current.base_commit)

    ran_before_opening = last_push is not None and last_push.pull_request is None
    if ran_before_opening:
        # After a refusal, the former title must not count as done. Otherwise a second edit could clear the failure,
        # although the missing work has never run.
        if last_own is not None and last_own.is_refused:
            return (None,)
        # Merely opening a pull request never makes the push outdated, so its former title counts as done.
        if former is not None and former.title != current.title:
            return (on_current_base(former), None)
        return ()
    # If the push has no run, assume that it ran with `former`. The run may have been deleted, and its commit status
    # would still be green.
    seen = former if last_push is None else last_push.pull_request
    if seen is not None and _is_outdated(seen, current, open_refs):
        return (on_current_base(seen),)
    return ()


def _is_outdated(seen: PullRequest, current: PullRequest, open_refs: Container[str]) -> bool:
    """Return whether the title of `current` differs from that of `seen`, the pull request with which a push ran.

    A branch can have several pull requests. If `seen` is another one that is still open, its title is still valid.
    """
    is_of_other_open = seen.ref != current.ref and seen.ref in open_refs
    return seen.title != current.title and not is_of_other_open


def _has_other_steps(plan: Plan, run: FileRun | None) -> bool:
    """Return whether `plan` selects a step that `run` does not."""
    covered = run.plan.selected_steps if run else frozenset()
    return not plan.selected_steps.issubset(covered)
