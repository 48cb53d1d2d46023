"""The variables by which steps know the commit of their run."""

from __future__ import annotations

from typing import Final

from pistage.core.plans.git import GitFacts

_CHARS_MAX: Final = 2_000  # all of them together fit into the room that the limit of a step's arguments leaves


def git_variables(git: GitFacts) -> dict[str, str]:
    """Each of them is set, to "" if it does not apply: a script with `set -u` can read it, and no image sets it."""
    about = git.pull_request
    facts = {
        "REPOSITORY": git.repository,
        "URL": git.url,
        "EVENT": git.event.value,
        "REF": git.ref,
        "BRANCH": git.branch,
        "DEFAULT_BRANCH": git.default_branch,
        "TAG": git.tag,
        "COMMIT": git.commit,
        "MESSAGE": git.message,
        "AUTHOR": git.author,
        "SENDER": git.sender,
        "PULL_REQUEST": str(about.number) if about else "",
        "PULL_REQUEST_BRANCH": about.branch if about else "",
        "PULL_REQUEST_BASE": about.base if about else "",
        "PULL_REQUEST_TITLE": about.title if about else "",
    }
    return {f"PISTAGE_GIT_{name}": as_variable(value) for name, value in facts.items()} | {"CI": "true"}


def as_variable(text: str) -> str:
    """As much of a text as a variable has, without the character that would end it."""
    return text[:_CHARS_MAX].replace("\0", "")
