"""Plans a pull request again after an edit of its title, draft state or labels.

Each pipeline file is planned with the old and the new values, and runs again only if the two plans differ. So nothing
has to record what a file has read, and the rule also holds for runs of earlier releases.

An edit never cancels or repeats the run of a push. Any reader can open and edit a pull request from a branch, and that
run may deploy, or provide the result of the branch's pull requests.
"""

from __future__ import annotations

from pistage.core.commands import FileRun, HeadMove
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.plans.git import BRANCHES, GitEvent, GitFacts, PullRequest
from pistage.core.plans.plan import Plan
from pistage.core.repositories.commits import Commit
from pistage.core.repositories.comparison import RepositoryEvent
from pistage.master.consensus.replica import Replica
from pistage.master.planning.commits import plan_file
from pistage.master.planning.planner import Planner
from pistage.master.repositories.path_filters import PathFilter
from pistage.master.repositories.pushed_changes import ChangeFinder
from pistage.master.state.queries.repositories import repository_queries
from pistage.value import Frozen, replace


class EditPlanner(Frozen, kw_only=False):
    """Plans the runs for an `event` that is the edit of a pull request."""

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

    async def _with_former_trust(self, git: GitFacts) -> GitFacts:
        """Mark a run as untrusted if the commit has run untrusted, because the rules may have been relaxed since."""
        async with self.replica.reader.snapshot() as snapshot:
            for ref in () if git.is_of_fork else {git.ref, self.event.git_ref}:
                if (await repository_queries.past_of_commit(snapshot, self.repository.id, ref, git.commit))[1]:
                    return replace(git, is_marked_untrusted=True)
        return git

    async def _repeated(self, commit: Commit, former: PullRequest) -> FileRun | None:
        """Plan one file, if the edit alters its plan. `former` is the pull request before the edit."""
        async with self.replica.reader.snapshot() as snapshot:
            last = await repository_queries.last_run(snapshot, self.repository, commit.git)
            push = replace(commit.git, event=GitEvent.PUSH, branch=self.event.git_ref.removeprefix(BRANCHES))
            result = last or await repository_queries.last_run(snapshot, self.repository, push)
        if last is not None:
            commit = replace(commit, git=replace(commit.git, sender=last.sender))
        commit = await self.finder.with_changes(commit)
        if isinstance(run := await plan_file(self.planner, commit, self.repository.project), str):
            return None
        # Two equal refusals, as for a deleted action, do not show that an earlier pass still holds.
        is_newly_refused = bool(run.plan.refusal) and not (result is not None and result.is_refused)
        if not (is_newly_refused or await self._is_altered(run.plan, commit, former)):
            return None
        outcome, _ = await self.skipper.apply(run, commit, [])
        # Only a run can replace the result of an earlier one, even if `paths` would skip the whole file.
        return outcome if isinstance(outcome, FileRun) else None if last is None else run

    async def _is_altered(self, plan: Plan, commit: Commit, former: PullRequest) -> bool:
        assert commit.git.pull_request is not None, "the event is of a pull request"
        git = replace(commit.git, pull_request=commit.git.pull_request.with_edits_of(former))
        old = await plan_file(self.planner, replace(commit, git=git), self.repository.project, plan.scheduled)
        return not isinstance(old, FileRun) or _work_of(old.plan) != _work_of(plan)


def _work_of(plan: Plan) -> Plan:
    """Return a plan without what only describes its run."""
    return replace(plan, git=None, caption=None, warnings=(), parameters={})
