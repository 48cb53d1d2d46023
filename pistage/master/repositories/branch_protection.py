"""Asks the Git provider which branches are protected, and warns of unprotected branches that have rights.

A branch is *bound* if a secret, an environment or a write token is restricted to it, which gives it rights. The state
records only the branches that were protected at some time, each with one of three values:

- True: the branch is protected.
- False: the branch has lost its protection.
- None: unknown. The branch has a new commit ("has moved"), and the provider has not answered since. Its tasks wait for
  the answer.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from pistage.core.commands import NoteProtection
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.plans.git import BRANCHES
from pistage.core.repositories.ref_rules import is_among
from pistage.errors import TRANSIENT_CODES, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.forges.interface import ForgeRepository
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.repositories import repository_queries, suspension_queries
from pistage.value import Frozen, field

# A pattern such as `release/*` can bind many branches. Each poll asks about only this many of them, the last by name.
# The others are asked about when they move.
_BOUND_MAX: Final = 10


class BranchProtection(Frozen):
    """What a poll learned about protection. `changes` maps branches to their new state, or None for no answer."""

    changes: Mapping[str, bool | None] = field(default_factory=dict)
    is_awaited: bool = False  # tasks wait for a missing answer

    async def record(self, replica: Replica, repository_id: str) -> None:
        """Store the changes in the state."""
        for branch, is_protected in self.changes.items():
            await replica.propose(NoteProtection(repository_id=repository_id, branch=branch, is_protected=is_protected))


async def check_protection(
    replica: Replica, repository: StoredRepository, at_forge: ForgeRepository, seen: Mapping[str, str] | None
) -> bool:
    """Ask the Git provider which branches are protected, and record it. Return whether tasks wait for a missing answer.

    It asks about the branches that have moved, are bound, or are recorded as False or None. `seen` has the commit of
    each ref, or is None if none has moved. Call this before the runs of the moved branches are created.
    """
    protection = await fetch_branch_protection(replica, repository, at_forge, seen)
    await protection.record(replica, repository.id)
    return protection.is_awaited


async def fetch_branch_protection(
    replica: Replica, repository: StoredRepository, at_forge: ForgeRepository, seen: Mapping[str, str] | None
) -> BranchProtection:
    """Ask the Git provider as `check_protection` does, but record nothing. Call this after listing the refs."""
    async with replica.reader.snapshot() as snapshot:
        recorded_commits = await repository_queries.commits_of_heads(snapshot, repository.id)
        recorded_protection = await suspension_queries.protection(snapshot, repository.id)
        current_commits = recorded_commits if seen is None else seen
        bound = await _bound_branches(snapshot, repository, current_commits)
    existing = {ref.removeprefix(BRANCHES) for ref in current_commits if ref.startswith(BRANCHES)}
    moved = set()
    if repository.has_heads:  # before the first poll has recorded the refs, no branch counts as moved
        moved = {name for name in existing if recorded_commits.get(BRANCHES + name) != current_commits[BRANCHES + name]}
    lost_or_unknown = {branch for branch, is_protected in recorded_protection.items() if not is_protected}
    branches = sorted({*moved, *bound, *lost_or_unknown} & existing)
    answers = await _ask_provider(at_forge, branches)

    changes = {}
    is_awaited = False
    for branch in branches:
        before = recorded_protection.get(branch, False)  # a branch without a record was never protected
        after = _protection_after(before, answers.get(branch), has_moved=branch in moved)
        if after != before:
            changes[branch] = after
        is_awaited |= after is None
    return BranchProtection(changes=changes, is_awaited=is_awaited)


async def unprotected_branches(
    snapshot: Snapshot, repository: StoredRepository, patterns: Sequence[str] = ("**",)
) -> list[str]:
    """Return a warning for each bound branch among `patterns` that has its rights without being protected."""
    if not repository.settings.forge:
        return []
    commits = await repository_queries.commits_of_heads(snapshot, repository.id)
    ever_protected = await suspension_queries.protection(snapshot, repository.id)
    return [
        f"the Git provider does not report branch {branch} of {repository.name} as protected,"
        " so whoever can push has its rights"
        for branch in await _bound_branches(snapshot, repository, commits)
        if branch not in ever_protected and is_among(BRANCHES + branch, patterns, ())
    ]


async def _ask_provider(at_forge: ForgeRepository, branches: Sequence[str]) -> dict[str, bool]:
    """Return whether each branch is protected. A failed request leaves its branch out, and an outage all the rest."""
    answers = {}
    for branch in branches:
        try:
            answers[branch] = await at_forge.fetch_protection(branch)
        except PistageError as error:
            if error.code in TRANSIENT_CODES:
                break
    return answers


def _protection_after(before: bool | None, answer: bool | None, *, has_moved: bool) -> bool | None:
    """Return a branch's new value, from its stored one and the provider's `answer`, which is None if there was none."""
    if answer is not None:
        return answer
    if before and has_moved:  # the protection may have been removed to push the new commit
        return None
    return before


async def _bound_branches(snapshot: Snapshot, repository: StoredRepository, refs: Mapping[str, str]) -> list[str]:
    """Return the branches to which secrets, environments and write tokens are restricted.

    The branches that are named literally come first, followed by up to `_BOUND_MAX` that match a pattern.
    """
    patterns = [
        *await repository_queries.bound_refs(snapshot, repository, "branches"),
        *repository.settings.token_branches,
    ]
    named = sorted({pattern for pattern in patterns if not any(char in pattern for char in "*?[")})
    wildcards = [pattern for pattern in patterns if pattern not in named]
    matched = sorted(ref.removeprefix(BRANCHES) for ref in refs if wildcards and is_among(ref, wildcards, ()))
    return list(dict.fromkeys([*named, *matched[-_BOUND_MAX:]]))
