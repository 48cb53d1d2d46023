"""The facts of a run's commit in JSON."""

from __future__ import annotations

from typing import Final

from pistage.api_types.runs import RunGit, ShownPullRequest
from pistage.core import codec
from pistage.core.plans.git import GitFacts, PullRequest

_SUBJECT_CHARS_MAX: Final = 200


def git_view(stored: str | None, *, with_message: bool = False) -> RunGit | None:
    """The facts in the JSON of a `GitFacts`; None if there are none."""
    git: GitFacts | None = codec.from_json_or_none(GitFacts, stored) if stored else None
    if git is None:
        return None
    return facts_view(git) | {"message": git.message} if with_message else facts_view(git)


def facts_view(git: GitFacts) -> RunGit:
    """The `git` of a run in a list, which has no more of the message than its first line."""
    return {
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


def pull_request_view(about: PullRequest) -> ShownPullRequest:
    """A pull request, of a run or of a repository."""
    return {
        "number": about.number,
        "title": about.title,
        "author": about.author,
        "branch": about.branch,
        "base": about.base,
        "is_fork": about.is_fork,
        "url": web_url(about.url),
    }


def web_url(url: str) -> str:
    """The address if it is one of HTTP, else "". Forges name these, and clients make links of them."""
    return url if url.startswith(("http://", "https://")) and url.isprintable() and " " not in url else ""
