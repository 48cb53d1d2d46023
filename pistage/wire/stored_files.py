"""The messages with which an agent announces the upload of an artifact or cache, or searches for a cache.

These messages carry no file contents. The contents are split into blocks and transferred separately. A `bundle` is the
hex digest that identifies one stored set of files.

Each request names the attempt (one execution of a task) that makes it. `fence` is that attempt's fencing token, by
which the masters reject the requests of an attempt that they have replaced.
"""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import Meta

from pistage.core import codec, limits
from pistage.core.model import Count
from pistage.value import Frozen, Hidden
from pistage.wire.packing import pack_value, unpack_value

Digest = Annotated[bytes, Meta(min_length=32, max_length=32)]  # SHA-256
_Short = Annotated[str, Meta(max_length=100)]


class UploadRequest(Frozen):
    """An agent's announcement that an attempt will upload files.

    `artifact` is the name of the artifact, or "" if the files are a cache.
    """

    attempt_id: str
    fence: int
    size: Count  # bytes
    files: Count
    artifact: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] = ""


class CacheRequest(Frozen):
    """An agent's request to look up a stored cache by its `key`.

    `files_hash` is the hash of the files that the cache depends on, such as a lock file. A cache that was saved with
    the same hash is preferred.

    `skips_concurrent` excludes the caches that other runs have saved since the attempt was assigned. Such a cache may
    be newer than this attempt's checkout. Tools that record build times inside their files, such as Ninja and Sphinx,
    would then take the cached build for up to date.
    """

    attempt_id: str
    fence: int
    key: str
    files_hash: str
    skips_concurrent: bool = False


class FoundCache(Frozen):
    """A master's response to an agent's cache lookup (`CacheRequest`): the stored cache that matches best.

    A cache can depend on files such as a lock file. If `is_exact` is false, the cache is a fallback that was saved when
    those files had different contents.
    """

    bundle: str
    is_exact: bool


class ImageRequest(Frozen):
    """An agent's request for the built image with this `digest`."""

    attempt_id: str
    fence: int
    digest: _Short


class FoundImage(Frozen):
    """The response to an `ImageRequest`."""

    bundle: str
    is_private: bool  # it was built with secrets


class LayersRequest(Frozen):
    """An agent's request for a layer cache. `build` identifies the step, and `secrets` is a hash of its secrets."""

    attempt_id: str
    fence: int
    build: _Short
    secrets: Hidden[_Short]


class FoundLayers(Frozen):
    """The response to a `LayersRequest`."""

    bundle: str  # "" on a miss
    files_hash: str  # the `files_hash` to use when the build saves its new layers as a cache
    secrets: str  # a keyed digest of the secrets, which is safe to store


def pack_fields(value: Any) -> bytes:
    """Serialize a message about artifacts or caches, such as a `CacheRequest`, as msgpack."""
    return pack_value(codec.to_plain(type(value), value))


def unpack_fields[T](kind: type[T], raw: bytes) -> T:
    """Deserialize a msgpack message about artifacts or caches into the class `kind`.

    Raise `PistageError` (`invalid`) if it is malformed.
    """
    value: T = codec.from_plain(kind, unpack_value(raw))
    return value


def unpack_digests(raw: bytes) -> list[bytes]:
    """Deserialize a msgpack list of SHA-256 digests, which identify blocks of an artifact or cache.

    Raise `PistageError` (`invalid`) if the list is malformed.
    """
    digests: list[bytes] = codec.from_plain(list[Digest], unpack_value(raw))
    return digests
