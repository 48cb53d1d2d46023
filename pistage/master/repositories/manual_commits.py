"""Resolves the commit of a manual run.

The user supplies only a ref and an optional commit id. All other information comes from the Git server and the state.
"""

from __future__ import annotations

from pistage.core.plans.git import BRANCHES, TAGS, GitEvent
from pistage.core.repositories.commits import Commit
from pistage.core.repositories.comparison import RepositoryEvent, move_to
from pistage.core.repositories.ref_rules import ref_text
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.commit_reader import CommitReader
from pistage.master.state.queries.repositories import repository_queries
from pistage.value import replace


async def read_manual_commit(
    replica: Replica, repository_id: str, ref: str, commit: str, reader: CommitReader
) -> Commit:
    """Find the commit for a manual run, from the ref and the commit id prefix that the user gave.

    An empty `ref` means the default branch, and an empty `commit` means the ref's latest commit. Raises PistageError if
    the ref has no such commit.

    An earlier commit of a branch is marked untrusted unless it was once the branch's tip. The reason is that a merge
    also brings in unreviewed commits, such as a fork's commit that the next commit reverts.
    """
    ref = ref or BRANCHES + reader.default_branch
    head = reader.seen.get(ref)
    if head is None:
        raise _no_such_ref(reader, ref)
    wanted = head.commit if head.commit.startswith(commit) else await _earlier_commit(reader, ref, commit)
    async with replica.reader.snapshot() as snapshot:
        pusher = await repository_queries.pusher_of(snapshot, repository_id, ref, wanted)
        was_head, was_untrusted = await repository_queries.past_of_commit(snapshot, repository_id, ref, wanted)
    # The reader works on events, so describe the commit as if `pusher` had just moved the ref to it.
    open_pull_requests = tuple(
        one.pull_request for one in reader.seen.values() if one.git_ref == ref and one.pull_request
    )
    event = RepositoryEvent(
        moves=(move_to(ref, replace(head, commit=wanted)),), git_ref=ref, pull_requests=open_pull_requests
    )
    commits = await replace(reader, senders={ref: pusher}, is_rereading=True).read(event)
    found = next(iter(commits), None)
    if found is None:
        raise PistageError(Code.INVALID, f"{ref_text(ref)[:200]} names no commit")
    if found.git.is_of_fork:
        message = f"{ref_text(ref)[:200]} is in the merge queue, and contains code from a fork"
        raise PistageError(Code.FORBIDDEN, message, hint="start the run after the merge")
    never_was_head = not (was_head or wanted == head.commit)
    is_marked = found.git.is_marked_untrusted or was_untrusted or never_was_head
    git = replace(found.git, event=GitEvent.MANUAL, pull_request=None, is_marked_untrusted=is_marked)
    return replace(found, git=git)


def _no_such_ref(reader: CommitReader, ref: str) -> PistageError:
    """Build the error for an unknown ref. The user may have confused a branch with the tag of the same name."""
    short_name = ref.split("/", 2)[2]  # `v1` in `refs/tags/v1`
    other = (TAGS if ref.startswith(BRANCHES) else BRANCHES) + short_name
    hint = f"there is a {ref_text(other)[:200]}" if other in reader.seen else "see pistage repo show"
    return PistageError(Code.NOT_FOUND, f"{reader.name} has no {ref_text(ref)[:200]}", hint=hint)


async def _earlier_commit(reader: CommitReader, ref: str, prefix: str) -> str:
    """Return the full id of the commit in the history of the branch `ref` whose id starts with `prefix`."""
    head = reader.seen[ref].commit
    if ref.startswith(TAGS):
        message = f"{ref_text(ref)[:200]} is at commit {head[:10]}, not at {prefix[:10]}"
        raise PistageError(Code.CONFLICT, message, hint="name only the tag")
    if not await reader.mirror.has(head):
        await reader.mirror.fetch(ref)
    if (found := await reader.mirror.ancestor_of(head, prefix)) is None:
        hint = "name the branch that has it, and give more digits if the id is ambiguous"
        raise PistageError(Code.NOT_FOUND, f"{ref_text(ref)[:200]} has no commit {prefix}", hint=hint)
    return found
