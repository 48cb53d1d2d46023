"""Commands about stored files: artifacts of runs, and caches of pipelines."""

from __future__ import annotations

from typing import Annotated

from pistage.core.field_versions import Since
from pistage.value import Frozen, Tagged


class ArtifactKey(Frozen):
    """An artifact: the run, the position of the task there, and the name."""

    run_id: str
    position: int
    name: str


class RemoveArtifacts(Tagged, tag="remove_artifacts", since=2):
    """Remove artifacts before their time, or at its end; at most `limits.STORED_REMOVALS_MAX`."""

    at: int = 0
    keys: tuple[ArtifactKey, ...]
    reason: str
    expired_by: Annotated[int, Since(5)] = 0  # if set, only those whose `keep` ends by then: a hit may have extended it


class CacheKey(Frozen):
    """A cache: whose it is (see `machine.cache_owners`), its key, and the hash of the files that it names."""

    project: str
    pipeline: str
    is_untrusted: bool
    key: str
    files_hash: str
    stranger: Annotated[str, Since(4)] = ""
    action: Annotated[str, Since(4)] = ""
    repository_id: Annotated[str, Since(4)] = ""
    git_ref: str = ""
    is_result: Annotated[bool, Since(5)] = False  # of the task `key`; `files_hash` is the key of that result


class UseCaches(Tagged, tag="use_caches", since=2):
    """Record that caches were put back, so that others are removed first."""

    at: int = 0
    keys: tuple[CacheKey, ...]


class RemoveCaches(Tagged, tag="remove_caches", since=2):
    """Remove caches; at most `limits.STORED_REMOVALS_MAX`."""

    at: int = 0
    keys: tuple[CacheKey, ...]


FileCommand = RemoveArtifacts | UseCaches | RemoveCaches
