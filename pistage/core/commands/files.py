"""Commands about stored files: artifacts of runs, and caches of pipelines."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True, kw_only=True)
class ArtifactKey:
    """An artifact: the run, the position of the task there, and the name."""

    run_id: str
    position: int
    name: str


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoveArtifacts:
    """Remove artifacts before their time, or at its end; at most `limits.STORED_REMOVALS_MAX`."""

    kind: Literal["remove_artifacts"] = "remove_artifacts"
    at: int = 0
    keys: tuple[ArtifactKey, ...]
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class CacheKey:
    """A cache: whose it is (see `machine.cache_owners`), its key, and the hash of the files that it names."""

    project: str
    pipeline: str
    is_untrusted: bool
    key: str
    files_hash: str
    stranger: str = ""
    action: str = ""
    repository_id: str = ""
    git_ref: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class UseCaches:
    """Record that caches were put back, so that others are removed first."""

    kind: Literal["use_caches"] = "use_caches"
    at: int = 0
    keys: tuple[CacheKey, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoveCaches:
    """Remove caches; at most `limits.STORED_REMOVALS_MAX`."""

    kind: Literal["remove_caches"] = "remove_caches"
    at: int = 0
    keys: tuple[CacheKey, ...]


FileCommand = RemoveArtifacts | UseCaches | RemoveCaches
