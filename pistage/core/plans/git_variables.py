"""The PISTAGE_GIT_* environment variables, which give steps the Git context of their run."""

from __future__ import annotations

from typing import Final

from pistage.core.plans.git import GitFacts

_CHARS_MAX: Final = 2_000  # per variable, so that all of them stay within the margin left by `ARGUMENTS_BYTES_MAX`


def git_variables(git: GitFacts) -> dict[str, str]:
    """Return the Git context as environment variables.

    Every variable is set, to "" if it does not apply, so that scripts with `set -u` can read it and no image can supply
    its value.
    """
    pull_request = git.pull_request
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
        "PULL_REQUEST": str(pull_request.number) if pull_request else "",
        "PULL_REQUEST_BRANCH": pull_request.branch if pull_request else "",
        "PULL_REQUEST_BASE": pull_request.base if pull_request else "",
        "PULL_REQUEST_TITLE": pull_request.title if pull_request else "",
        "PULL_REQUEST_IS_MERGED": str(pull_request.is_merged).lower() if pull_request else "",
    }
    return {f"PISTAGE_GIT_{name}": as_variable(value) for name, value in facts.items()} | {"CI": "true"}


def as_variable(text: str) -> str:
    """Truncate a string and remove its NUL bytes, so that it can be the value of an environment variable."""
    return text[:_CHARS_MAX].replace("\0", "")
