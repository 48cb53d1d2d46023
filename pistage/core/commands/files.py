"""Raft commands for run artifacts and pipeline caches."""

from __future__ import annotations

from typing import Annotated

from pistage.core.field_versions import Since
from pistage.value import Frozen, Tagged


class ArtifactKey(Frozen):
    """Identifies an artifact by its run, the position of its task in that run, and its name."""

    run_id: str
    position: int
    name: str


class RemoveArtifacts(Tagged, tag="remove_artifacts", since=2):
    """Delete up to `limits.STORED_REMOVALS_MAX` artifacts, either early or because they have expired."""

    at: int = 0
    keys: tuple[ArtifactKey, ...]
    reason: str
    # If set, delete only artifacts that expire by this time. Result reuse may have extended their `keep` period.
    expired_by: Annotated[int, Since(5)] = 0


class CacheKey(Frozen):
    """Identifies a stored pipeline cache.

    `key` is the cache's name, and `files_hash` is the hash of the files that the cache depends on. The other fields,
    such as the project and Git ref, determine which tasks share the cache (see `machine.cache_owners`).
    """

    project: str
    pipeline: str
    is_untrusted: bool
    key: str
    files_hash: str
    stranger: Annotated[str, Since(4)] = ""  # the external contributor whose untrusted runs use the cache
    action: Annotated[str, Since(4)] = ""
    repository_id: Annotated[str, Since(4)] = ""
    git_ref: str = ""
    # Identifies a reusable task result: `key` is the task and `files_hash` is the reuse key.
    is_result: Annotated[bool, Since(5)] = False


class UseCaches(Tagged, tag="use_caches", since=2):
    """Record that caches were restored, so that less recently used caches are evicted first."""

    at: int = 0
    keys: tuple[CacheKey, ...]


class RemoveCaches(Tagged, tag="remove_caches", since=2):
    """Delete up to `limits.STORED_REMOVALS_MAX` caches."""

    at: int = 0
    keys: tuple[CacheKey, ...]


FileCommand = RemoveArtifacts | UseCaches | RemoveCaches
