"""Plans a pull request again after an edit of its title, draft state or labels.

A pipeline file can have two runs for one commit, and an edit treats them differently:

1. The pull request's own run is repeated if the edit alters the file's plan. The file is planned with the old and the
   new values, so nothing has to record what it has read, and the rule also holds for runs of earlier releases.
2. The run for the push to the branch is never cancelled or repeated, because it may deploy, and any reader of the
   repository can open and edit a pull request. The push can therefore become *outdated*. For example, a task runs only
   if the title contains "release", and that word is added after the push has run. The pull request then gets a failed
   run that asks for a new commit.

A *version* of a pull request is the pull request as it was at one time. A *refused* plan is one whose run fails at
once, with the message `plan.refusal`.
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

#: The pull request with which a push is planned, or None for a push whose branch has no pull request yet.
_Version = PullRequest | None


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
        runs = []
        for file in commit.pipelines:
            run = await self._plan_if_altered(replace(commit, git=replace(git, file=file)), move.edited_from)
            if run is not None:
                runs.append(run)
        return replace(move, runs=tuple(runs))

    async def with_outdated_pushes(self, move: HeadMove, commit: Commit, open_refs: Container[str]) -> HeadMove:
        """Add a failed run to a pull request's update for each file whose push is outdated.

        `move` lists the `runs` that the update starts, and in `skips` the files that need no run. `open_refs` holds the
        refs of the open pull requests.
        """
        runs = {run.plan.git.file: run for run in move.runs if run.plan.git is not None}
        for file in commit.pipelines:
            git = replace(commit.git, file=file)
            push_run = await self._plan_push_if_outdated(replace(commit, git=git), move.edited_from, open_refs)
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
            skips = tuple(skip for skip in skips if skip.file not in runs)
        return replace(move, runs=tuple(runs.values()), skips=skips)

    async def _plan_push_if_outdated(
        self, commit: Commit, before_edit: PullRequest | None, open_refs: Container[str]
    ) -> FileRun | None:
        """If a file's push is outdated, return the run that the push would get now. Otherwise return None.

        `commit` has the file and the pull request's event. `before_edit` is None if that event is not an edit.
        """
        current = commit.git.pull_request
        assert current is not None, "the event is of a pull request"
        push = replace(commit.git, event=GitEvent.PUSH, branch=current.branch)
        async with self.replica.reader.snapshot() as snapshot:
            last_push = await repository_queries.last_run(snapshot, self.repository, push)
            last_own_run = await repository_queries.last_run(snapshot, self.repository, commit.git)
        versions = _versions_already_run(current, before_edit, last_push, last_own_run, open_refs)
        if not versions or push.branch == push.default_branch:  # a push to the default branch is never outdated
            return None
        if last_push:  # plan it for the user who pushed, not for the one who caused this event
            push = replace(push, sender=last_push.sender)
        pushed_commit = replace(commit, git=push)

        # Start from the last version that has run, and give it only the current title, draft state and labels, so that
        # nothing but the edits can make the plans differ.
        last_version = versions[0]
        edited_version = last_version.with_edits_of(current) if last_version else current
        new_push = await self._plan(_with_version(pushed_commit, edited_version))
        if not new_push:
            return None
        missing_work = await self._without_done_tasks(new_push.plan, pushed_commit, versions)
        own_run = await self._plan(commit, new_push.plan.scheduled)  # it may do the missing work instead

        if _is_newly_refused(new_push, last_push, own_run) or _has_other_steps(missing_work, own_run):
            return new_push
        return None

    async def _without_done_tasks(self, plan: Plan, pushed_commit: Commit, versions: tuple[_Version, ...]) -> Plan:
        """Return `plan` without the tasks that the push has with any of these `versions`."""
        done: list[Task] = []
        for version in versions:
            if old_push := await self._plan(_with_version(pushed_commit, version), plan.scheduled):
                done += old_push.plan.tasks
        return replace(plan, tasks=tuple(task for task in plan.tasks if task not in done))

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

    async def _plan_if_altered(self, commit: Commit, before_edit: PullRequest) -> FileRun | None:
        """Plan one file, if the edit alters its plan."""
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
        if not (is_newly_refused or await self._is_altered(run.plan, commit, before_edit)):
            return None
        run_or_skip, _skip_reason = await self.skipper.apply(run, commit, stands_for=[])  # it serves no other ref
        if isinstance(run_or_skip, FileRun):
            return run_or_skip
        # Only a run can replace the result of an earlier one, even if `paths` would skip the whole file.
        return None if last is None else run

    async def _is_altered(self, plan: Plan, commit: Commit, before_edit: PullRequest) -> bool:
        assert commit.git.pull_request is not None, "the event is of a pull request"
        old_version = commit.git.pull_request.with_edits_of(before_edit)
        old = await self._plan(_with_version(commit, old_version), plan.scheduled)
        return old is None or _work_of(old.plan) != _work_of(plan)


def _with_version(commit: Commit, version: _Version) -> Commit:
    return replace(commit, git=replace(commit.git, pull_request=version))


def _work_of(plan: Plan) -> Plan:
    """Return a plan without what only describes its run."""
    return replace(plan, git=None, caption=None, warnings=(), parameters={})


def _versions_already_run(
    current: PullRequest,
    before_edit: PullRequest | None,
    last_push: repository_queries.LastFileRun | None,
    last_own_run: repository_queries.LastFileRun | None,
    open_refs: Container[str],
) -> tuple[_Version, ...]:
    """Return the versions of a pull request for which the tasks of a push count as done, latest first.

    The result is empty if the push cannot be outdated.

    `last_push` is the latest run of the push, and `last_own_run` is the latest run of the pull request itself.
    """

    def on_current_base(version: PullRequest) -> PullRequest:
        # The plans must differ only by the edit, and not because the base branch has moved.
        return replace(version, base_commit=current.base_commit)

    ran_before_opening = last_push is not None and last_push.pull_request is None
    if ran_before_opening:
        # After a refusal, the former title must not count as done. Otherwise a second edit could clear the failure,
        # although the missing work has never run.
        if last_own_run is not None and last_own_run.is_refused:
            return (None,)
        # Merely opening a pull request never makes the push outdated, so its former title counts as done.
        if before_edit is not None and before_edit.title != current.title:
            return (on_current_base(before_edit), None)
        return ()
    # If the push has no run, assume that it ran with `before_edit`. The run may have been deleted, and its commit
    # status would still be green.
    pushed_version = before_edit if last_push is None else last_push.pull_request
    if pushed_version is not None and _has_outdated_title(pushed_version, current, open_refs):
        return (on_current_base(pushed_version),)
    return ()


def _has_outdated_title(pushed_version: PullRequest, current: PullRequest, open_refs: Container[str]) -> bool:
    """Return whether the title of `current` differs from the one with which a push ran.

    A branch can have several pull requests. If the push ran with another one that is still open, that title is valid.
    """
    is_of_other_open = pushed_version.ref != current.ref and pushed_version.ref in open_refs
    return pushed_version.title != current.title and not is_of_other_open


def _is_newly_refused(
    new_push: FileRun, last_push: repository_queries.LastFileRun | None, own_run: FileRun | None
) -> bool:
    """Return whether the push would now be refused, and neither its last run nor the own run shows a refusal."""
    if last_push and last_push.is_refused:
        return False
    if own_run and own_run.plan.refusal:
        return False
    return bool(new_push.plan.refusal)


def _has_other_steps(plan: Plan, run: FileRun | None) -> bool:
    """Return whether `plan` selects a step that `run` does not."""
    covered = run.plan.selected_steps if run else frozenset()
    return not plan.selected_steps.issubset(covered)
