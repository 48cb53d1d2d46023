"""API response types for artifacts, caches and test reports."""

from typing import Any, TypedDict


class Artifact(TypedDict, total=False):
    """A named set of files that a task uploaded. If `kept_until` is null, it is retained as long as the run's logs."""

    task: str
    name: str
    files: int
    size: int
    stored_at: str
    kept_until: str | None
    sha256: str  # identical files produce the same digest


class ArtifactEntry(TypedDict, total=False):
    """A file, directory or symbolic link in an artifact.

    Path bytes that are not valid UTF-8 appear as surrogate escapes.
    """

    path: str
    kind: str
    mode: int
    size: int
    modified_at: str
    target: str | None  # the target of a symbolic link


class ArtifactEntries(Artifact, total=False):
    """An artifact with one page of the list of its files, directories and symbolic links."""

    items: list[ArtifactEntry]
    next: str | None


class StoredCache(TypedDict, total=False):
    """A set of files that a task has cached for later runs, with its key, size and scope.

    `stranger`, if set, names an external contributor, and only that contributor's untrusted runs use the cache. If
    `is_of_action` is true, the cache is private to the action (reusable pipeline) that stored it.
    """

    pipeline: str
    key: str
    is_result: bool  # the entry is not a cache but the artifacts of the task named in `key`, stored for `reuse`
    expires_at: str | None  # set for stored results
    files_hash: str
    is_untrusted: bool
    stranger: str | None
    is_of_action: bool
    # The cache is isolated from others, because its task was affected by an approval or by an action that no admin has
    # accepted.
    is_apart: bool
    repository: str | None
    ref: str | None  # the ref whose runs store the cache, such as refs/heads/main or refs/pull/7
    run_id: str  # the run that stored the cache
    files: int
    size: int
    stored_at: str
    used_at: str  # the last use may be up to a few hours later than this


class RemovedCaches(TypedDict, total=False):
    """The number of caches that were removed."""

    removed: int


class TestReport(TypedDict, total=False):
    """A summary of the test reports from one attempt of a task."""

    task: str
    attempt: int
    summary: dict[str, Any]
