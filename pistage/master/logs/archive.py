"""Stores output and artifacts in an object store, through the optional package obstore.

Every call blocks, so make it in a thread. PistageError `unavailable` if the store does not answer in time.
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

_ANSWER: Final = timedelta(seconds=30)  # for a small request
_RETRIES_MAX: Final = 3
_PATIENCE: Final = timedelta(seconds=60)  # for all retries together
_PART_BYTES: Final = 5 * limits.MIB  # the smallest part that S3 accepts
_PARTS_AT_ONCE: Final = 2
_PARTS: Final = timedelta(minutes=10)  # for the parts that are sent at the same time: enough at 150 kbit/s
#: Set this event to stop an upload in this context between two parts: threads cannot be cancelled.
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
    """The objects below one URL: s3://bucket/prefix, file:///directory, or gs:// and az:// as obstore defines them.

    Credentials and endpoint come from the environment, as everywhere: AWS_ACCESS_KEY_ID, AWS_ENDPOINT_URL_S3 and so on.
    """

    def __init__(self, url: str) -> None:
        """PistageError `usage` if the package is missing, or the URL is not that of an object store."""
        self.url = url
        self._obstore = _package()
        self._store, self._uploads = self._opened(_ANSWER), self._opened(_PARTS)

    def _opened(self, answer: timedelta) -> Any:
        options: dict[str, Any] = {"timeout": answer} | ({"allow_http": True} if _is_plain() else {})
        try:
            return self._obstore.store.from_url(
                self.url,
                client_options=options if "file" not in self.url[:4] else None,
                retry_config={"max_retries": _RETRIES_MAX, "retry_timeout": _PATIENCE},
            )
        except Exception as error:  # the package raises many kinds for a bad URL
            raise PistageError(
                Code.USAGE,
                f"archive: {self.url} is no object store: {_first_line(error)}",
                hint="for example s3://bucket/prefix, with AWS_ACCESS_KEY_ID and the rest in the environment",
            ) from None

    def put(self, name: str, path: Path) -> None:
        """Store the file as an object, replacing any of that name. On return the object is complete.

        FileNotFoundError if there is no such file. Stops between two parts if the event in `STOP_UPLOAD` is set.
        """
        size = path.stat().st_size
        with self._translating_errors(f"{name} could not be stored"):
            what = path if size <= _PART_BYTES else _parts(path, STOP_UPLOAD.get())
            self._obstore.put(self._uploads, name, what, chunk_size=_PART_BYTES, max_concurrency=_PARTS_AT_ONCE)
            stored = self._obstore.head(self._store, name)["size"]
        if stored != size:
            raise PistageError(Code.UNAVAILABLE, f"the archive {self.url} holds {stored:,} bytes of {name}")

    def put_bytes(self, name: str, data: bytes) -> None:
        """Store a small object, replacing any of that name."""
        with self._translating_errors(f"{name} could not be stored"):
            self._obstore.put(self._uploads, name, data)

    def get(self, name: str) -> bytes | None:
        """Read a whole object; None if there is none."""
        with self._translating_errors(f"{name} could not be read"):
            try:
                return bytes(self._obstore.get(self._uploads, name).bytes())
            except FileNotFoundError:
                return None

    def objects_below(self, name: str) -> Iterator[tuple[str, float]]:
        """The objects below `name`: the rest of each one's name, and when it was stored, in seconds since 1970."""
        with self._translating_errors(f"{name} could not be listed"):
            for page in self._obstore.list(self._store, prefix=name):
                yield from ((one["path"].removeprefix(f"{name}/"), one["last_modified"].timestamp()) for one in page)

    def directories_below(self, name: str) -> list[str]:
        """The names that follow `name` in those of objects, up to the next slash."""
        with self._translating_errors(f"{name} could not be listed"):
            found = self._obstore.list_with_delimiter(self._store, prefix=name)["common_prefixes"]
        return [str(one).rpartition("/")[2] for one in found]

    def size(self, name: str) -> int | None:
        """The size of an object; None if there is none."""
        with self._translating_errors(f"{name} could not be looked at"):
            try:
                return int(self._obstore.head(self._store, name)["size"])
            except FileNotFoundError:
                return None

    def read(self, name: str, offset: int, length: int) -> bytes:
        """Read a part of an object. PistageError `storage` if the object is gone, or ends before that part."""
        if not length:
            return b""
        with self._translating_errors(f"{name} could not be read"):
            try:
                return bytes(self._obstore.get_range(self._store, name, start=offset, length=length))
            except FileNotFoundError:
                raise PistageError(Code.STORAGE, f"the archive {self.url} has lost {name}") from None
            except Exception as error:  # the package has no class for it
                if "range" in str(error).lower() and (self.size(name) or 0) < offset + length:
                    raise PistageError(Code.STORAGE, f"the archive {self.url} has lost the end of {name}") from None
                raise

    def delete(self, name: str) -> None:
        """Delete an object, if it is there."""
        with self._translating_errors(f"{name} could not be deleted"), suppress(FileNotFoundError):
            self._obstore.delete(self._store, name)

    def delete_below(self, name: str) -> int:
        """Delete every object whose name begins with `name` and a slash; returns how many."""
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
        except Exception as error:  # those of the package and of the operating system
            raise PistageError(Code.UNAVAILABLE, f"the archive {self.url}: {what}: {_first_line(error)}") from None


@lru_cache(maxsize=16)
def archive_at(url: str) -> Archive:
    """The archive at a URL, opened once."""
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


def _is_plain() -> bool:
    """Whether the endpoint is set to an http:// address, as for a store on the local network."""
    return any(os.environ.get(name, "").startswith("http://") for name in _ENDPOINTS)


def _first_line(error: Exception) -> str:
    return str(error).strip().partition("\n")[0][:300] or type(error).__name__
