"""Tests of detecting which commits in GitHub's merge queue may contain untrusted code from a fork.

Each queue entry is a branch with one pull request, merged onto the entries ahead of it.
"""

from pistage.core.plans.git import PullRequest
from pistage.core.repositories.comparison import ObservedHead
from pistage.core.repositories.merge_queue import has_code_of_fork, queued_in

PULLS = {n: PullRequest(number=n, branch="topic", base="release/1", is_fork=n == 9) for n in (1, 2, 9)}


def queue(*entries: tuple[int, str, str]) -> dict[str, ObservedHead]:
    """Build the queue's refs from (pull request number, base commit, own commit) entries."""
    refs = {f"refs/heads/gh-readonly-queue/release/1/pr-{n}-{onto}": commit for n, onto, commit in entries}
    return {ref: ObservedHead(commit=commit, git_ref=ref) for ref, commit in refs.items()}


def test_queue_branch_of_an_unknown_pull_request_counts_as_a_fork() -> None:
    known, unknown = (queued_in(ref, PULLS) for ref in queue((1, "0", "a"), (5, "a", "b")))
    assert (known, unknown.is_fork, queued_in("refs/heads/pr-1-a", PULLS)) == (PULLS[1], True, None)


def test_only_entries_built_on_a_fork_contain_its_code() -> None:
    seen = queue((1, "0", "a"), (9, "a", "b"), (2, "b", "c"))
    assert [has_code_of_fork(set(added), seen, PULLS) for added in ("a", "ab", "abc", "c")] == [
        False,
        True,
        True,
        False,
    ]


def test_entries_built_on_a_removed_entry_may_contain_fork_code() -> None:
    seen = queue((1, "a", "b"), (2, "b", "c"))
    assert [has_code_of_fork(set(added), seen, PULLS) for added in ("ab", "abc", "bc")] == [True, True, False]


def test_fork_pull_request_at_a_queued_commit_does_not_mark_it_as_fork_code() -> None:
    seen = queue((1, "0", "a")) | {
        "refs/pull/9": ObservedHead(commit="f", git_ref="refs/pull/9/head", pull_request=PULLS[9])
    }
    assert not has_code_of_fork({"a", "f"}, seen, PULLS)
