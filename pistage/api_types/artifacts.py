"""Types of the masters' responses about artifacts, for type checkers and readers."""

from __future__ import annotations

from typing import Any, TypedDict


class Artifact(TypedDict, total=False):
    """Files that a task left under a name. They stay as long as the output of the run if `kept_until` is None."""

    task: str
    name: str
    files: int
    size: int
    stored_at: str
    kept_until: str | None
    sha256: str  # the same for the same files


class ArtifactEntry(TypedDict, total=False):
    """A file, directory or link of an artifact. Bytes of its path that are no text are surrogates."""

    path: str
    kind: str
    mode: int
    size: int
    modified_at: str
    target: str | None  # of a link


class ArtifactEntries(Artifact, total=False):
    """An artifact with a page of its entries."""

    items: list[ArtifactEntry]
    next: str | None


class StoredCache(TypedDict, total=False):
    """A cache. That of a `stranger` is for that one's untrusted runs; one that `is_of_action` for that action alone."""

    pipeline: str
    key: str
    is_result: bool  # of the task `key`, for `reuse`; its files are that task's artifacts
    expires_at: str | None  # of a result
    files_hash: str
    is_untrusted: bool
    stranger: str | None
    is_of_action: bool
    is_apart: bool  # by an approval, or by an action that is not accepted
    repository: str | None
    ref: str | None  # whose runs store it, such as refs/heads/main or refs/pull/7
    run_id: str  # that stored it
    files: int
    size: int
    stored_at: str
    used_at: str  # or some hours later


class RemovedCaches(TypedDict, total=False):
    """How many caches were removed."""

    removed: int


class TestReport(TypedDict, total=False):
    """What the test reports of an attempt say."""

    task: str
    attempt: int
    summary: dict[str, Any]
