"""Derives repository events (pushes, tags and pull request updates) from changes to a repository's refs.

The current branches, tags and open pull requests are compared with those that have already been processed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from pistage.core.plans.git import BRANCHES, TAGS, GitEvent, PullRequest
from pistage.core.repositories.ref_updates import HeadMove
from pistage.value import Frozen, replace


class ObservedHead(Frozen):
    """The observed state of a branch, tag or open pull request (a "head"). `git_ref` is the ref that Git fetches."""

    commit: str
    git_ref: str
    pull_request: PullRequest | None = None


class RepositoryEvent(Frozen):
    """A change in a Git repository: a new commit on one or more refs, or the deletion of a ref.

    One push can update both a branch and the pull requests from that branch. `moves` lists these updates, with the
    branch first. `pull_requests` lists all open pull requests of the ref, including those whose commit has not changed.
    """

    moves: tuple[HeadMove, ...]
    git_ref: str = ""
    pull_requests: tuple[PullRequest, ...] = ()
    has_new_base: bool = False  # the base branch of one of the pull requests changed

    @property
    def commit(self) -> str:
        return self.moves[0].after

    @property
    def is_of_fork(self) -> bool:
        return any(one.is_fork for one in self.pull_requests)

    @property
    def is_edit(self) -> bool:
        return self.moves[0].edited_from is not None


def heads_of(commits: Mapping[str, str], pull_requests: Iterable[ObservedHead]) -> dict[str, ObservedHead]:
    """Combine the branches, tags and open pull requests into one mapping by ref.

    A pull request from the same repository takes the commit of its branch. Git providers update the two separately, so
    one push would otherwise appear as two events. Such a pull request counts as closed if its branch is gone.
    """
    heads = {ref: ObservedHead(commit=commit, git_ref=ref) for ref, commit in commits.items()}
    for one in pull_requests:
        assert one.pull_request is not None
        if one.pull_request.is_fork:
            heads[one.pull_request.ref] = one
        elif (branch := heads.get(BRANCHES + one.pull_request.branch)) is not None:
            heads[one.pull_request.ref] = replace(branch, pull_request=one.pull_request)
    return heads


def events_between(
    known: Mapping[str, str], seen: Mapping[str, ObservedHead], pull_requests: Iterable[ObservedHead] = ()
) -> list[RepositoryEvent]:
    """Compare a repository's current refs with the last processed refs, and return the changes as events.

    `seen` holds the current refs, and `known` the last processed commit of each ref. `pull_requests` holds the pull
    requests as they were last processed, so that a changed base branch also yields an event. Events from forks come
    last.
    """
    retargeted = _retargeted(pull_requests, seen)
    # A branch and the pull requests from that branch share one `git_ref`, and their changes form one event.
    refs_by_git_ref: dict[str, list[str]] = {}
    for ref, head in seen.items():
        refs_by_git_ref.setdefault(head.git_ref, []).append(ref)
    # Start with the deleted refs. In a move, "" in place of a commit means that the ref does not exist.
    events = [
        RepositoryEvent(moves=(HeadMove(ref=ref, before=commit, after=""),))
        for ref, commit in known.items()
        if ref not in seen
    ]
    for git_ref, refs in refs_by_git_ref.items():
        moves = []
        for ref in refs:
            if known.get(ref) != seen[ref].commit or ref in retargeted:
                moves.append(move_to(ref, seen[ref], known.get(ref, "")))
        if moves:
            opened = _pull_requests_of(seen[ref] for ref in refs)
            has_new_base = any(ref in retargeted for ref in refs)
            events.append(
                RepositoryEvent(moves=tuple(moves), git_ref=git_ref, pull_requests=opened, has_new_base=has_new_base)
            )
    return sorted(events, key=lambda event: event.is_of_fork)


def edits_between(pull_requests: Iterable[ObservedHead], seen: Mapping[str, ObservedHead]) -> Iterator[RepositoryEvent]:
    """Yield an event for each pull request that has a new title, draft state or labels, but no new commit or base.

    A pull request also gets an event if another pull request from the same branch was closed. The run for the branch's
    last push may have used the title of the closed one.

    The arguments are those of `events_between`.
    """
    known = list(pull_requests)
    closed = [old for old in _pull_requests_of(known) if old.ref not in seen]
    branches_of_closed = {old.branch for old in closed if not old.is_fork}
    for one in known:
        old = one.pull_request
        if old is None or old.ref not in seen:
            continue
        head = seen[old.ref]
        now = head.pull_request
        if now is None or head.commit != one.commit or now.base != old.base:
            continue
        edited = old.with_edits_of(now)
        shares_branch_with_closed = not old.is_fork and old.branch in branches_of_closed
        if edited != old or shares_branch_with_closed:
            move = HeadMove(ref=old.ref, before=one.commit, after=one.commit, pull_request=edited, edited_from=old)
            yield RepositoryEvent(moves=(move,), git_ref=head.git_ref, pull_requests=(edited,))


def move_to(ref: str, head: ObservedHead, before: str = "") -> HeadMove:
    """Build the record of an update of `ref` from the commit `before` to its current commit.

    `head` is the current state of the ref, as the Git server reports it.
    """
    return HeadMove(ref=ref, before=before, after=head.commit, pull_request=head.pull_request)


def kind_of(ref: str) -> GitEvent:
    """Return the kind of event that an update of `ref` represents: a push, a tag or a pull request."""
    if ref.startswith(BRANCHES):
        return GitEvent.PUSH
    return GitEvent.TAG if ref.startswith(TAGS) else GitEvent.PULL_REQUEST


def _retargeted(known: Iterable[ObservedHead], seen: Mapping[str, ObservedHead]) -> set[str]:
    """Return the refs of the known pull requests that now have another base branch."""
    bases = {old.ref: old.base for old in _pull_requests_of(known)}
    retargeted = set()
    for ref, base in bases.items():
        now = seen[ref].pull_request if ref in seen else None
        if now is not None and now.base != base:
            retargeted.add(ref)
    return retargeted


def _pull_requests_of(heads: Iterable[ObservedHead]) -> tuple[PullRequest, ...]:
    return tuple(head.pull_request for head in heads if head.pull_request is not None)
