"""Reads what the planner needs about a commit: its Git context (`GitFacts`) and its pipeline files.

They come from the *mirror*, which is this master's clone of the repository.

A *move* (`HeadMove`) is the update of one ref. One event can have several moves: a push updates a branch, and also the
pull requests from that branch. `event.git_ref` is the Git ref from which their common commit is fetched.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

from pistage.core import limits
from pistage.core.commands import HeadMove
from pistage.core.plans.git import BRANCHES, TAGS, GitEvent, GitFacts, PullRequest
from pistage.core.repositories.commits import Commit
from pistage.core.repositories.comparison import ObservedHead, RepositoryEvent, kind_of, move_to
from pistage.core.repositories.untrusted import UntrustedRules
from pistage.errors import Code, PistageError
from pistage.git.program import GitError
from pistage.master.repositories.forges.interface import ForgeRepository
from pistage.master.repositories.mirror import MasterMirror
from pistage.master.repositories.queue_branches import QueueBranchReader, is_queue_branch
from pistage.value import Frozen, field, replace


class CommitReader(Frozen):
    """Reads the commits that one poll of a repository has found, from this master's local Git clone.

    `seen` maps each branch, tag and pull request that the poll found to its latest commit.
    """

    name: str
    mirror: MasterMirror
    at_forge: ForgeRepository | None  # the repository's API at its Git provider, if it has one
    seen: Mapping[str, ObservedHead]
    default_branch: str
    sender: str  # default for refs without an entry in `senders`
    senders: Mapping[str, str | None] = field(default_factory=dict)  # who pushed each ref; None if unknown
    # Pull requests that were open at the previous poll. One of them may be merged during this poll.
    were_open: tuple[ObservedHead, ...] = ()
    distrust: UntrustedRules = field(default_factory=UntrustedRules)  # the branches and authors that are untrusted
    # No ref has moved, as when only a pull request's title was edited. Only a missing commit is then fetched.
    is_rereading: bool = False
    finds_base_commits: bool = False  # look up the merge bases of pull requests; set once all masters can store them

    async def with_commits(self, move: HeadMove) -> HeadMove:
        """Add to the update of a branch the commits that it brings, in addition to its new tip.

        Everyone who merged one of them then counts as having started the run, which may bar them from approving it.
        `has_more_commits` marks the list as incomplete. The new tip must be in the mirror.
        """
        is_branch_update = move.ref.startswith(BRANCHES) and move.before and move.after
        if self.at_forge is None or not is_branch_update:
            return move
        try:
            found = await self.mirror.log(move.before, move.after, limits.PUSH_COMMITS_MAX + 1)
        except GitError:  # a forced push replaced a commit that this master never fetched
            return replace(move, has_more_commits=True)
        commits = tuple(commit for commit, _author, _subject in found if commit != move.after)
        return replace(move, commits=commits, has_more_commits=len(found) > limits.PUSH_COMMITS_MAX)

    def facts_of(self, event: RepositoryEvent, move: HeadMove) -> GitFacts:
        """Build the Git context (repository, ref, commit and event) for the run that a ref update starts.

        The commit is not read, so its message and author are not filled in.
        """
        kind = kind_of(move.ref)
        forge = self.at_forge
        facts = GitFacts(
            repository=self.name,
            event=kind,
            commit=move.after,
            branch=move.ref.removeprefix(BRANCHES) if kind is GitEvent.PUSH else "",
            tag=move.ref.removeprefix(TAGS) if kind is GitEvent.TAG else "",
            pull_request=move.pull_request or self._pull_request_of(event, move.ref),
            default_branch=self.default_branch,
            sender=self.senders.get(move.ref) or self.senders.get(event.git_ref) or self.sender,
            url="" if forge is None else forge.url,
            commit_url="" if forge is None else forge.commit_url(move.after),
        )
        # Trust also depends on who pushed the commit. For a pull request, the sender may be the user who opened it, so
        # look up who pushed its branch. An entry of None must not fall back to the sender: it becomes "", for unknown.
        pusher = self.senders.get(event.git_ref, facts.sender)
        return self.distrust.marked(facts, pusher or "")  # makes the run untrusted if the settings say so

    async def read(self, event: RepositoryEvent) -> list[Commit]:
        """Read the commit of a repository event, such as a push, with its message and pipeline files.

        The result has one `Commit` for each ref that the event updates, each with its own Git context. A push to a
        merge queue branch gives two items: one for the push, and one for the pull request that the branch tests. The
        list is empty if the ref does not point to a commit.

        Raises the same errors as `MasterMirror`.
        """
        # Tags can arrive by the hundred, and mostly point to commits that were already fetched with a branch.
        is_tag = event.git_ref.startswith(TAGS)
        skips_fetch = (is_tag or self.is_rereading) and await self.mirror.has(event.commit)
        if not skips_fetch:
            await self.mirror.fetch(event.git_ref)
        text = await self.mirror.text_of(event.commit)  # its message and author; None if the object is no commit
        if text is None:
            return []
        files = await self.mirror.definitions_of(event.commit)
        facts = [self.facts_of(event, move) for move in event.moves]
        first, *others = facts  # if the event updates a branch, that move comes first
        if first.branch and self.at_forge is not None and is_queue_branch(event.git_ref):
            queue = QueueBranchReader(
                mirror=self.mirror, seen=self.seen, were_open=self.were_open, distrust=self.distrust
            )
            facts = [*await queue.facts_of(event, first), *others]
        if self.finds_base_commits:
            facts = await self._with_base_commits(facts, event.commit)
        return [Commit(git=replace(git, message=text.message, author=text.author), files=files) for git in facts]

    async def read_default_branch(self) -> Commit | None:
        """Return the latest commit of the default branch, or None if there is none."""
        ref = BRANCHES + self.default_branch
        if ref not in self.seen:
            return None
        event = RepositoryEvent(moves=(move_to(ref, self.seen[ref]),), git_ref=ref)
        return next(iter(await self.read(event)), None)

    def _pull_request_of(self, event: RepositoryEvent, ref: str) -> PullRequest | None:
        """Return the open pull request of a branch, if any.

        The default branch never has one: anyone can open a pull request from it, and its runs must not depend on that.
        """
        if ref == BRANCHES + self.default_branch:
            return None
        return min(event.pull_requests, key=lambda pull: pull.number, default=None)

    async def _with_base_commits(self, facts: Sequence[GitFacts], commit: str) -> list[GitFacts]:
        """Add the merge base of `commit` to the pull request of each Git context that has one."""
        bases = {git.pull_request.base for git in facts if git.pull_request}
        base_commits = {base: await self._merge_base(commit, BRANCHES + base) for base in bases}
        completed = []
        for git in facts:
            if pull := git.pull_request:
                completed.append(replace(git, pull_request=replace(pull, base_commit=base_commits[pull.base])))
            else:
                completed.append(git)
        return completed

    async def _merge_base(self, commit: str, ref: str) -> str:
        """Return the merge base of a commit in the mirror and the branch `ref`, or "" if they have none."""
        if (base := self.seen.get(ref)) is None:
            return ""
        with suppress(GitError):
            return await self.mirror.merge_base(base.commit, commit)
        # Git fails both if there is no merge base and if a commit is missing, so fetch a missing base and try again.
        if not await self.mirror.has(base.commit):
            await self.mirror.fetch(ref)
            if not (await self.mirror.has(base.commit) and await self.mirror.has(commit)):
                raise PistageError(Code.UNAVAILABLE, f"its server has not sent the commit {base.commit[:10]}")
            with suppress(GitError):
                return await self.mirror.merge_base(base.commit, commit)
        return ""
