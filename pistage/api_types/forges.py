"""Answers about forges, and about adding and removing repositories."""

from __future__ import annotations

from typing import TypedDict

from pistage.api_types.common import Finding


class ListedForge(TypedDict, total=False):
    """A forge, without its credentials."""

    name: str
    kind: str  # gitea, github or gitlab
    url: str
    app_id: str | None  # of a GitHub App; None: it has a token
    has_clone_token: bool
    repositories: int
    owner: str
    at: str


class AddedForge(TypedDict, total=False):
    """A forge that has taken its credentials."""

    name: str
    is_new: bool
    warnings: list[str]


class AddedHook(TypedDict, total=False):
    """The hook of a repository, and what came of a test delivery."""

    url: str
    is_public_url: bool  # it begins with the masters' `public_url`, not with the address of one of them
    is_made: bool
    has_arrived: bool
    problem: str  # why it was not made, or why no delivery has arrived
    hint: str


class LintedFile(TypedDict, total=False):
    """A definition of the default branch."""

    path: str
    findings: list[Finding]


class AddedRepository(TypedDict, total=False):
    """A repository that was added or mended, and what the masters found when they read it."""

    name: str
    url: str
    is_new: bool
    moved_from: str  # its former address; "" unless that has changed
    forks: str
    poll_s: float | None  # None: its hook tells of changes
    hook: AddedHook | None  # None: it is polled, as was asked
    problem: str  # why it could not be read; "" if it was
    branch: str | None  # the default one; None if it is empty or was not read
    files: list[LintedFile]
    warnings: list[str]


class RemovedRepository(TypedDict, total=False):
    """What is left to do after a repository was removed."""

    warnings: list[str]
