"""Reads what the planner needs of a commit from a mirror: its facts, its definitions, and the paths that it changes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from pistage.core.commands import HeadMove
from pistage.core.plans.git import BRANCHES, TAGS, GitEvent, GitFacts, PullRequest
from pistage.core.repositories.commits import Commit
from pistage.core.repositories.comparison import RepositoryEvent, SeenHead, kind_of, move_to
from pistage.master.repositories.forges.interface import ForgeRepository
from pistage.master.repositories.mirror import MasterMirror


@dataclass(frozen=True, slots=True, kw_only=True)
class CommitReader:
    """Reads the commits of one look, which has `seen` these heads."""

    name: str
    mirror: MasterMirror
    at_forge: ForgeRepository | None
    seen: Mapping[str, SeenHead]
    default_branch: str
    sender: str

    def facts_of(self, event: RepositoryEvent, move: HeadMove) -> GitFacts:
        """What is known of a move without its commit."""
        kind, forge = kind_of(move.ref), self.at_forge
        return GitFacts(
            repository=self.name,
            event=kind,
            commit=move.after,
            branch=move.ref.removeprefix(BRANCHES) if kind is GitEvent.PUSH else "",
            tag=move.ref.removeprefix(TAGS) if kind is GitEvent.TAG else "",
            pull_request=move.pull_request or self._pull_request_of(event, move.ref),
            default_branch=self.default_branch,
            sender=self.sender,
            url="" if forge is None else forge.url,
            commit_url="" if forge is None else forge.commit_url(move.after),
        )

    async def read(self, event: RepositoryEvent) -> list[Commit]:
        """The commit as each move of the event sees it; none if it is no commit. PistageError as of `MasterMirror`."""
        is_tag = event.git_ref.startswith(TAGS)  # they come by the hundred, mostly of commits that a branch has brought
        if not (is_tag and await self.mirror.has(event.commit)):
            await self.mirror.fetch(event.git_ref)
        if (text := await self.mirror.text_of(event.commit)) is None:
            return []
        files, commits = await self.mirror.definitions_of(event.commit), []
        for move in event.moves:
            git = replace(self.facts_of(event, move), message=text.message, author=text.author)
            commits.append(Commit(git=git, files=files, changed=await self._changed(git, move) if files else None))
        return commits

    async def read_default_branch(self) -> Commit | None:
        """Its newest commit, None if there is none."""
        ref = BRANCHES + self.default_branch
        if ref not in self.seen:
            return None
        event = RepositoryEvent(moves=(move_to(ref, self.seen[ref]),), git_ref=ref)
        return next(iter(await self.read(event)), None)

    def _pull_request_of(self, event: RepositoryEvent, ref: str) -> PullRequest | None:
        """That of a branch. Anybody may open one from the default branch, whose runs must not depend on that."""
        if ref == BRANCHES + self.default_branch:
            return None
        return min(event.pull_requests, key=lambda one: one.number, default=None)

    async def _changed(self, git: GitFacts, move: HeadMove) -> tuple[str, ...] | None:
        """What a push changes. With a pull request also all that this changes: its newest run replaces the others."""
        if git.event is GitEvent.TAG:
            return None
        if git.event is not GitEvent.PUSH or not move.before:
            return await self._changed_against_base(git)
        pushed = await self.mirror.changed_paths(move.before, git.commit, from_merge_base=False)
        if pushed is None or git.pull_request is None:
            return pushed
        proposed = await self._changed_against_base(git)
        return proposed and tuple(sorted({*pushed, *proposed}))

    async def _changed_against_base(self, git: GitFacts) -> tuple[str, ...] | None:
        """None also without a change, as for a branch that is cut from an older commit: it has yet to be tested."""
        base = self.seen.get(BRANCHES + (self.default_branch if git.pull_request is None else git.pull_request.base))
        if base is None or base.commit == git.commit:
            return None
        return await self.mirror.changed_paths(base.commit, git.commit, from_merge_base=True) or None
