"""Plans a pull request again after an edit of its title, draft state or labels.

Each pipeline file is planned with the old and the new values, and runs again only if the two plans differ. So nothing
has to record what a file has read, and the rule also holds for runs of earlier releases.

An edit never cancels or repeats the run of a push. Any reader can open and edit a pull request from a branch, and that
run may deploy, or provide the result of the branch's pull requests. If it lacks work for the new title, the pull
request gets a failed run instead.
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
    """Plans the runs for an `event` that changes a pull request, but not its commit."""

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
        """Add a failed run to a pull request's update for each file whose push lacks work for the current title."""
        runs = {run.plan.git.file: run for run in move.runs if run.plan.git is not None}
        for file in commit.pipelines:
            git = replace(commit.git, file=file)
            if push := await self._outdated_push(replace(commit, git=git), move.edited_from, open_refs):
                async with self.replica.reader.snapshot() as snapshot:
                    last = await repository_queries.last_run(snapshot, self.repository, git)
                is_already_refused = move.edited_from and last and last.is_refused
                if file in runs or not is_already_refused:
                    plan = replace(push.plan, git=await self._with_former_trust(git))
                    runs[file] = replace(push, plan=plan.refused(_OUTDATED))
        skips = move.skips
        if skips:
            skips = tuple(one for one in skips if one.file not in runs)
        return replace(move, runs=tuple(runs.values()), skips=skips)

    async def _outdated_push(
        self, own: Commit, former: PullRequest | None, open_refs: Container[str]
    ) -> FileRun | None:
        """Plan a file's push again, if the current title alters tasks that the pull request's own plan lacks.

        `own` is the commit and file of the pull request's event, and `former` is the pull request before the edit, if
        there was one. Return None if the push is not outdated.
        """
        about = own.git.pull_request
        assert about is not None, "the event is of a pull request"
        push = replace(own.git, event=GitEvent.PUSH, branch=about.branch)
        async with self.replica.reader.snapshot() as snapshot:
            last = await repository_queries.last_run(snapshot, self.repository, push)
            own_last = await repository_queries.last_run(snapshot, self.repository, own.git)
        # `seen` is the pull request as the push was planned with it. If the push has no run, assume `former`: the run
        # may have been deleted, and its commit status would still be green.
        seen = former if last is None else last.pull_request
        is_push_first = last is not None and seen is None  # the push ran before the pull request was opened
        if is_push_first:
            # Opening a pull request fails nothing, but a new title can, and that failure stays.
            has_failed = own_last is not None and own_last.is_refused
            is_title_edited = former is not None and former.title != about.title
            if not has_failed and not is_title_edited:
                return None
            seen = None if has_failed else former
        elif seen is None or not _is_outdated(seen, about, open_refs):
            return None
        if push.branch == push.default_branch:
            return None
        push = replace(push, sender=last.sender) if last else push
        if seen:  # the plans must differ only by the edit, and not because the base branch has moved
            seen = replace(seen, base_commit=about.base_commit)
        current = seen.with_edits_of(about) if seen else about
        new_push = await self._plan(replace(own, git=replace(push, pull_request=current)))
        if not new_push:
            return None
        # The tasks that count as done: those for `seen`, and those without a pull request if the push came first.
        done: list[Task] = []
        earlier_views = (seen, None) if is_push_first and seen else (seen,)
        for view in earlier_views:
            old_push = await self._plan(replace(own, git=replace(push, pull_request=view)), new_push.plan.scheduled)
            if old_push:
                done += old_push.plan.tasks
        own_run = await self._plan(own, new_push.plan.scheduled)
        altered = replace(new_push.plan, tasks=tuple(one for one in new_push.plan.tasks if one not in done))
        was_refused = last and last.is_refused
        is_own_run_refused = own_run and own_run.plan.refusal
        is_newly_refused = new_push.plan.refusal and not was_refused and not is_own_run_refused
        return new_push if is_newly_refused or _has_other_steps(altered, own_run) else None

    async def _plan(self, commit: Commit, scheduled: ScheduledTime | None = None) -> FileRun | None:
        """Plan one file, or return None if it gets no run. Plans that are compared must share their `scheduled`."""
        run = await plan_file(self.planner, await self.finder.with_changes(commit), self.repository.project, scheduled)
        return None if isinstance(run, str) else run

    async def _with_former_trust(self, git: GitFacts) -> GitFacts:
        """Mark a run as untrusted if the commit has run untrusted, because the rules may have been relaxed since."""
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
        outcome, _ = await self.skipper.apply(run, commit, [])
        if isinstance(outcome, FileRun):
            return outcome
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


def _is_outdated(seen: PullRequest, current: PullRequest, open_refs: Container[str]) -> bool:
    """Return whether a push has `seen` another title, unless that is of another pull request that is still open."""
    is_of_other_open = seen.ref != current.ref and seen.ref in open_refs
    return seen.title != current.title and not is_of_other_open


def _has_other_steps(plan: Plan, run: FileRun | None) -> bool:
    """Return whether `plan` selects a step that `run` does not."""
    covered = run.plan.selected_steps if run else frozenset()
    return not plan.selected_steps.issubset(covered)
