"""Compares the heads of a repository with those whose runs are made, and says which events lie between."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from pistage.core.plans.git import BRANCHES, TAGS, GitEvent, PullRequest
from pistage.core.repositories.ref_updates import HeadMove
from pistage.value import Frozen, replace


class SeenHead(Frozen):
    """A branch, tag or open pull request. `git_ref` is the name by which Git fetches it."""

    commit: str
    git_ref: str
    pull_request: PullRequest | None = None


class RepositoryEvent(Frozen):
    """A commit that is new at one or more heads, or a head that is gone.

    A branch comes before its `pull_requests`, which are all that are open, also those that have not moved.
    """

    moves: tuple[HeadMove, ...]
    git_ref: str = ""
    pull_requests: tuple[PullRequest, ...] = ()
    has_new_base: bool = False  # one of these has

    @property
    def commit(self) -> str:
        return self.moves[0].after

    @property
    def is_of_fork(self) -> bool:
        return any(one.is_fork for one in self.pull_requests)


def heads_of(commits: Mapping[str, str], pull_requests: Iterable[SeenHead]) -> dict[str, SeenHead]:
    """All heads by their refs.

    A pull request from the same repository is where its branch is. Forges update the two one after the other, and a
    push would be two events. Without its branch it is as good as closed.
    """
    heads = {ref: SeenHead(commit=commit, git_ref=ref) for ref, commit in commits.items()}
    for one in pull_requests:
        assert one.pull_request is not None
        if one.pull_request.is_fork:
            heads[one.pull_request.ref] = one
        elif (branch := heads.get(BRANCHES + one.pull_request.branch)) is not None:
            heads[one.pull_request.ref] = replace(branch, pull_request=one.pull_request)
    return heads


def events_between(
    known: Mapping[str, str], seen: Mapping[str, SeenHead], pull_requests: Iterable[SeenHead] = ()
) -> list[RepositoryEvent]:
    """What has happened since the heads were at the `known` commits; the events of forks come last.

    Each of the known `pull_requests` that has another base by now has moved, too.
    """
    bases = {about.ref: about.base for one in pull_requests if (about := one.pull_request) is not None}
    retargeted = {
        ref for ref, base in bases.items() if ref in seen and (now := seen[ref].pull_request) and now.base != base
    }
    together: dict[str, list[str]] = {}
    for ref, head in seen.items():
        together.setdefault(head.git_ref, []).append(ref)
    events = [
        RepositoryEvent(moves=(HeadMove(ref=ref, before=commit, after=""),))
        for ref, commit in known.items()
        if ref not in seen
    ]
    for git_ref, refs in together.items():
        moved = (ref for ref in refs if known.get(ref) != seen[ref].commit or ref in retargeted)
        if moves := tuple(move_to(ref, seen[ref], known.get(ref, "")) for ref in moved):
            opened = tuple(about for ref in refs if (about := seen[ref].pull_request) is not None)
            has_new_base = not retargeted.isdisjoint(refs)
            events.append(
                RepositoryEvent(moves=moves, git_ref=git_ref, pull_requests=opened, has_new_base=has_new_base)
            )
    return sorted(events, key=lambda event: event.is_of_fork)


def move_to(ref: str, head: SeenHead, before: str = "") -> HeadMove:
    """The move of a head to where it was seen."""
    return HeadMove(ref=ref, before=before, after=head.commit, pull_request=head.pull_request)


def kind_of(ref: str) -> GitEvent:
    """The event that a move of this head is."""
    if ref.startswith(BRANCHES):
        return GitEvent.PUSH
    return GitEvent.TAG if ref.startswith(TAGS) else GitEvent.PULL_REQUEST
