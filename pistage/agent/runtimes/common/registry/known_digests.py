"""Remembers the digest that a registry last returned to this agent for each image name."""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

log = logging.getLogger(__name__)

_NAMES_MAX: Final = 2_000  # beyond this, the least recently changed name is dropped


class KnownDigests:
    """A map from image names to their last known digests. It is persisted in `file`, if one is given."""

    def __init__(self, file: Path | None = None) -> None:
        self._file = file
        self._digests: dict[str, str] = {}
        if file is not None:
            with suppress(OSError, msgspec.DecodeError):
                self._digests = msgspec.json.decode(file.read_bytes(), type=dict[str, str])

    def get(self, name: str) -> str:
        """Return the last digest of `name`, or ""."""
        return self._digests.get(name, "")

    def put(self, name: str, digest: str) -> None:
        """Remember `digest` as the latest known digest of the image `name`.

        If the digests cannot be saved to disk, a warning is logged and no error is raised.
        """
        if digest == self.get(name):
            return
        self._digests.pop(name, None)
        oldest_first = [*self._digests.items(), (name, digest)]
        self._digests = dict(oldest_first[-_NAMES_MAX:])
        if self._file is not None:
            try:
                draft = self._file.with_suffix(".new")
                draft.write_bytes(msgspec.json.encode(self._digests))
                draft.replace(self._file)
            except OSError as error:
                log.warning("cannot write %s: %s", self._file, error.strerror)
