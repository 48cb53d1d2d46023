"""Formats the Git context of a run: its ref, commit, event and pull request.

Commit and pull request authors control this text, so print it through `terminal.one_line`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from pistage.cli.screen import terminal

if TYPE_CHECKING:
    from pistage.api_types.runs import RunGit, ShownPullRequest

COMMIT_CHARS: Final = 7
_SUBJECT_WIDTH_MAX: Final = 100
_EVENTS: Final = {
    "push": "a push to",
    "tag": "a tag of",
    "pull_request": "a pull request to",
    "pull_request_closed": "a closed pull request to",
}


def ref_of(git: RunGit | None) -> str:
    """Format a run's ref, such as "main", "tag v1", "#4 topic", "#5 (fork)", or "ada: topic" for a remote run.

    A fork's branch name is omitted, because it could be a misleading one such as `main`.
    """
    if not git:
        return "-"
    if remote := git.get("remote"):
        return f"{remote['user']}: {git['branch'] or 'no branch'}"
    if pull := git["pull_request"]:
        return f"#{pull['number']} {'(fork)' if pull['is_fork'] else git['branch']}".strip()
    if git["tag"]:
        return f"tag {git['tag']}"
    return git["branch"] or "-"


def commit_of(git: RunGit | None) -> str:
    """Format the short commit hash, the commit's subject and its author."""
    if not git:
        return "-"
    subject = terminal.truncate_to_width(terminal.one_line(git["subject"]), _SUBJECT_WIDTH_MAX)
    author = terminal.one_line(git["author"])
    parts = (git["commit"][:COMMIT_CHARS], subject, f"({author})" if author else "")
    return " ".join(filter(None, parts)) or "-"


def event_of(git: RunGit | None, repository: str) -> str:
    """Describe the event that started a repository's run, such as "a push to shop/prices from bob"."""
    if not git or git["event"] not in _EVENTS:
        return f"repository {repository}"
    return f"{_EVENTS[git['event']]} {repository}{' from ' + git['sender'] if git['sender'] else ''}"


def pull_request_of(about: ShownPullRequest) -> str:
    """Format a pull request's title, author and branches."""
    branch = f"{about['branch']} of a fork" if about["is_fork"] else about["branch"]
    author = f"{about['author']}, " if about["author"] else ""
    return f"{terminal.one_line(about['title'])} ({terminal.one_line(author + branch)} into {about['base']})"


def git_lines(git: RunGit | None) -> Iterator[str]:
    """Yield the repository, ref, commit and pull request lines of `pistage show`, safe to print."""
    if not git:
        return
    pull = git["pull_request"]
    source = git["repository"] or _working_tree_of(git)
    rows = [
        ("repo", ", ".join(filter(None, (source, git["file"]))), git["url"]),
        ("branch", git["branch"], ""),
        ("tag", git["tag"], ""),
        ("commit", commit_of(git) if git["commit"] else "", git["commit_url"]),
    ]
    if pull:
        rows.append(("pull", f"#{pull['number']} {pull_request_of(pull)}", pull["url"]))
    for label, text, url in rows:
        if text:
            yield f"  {label:<9}{terminal.one_line(text)}  {terminal.one_line(url)}".rstrip()


def _working_tree_of(git: RunGit) -> str:
    remote = git.get("remote")
    return f"{remote['user']}'s working tree of {remote['repository']}" if remote else "a working tree"
