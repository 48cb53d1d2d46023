"""The archive: an object store for the logs and artifacts of old runs, accessed with the optional obstore package.

Every call is blocking, so run it in a thread. Calls raise PistageError `unavailable` if the store does not respond in
time.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import timedelta
from functools import lru_cache
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from pistage.core import limits
from pistage.errors import Code, PistageError

_REQUEST_TIMEOUT: Final = timedelta(seconds=30)  # timeout of a small request
_RETRIES_MAX: Final = 3
_RETRY_TIMEOUT: Final = timedelta(seconds=60)  # timeout of all retries together
_PART_BYTES: Final = 5 * limits.MIB  # the smallest part that S3 accepts
_PARTS_AT_ONCE: Final = 2
_PARTS: Final = timedelta(minutes=10)  # timeout of the parts uploaded concurrently; enough at 150 kbit/s
#: Set this event to abort an upload in this context between two parts. It exists because threads cannot be cancelled.
STOP_UPLOAD: Final[ContextVar[threading.Event | None]] = ContextVar("STOP_UPLOAD", default=None)
#: The environment variables from which obstore takes its endpoint.
_ENDPOINTS: Final = (
    "AWS_ENDPOINT_URL_S3",
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT",
    "AZURE_STORAGE_ENDPOINT",
    "AZURE_ENDPOINT",
)


class Archive:
    """A client for the objects under one URL: s3://bucket/prefix, file:///directory, gs:// or az:// (see obstore).

    Credentials and the endpoint come from the usual environment variables, such as AWS_ACCESS_KEY_ID and
    AWS_ENDPOINT_URL_S3.
    """

    def __init__(self, url: str) -> None:
        """Create a client for the object store at `url`.

        Raises PistageError `usage` if the package obstore is not installed, or if `url` is not an object store URL.
        """
        self.url = url
        self._obstore = _package()
        self._store = self._open_store(_REQUEST_TIMEOUT)
        self._transfer_store = self._open_store(_PARTS)  # for uploads, and downloads of whole objects

    def _open_store(self, timeout: timedelta) -> Any:
        options: dict[str, Any] = {"timeout": timeout}
        if _is_plain_http():
            options["allow_http"] = True
        is_local = self.url.startswith("file")  # a local directory has no HTTP client to configure
        try:
            return self._obstore.store.from_url(
                self.url,
                client_options=None if is_local else options,
                retry_config={"max_retries": _RETRIES_MAX, "retry_timeout": _RETRY_TIMEOUT},
            )
        except Exception as error:  # obstore raises many exception types for a bad URL
            raise PistageError(
                Code.USAGE,
                f"archive: {self.url} is not an object store: {_first_line(error)}",
                hint="for example s3://bucket/prefix, with AWS_ACCESS_KEY_ID and the rest in the environment",
            ) from None

    def put(self, name: str, path: Path) -> None:
        """Upload a file, replacing any object with the same name. The object is complete when this returns.

        Raises FileNotFoundError if the file does not exist. Aborts between two parts if the event in `STOP_UPLOAD` is
        set.
        """
        size = path.stat().st_size
        with self._translating_errors(f"{name} could not be stored"):
            what = path if size <= _PART_BYTES else _parts(path, STOP_UPLOAD.get())
            self._obstore.put(self._transfer_store, name, what, chunk_size=_PART_BYTES, max_concurrency=_PARTS_AT_ONCE)
            stored = self._obstore.head(self._store, name)["size"]
        if stored != size:
            raise PistageError(Code.UNAVAILABLE, f"the archive {self.url} holds {stored:,} bytes of {name}")

    def put_bytes(self, name: str, data: bytes) -> None:
        """Upload a small object from memory, replacing any object with the same name."""
        with self._translating_errors(f"{name} could not be stored"):
            self._obstore.put(self._transfer_store, name, data)

    def get(self, name: str) -> bytes | None:
        """Return the content of an object, or None if it does not exist."""
        with self._translating_errors(f"{name} could not be read"):
            try:
                return bytes(self._obstore.get(self._transfer_store, name).bytes())
            except FileNotFoundError:
                return None

    def objects_below(self, name: str) -> Iterator[tuple[str, float]]:
        """Yield the relative name and modification time (Unix seconds) of each object under the prefix `name`."""
        with self._translating_errors(f"{name} could not be listed"):
            for page in self._obstore.list(self._store, prefix=name):
                yield from ((one["path"].removeprefix(f"{name}/"), one["last_modified"].timestamp()) for one in page)

    def directories_below(self, name: str) -> list[str]:
        """Return the names of the "directories" directly under the prefix `name`."""
        with self._translating_errors(f"{name} could not be listed"):
            found = self._obstore.list_with_delimiter(self._store, prefix=name)["common_prefixes"]
        return [str(one).rpartition("/")[2] for one in found]

    def size(self, name: str) -> int | None:
        """Return the size of an object, or None if it does not exist."""
        with self._translating_errors(f"{name} could not be checked"):
            try:
                return int(self._obstore.head(self._store, name)["size"])
            except FileNotFoundError:
                return None

    def modified_s(self, name: str) -> float | None:
        """Return the modification time of an object in Unix seconds, or None if it does not exist."""
        with self._translating_errors(f"{name} could not be checked"):
            try:
                return float(self._obstore.head(self._store, name)["last_modified"].timestamp())
            except FileNotFoundError:
                return None

    def read(self, name: str, offset: int, length: int) -> bytes:
        """Read a byte range of an object. Raises PistageError `storage` if the object is missing or too short."""
        if not length:
            return b""
        with self._translating_errors(f"{name} could not be read"):
            try:
                return bytes(self._obstore.get_range(self._store, name, start=offset, length=length))
            except FileNotFoundError:
                raise PistageError(Code.STORAGE, f"the archive {self.url} has lost {name}") from None
            except Exception as error:  # obstore has no exception class for an invalid range
                if "range" in str(error).lower() and (self.size(name) or 0) < offset + length:
                    raise PistageError(Code.STORAGE, f"the archive {self.url} has lost the end of {name}") from None
                raise

    def delete(self, name: str) -> None:
        """Delete an object if it exists."""
        with self._translating_errors(f"{name} could not be deleted"), suppress(FileNotFoundError):
            self._obstore.delete(self._store, name)

    def delete_below(self, name: str) -> int:
        """Delete every object under the prefix `name/`, and return how many were deleted."""
        deleted = 0
        with self._translating_errors(f"{name} could not be deleted"):
            for page in self._obstore.list(self._store, prefix=name):
                names = [one["path"] for one in page if one["path"].startswith(f"{name}/")]
                if names:
                    self._obstore.delete(self._store, names)
                deleted += len(names)
        return deleted

    @contextmanager
    def _translating_errors(self, what: str) -> Iterator[None]:
        try:
            yield
        except PistageError:
            raise
        except Exception as error:  # errors from obstore and from the operating system
            raise PistageError(Code.UNAVAILABLE, f"the archive {self.url}: {what}: {_first_line(error)}") from None


@lru_cache(maxsize=16)
def archive_at(url: str) -> Archive:
    """Return a cached `Archive` for a URL."""
    return Archive(url)


def _package() -> ModuleType:
    try:
        import obstore  # noqa: PLC0415 - optional
        import obstore.store  # noqa: PLC0415
    except ImportError:
        raise PistageError(
            Code.USAGE, "an archive needs the package obstore", hint="pip install 'pistage[archive]'"
        ) from None
    return obstore


def _parts(path: Path, stop: threading.Event | None) -> Iterator[bytes]:
    with path.open("rb") as file:
        while part := file.read(_PART_BYTES):
            if stop is not None and stop.is_set():
                raise PistageError(Code.UNAVAILABLE, "the upload was stopped")
            yield part


def _is_plain_http() -> bool:
    """Return whether the configured endpoint uses plain http://, as is common for a store on the local network."""
    return any(os.environ.get(name, "").startswith("http://") for name in _ENDPOINTS)


def _first_line(error: Exception) -> str:
    return str(error).strip().partition("\n")[0][:300] or type(error).__name__
