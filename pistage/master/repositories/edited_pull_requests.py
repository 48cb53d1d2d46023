"""Plans a pull request again after an edit of its title, draft state or labels.

Each pipeline file is planned with the old and the new values, and runs again only if the two plans differ. So nothing
has to record what a file has read, and the rule also holds for runs of earlier releases.
"""

from __future__ import annotations

from collections.abc import Sequence

from pistage.core.commands import FileRun, HeadMove
from pistage.core.plans.git import BRANCHES, GitEvent, GitFacts, PullRequest
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.plans.plan import Plan
from pistage.core.repositories.commits import Commit
from pistage.core.repositories.comparison import RepositoryEvent
from pistage.master.consensus.replica import Replica
from pistage.master.planning.commits import plan_file
from pistage.master.planning.planner import Planner
from pistage.master.repositories.commit_reader import CommitReader
from pistage.master.repositories.event_runs import covers
from pistage.master.repositories.path_filters import PathFilter
from pistage.master.repositories.pushed_changes import ChangeFinder
from pistage.master.state.queries.repositories import repository_queries
from pistage.value import Frozen, replace


class EditPlanner(Frozen, kw_only=False):
    """Plans the runs to repeat for an `event` of a pull request whose branch has not moved."""

    replica: Replica
    planner: Planner
    repository: StoredRepository
    reader: CommitReader
    event: RepositoryEvent
    skipper: PathFilter

    async def with_runs(self, moves: Sequence[HeadMove], commit: Commit) -> list[HeadMove]:
        """Add the repeated runs to `moves`, whose first item is the pull request of `commit`.

        A pull request that was reopened or has a new base already has its own runs, but its branch may need some.
        """
        pull, git, ref = moves[0], commit.git, self.event.git_ref
        branch = HeadMove(ref=ref, before=git.commit, after=git.commit, edited_from=pull.pull_request)
        has_branch = not git.is_of_fork and ref.startswith(BRANCHES) and ref != BRANCHES + self.reader.default_branch
        finder = ChangeFinder(self.replica, self.repository.id, self.reader, replace(self.event, moves=(branch,)))
        for file in commit.pipelines:
            own, push = replace(commit, git=replace(git, file=file)), None
            if has_branch:
                pushed = replace(own.git, event=GitEvent.PUSH, branch=ref.removeprefix(BRANCHES))
                push = await self._repeated(replace(own, git=pushed), finder)
                branch = replace(branch, runs=(*branch.runs, push)) if push else branch
            if pull.edited_from and (run := await self._repeated(own, finder, pull.edited_from, push)):
                pull = replace(pull, runs=(*pull.runs, run))
        return [*([branch] if branch.runs else []), pull, *moves[1:]]

    async def _repeated(
        self, commit: Commit, finder: ChangeFinder, former: PullRequest | None = None, push: FileRun | None = None
    ) -> FileRun | None:
        """Plan one file for one ref, if the edit alters its plan.

        `former` is the pull request before the edit. For a push, the last run supplies it. Anybody can open a pull
        request from a branch, so a push that ran without this one is never repeated.
        """
        git, about = commit.git, commit.git.pull_request
        async with self.replica.reader.single() as snapshot:
            last = await repository_queries.last_context(snapshot, self.repository, git)
        former = former or (last.pull_request if last else None)
        if about is None or former is None or former.number != about.number or about.with_edits_of(former) == about:
            return None
        if has_run := last is not None and last.commit == git.commit:
            assert last is not None
            about = former.with_edits_of(about) if git.event is GitEvent.PUSH else about
            git = replace(git, pull_request=about, sender=last.sender)
        commit = await finder.with_changes(replace(commit, git=await self._with_former_trust(git)))
        if (run := await self._if_altered(commit, about.with_edits_of(former))) is None:
            return None
        if push is not None and not has_run and covers(push.plan, run.plan):
            return None
        outcome, _ = await self.skipper.apply(run, commit, [about.ref] if git.event is GitEvent.PUSH else [])
        # Only a run can replace the result of an earlier one, even if `paths` would skip the whole file.
        return outcome if isinstance(outcome, FileRun) else run if has_run else None

    async def _with_former_trust(self, git: GitFacts) -> GitFacts:
        """Mark a run as untrusted if the commit has run untrusted, because the rules may have been relaxed since."""
        async with self.replica.reader.snapshot() as snapshot:
            for ref in () if git.is_of_fork else {git.ref, self.event.git_ref}:
                if (await repository_queries.past_of_commit(snapshot, self.repository.id, ref, git.commit))[1]:
                    return replace(git, is_marked_untrusted=True)
        return git

    async def _if_altered(self, commit: Commit, former: PullRequest) -> FileRun | None:
        if isinstance(run := await plan_file(self.planner, commit, self.repository.project), str):
            return None
        before = replace(commit, git=replace(commit.git, pull_request=former))
        old = await plan_file(self.planner, before, self.repository.project, run.plan.scheduled)
        return None if isinstance(old, FileRun) and _work_of(old.plan) == _work_of(run.plan) else run


def _work_of(plan: Plan) -> Plan:
    """Return a plan without what only describes its run."""
    return replace(plan, git=None, caption=None, warnings=(), parameters={})
