"""The `changes` filter of webhooks: checks whether a push payload changes any file that matches it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

from pistage.core import limits
from pistage.core.paths.selection import Selection
from pistage.core.triggers.pruning import prune
from pistage.core.values.json_depth import bounded_loads

#: The keys under which Git providers list a commit's changed paths.
_FILES: Final = ("added", "modified", "removed")
#: The keys under which GitLab and Gitea give the total number of commits in a push, since they list only some.
_COUNTS: Final = ("total_commits_count", "total_commits")


def changes_none_of(patterns: Sequence[str], payload: bytes) -> bool:
    """Return whether a push payload lists all its changed files, and none of them matches `patterns`.

    Return False if the list may be incomplete: the payload has no commits (as for a new tag), lists only some of them,
    or is too large to examine.
    """
    event = _decode_commit_fields(payload)
    if not isinstance(event, dict) or not _lists_all_changes(event):
        return False
    selection = Selection(patterns)
    return not any(selection.takes(path) for commit in event["commits"] for path in _files_of(commit))


def _decode_commit_fields(payload: bytes) -> Any:
    """Decode only the commits of a payload and their total number. Return None if they are invalid or too large."""
    paths = [(key,) for key in ("commits", *_COUNTS)]
    try:
        pruned = prune(payload, paths)
        return bounded_loads(pruned) if len(pruned) <= limits.WEBHOOK_COMMITS_BYTES_MAX else None
    except ValueError:
        return None


def _lists_all_changes(event: dict[str, Any]) -> bool:
    """Return whether a push event lists every commit of the push, each with its changed files."""
    commits = event.get("commits")
    if not isinstance(commits, list) or not commits:
        return False
    if not all(map(_has_file_list, commits)):
        return False
    return all(event[key] == len(commits) for key in _COUNTS if key in event)


def _has_file_list(commit: Any) -> bool:
    return isinstance(commit, dict) and any(isinstance(commit.get(key), list) for key in _FILES)


def _files_of(commit: dict[str, Any]) -> Iterator[str]:
    for key in _FILES:
        paths = commit.get(key)
        if isinstance(paths, list):
            yield from (path for path in paths if isinstance(path, str))
