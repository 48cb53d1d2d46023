"""The limit on the blocks that a user uploads without starting a run."""

from __future__ import annotations

import time
from collections.abc import Container
from typing import Final

from pistage.core.values.sizes import size_text
from pistage.errors import Code, PistageError
from pistage.value import Frozen
from pistage.wire.bundles import FileBlock

_BLOCKS_MAX: Final = 50_000  # for one user; a tree of 10 GiB has about 5,000


class _Upload(Frozen, kw_only=False, gc=False):
    size: int  # as it is stored, which may be compressed
    at_s: float  # monotonic


class UnsubmittedBlocks:
    """Counts what each user has sent to this master in the last `kept_s` seconds, until a run refers to it."""

    def __init__(self, kept_s: float) -> None:
        self._kept_s = kept_s
        self._uploads: dict[str, dict[FileBlock, _Upload]] = {}  # by holder, oldest first
        self._sizes: dict[str, int] = {}

    def add(self, holder: str, block: FileBlock, size: int, *, bytes_max: int) -> None:
        """Count a block. Raise PistageError `too_large` if the holder would then have more than `bytes_max`."""
        self._expire()
        if block in self._uploads.get(holder, ()):
            self._remove(holder, block)
        total = self._sizes.get(holder, 0) + size
        if total > bytes_max or len(self._uploads.get(holder, ())) >= _BLOCKS_MAX:
            raise PistageError(
                Code.TOO_LARGE,
                f"you have uploaded too much without starting a run: {size_text(total)}",
                hint="try again when upload_grace of the masters has passed, which is 6 hours by default",
            )
        self._uploads.setdefault(holder, {})[block] = _Upload(size, time.monotonic())
        self._sizes[holder] = total

    def release(self, holder: str, submitted: Container[FileBlock]) -> None:
        """Stop counting the blocks that a run refers to."""
        for block in [block for block in self._uploads.get(holder, ()) if block in submitted]:
            self._remove(holder, block)

    def _remove(self, holder: str, block: FileBlock) -> None:
        uploads = self._uploads[holder]
        self._sizes[holder] -= uploads.pop(block).size
        if not uploads:
            del self._uploads[holder], self._sizes[holder]

    def _expire(self) -> None:
        before_s = time.monotonic() - self._kept_s
        for holder, uploads in list(self._uploads.items()):
            while uploads:
                oldest = next(iter(uploads))
                if uploads[oldest].at_s >= before_s:
                    break
                self._remove(holder, oldest)
