"""Converts the Git context of a run to its API form."""

from __future__ import annotations

from typing import Final

from pistage.api_types.runs import RunGit, ShownPullRequest
from pistage.core import codec
from pistage.core.plans.git import GitFacts, PullRequest

_SUBJECT_CHARS_MAX: Final = 200


def git_view(stored: str | None, *, with_message: bool = False) -> RunGit | None:
    """Convert a stored `GitFacts` JSON string to its API form, or return None if the run has no Git context."""
    git: GitFacts | None = codec.from_json_or_none(GitFacts, stored) if stored else None
    if git is None:
        return None
    if with_message:
        return git_context_view(git) | {"message": git.message}
    return git_context_view(git)


def git_context_view(git: GitFacts) -> RunGit:
    """Return the `git` field of a run as shown in lists, with only the first line of the commit message."""
    shown: RunGit = {
        "repository": git.repository,
        "event": git.event,
        "ref": git.ref,
        "branch": git.branch,
        "tag": git.tag,
        "commit": git.commit,
        "subject": git.message.strip().partition("\n")[0][:_SUBJECT_CHARS_MAX],
        "author": git.author,
        "sender": git.sender,
        "file": git.file,
        "pull_request": None if git.pull_request is None else pull_request_view(git.pull_request),
        "url": web_url(git.url),
        "commit_url": web_url(git.commit_url),
    }
    if git.remote is not None:
        shown["remote"] = {"repository": git.remote.repository, "user": git.remote.user}
    return shown


def pull_request_view(about: PullRequest) -> ShownPullRequest:
    """Convert a pull request to its API form, for a run or a repository."""
    return {
        "number": about.number,
        "title": about.title,
        "author": about.author,
        "branch": about.branch,
        "base": about.base,
        "is_fork": about.is_fork,
        "is_merged": about.is_merged,
        "url": web_url(about.url),
    }


def web_url(url: str) -> str:
    """Return `url` if it is an HTTP or HTTPS URL, otherwise "".

    These URLs come from Git providers, and clients render them as links.
    """
    is_web_url = url.startswith(("http://", "https://")) and url.isprintable() and " " not in url
    return url if is_web_url else ""
