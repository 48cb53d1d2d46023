"""The webhook inbox: stores accepted deliveries on this master's disk until a leader has created their runs.

The senders have already received a success response, and will not send these deliveries again.
"""

from __future__ import annotations

import asyncio
import logging
import os
from bisect import insort
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path

from pistage import platforms
from pistage.background import run_in_thread, wait_at_most
from pistage.core import ids, limits
from pistage.core.shares import share_of
from pistage.errors import TRANSIENT_CODES, Code, PistageError
from pistage.file_status import exists
from pistage.master.state.directories import sync_directory
from pistage.wire.deliveries import AcceptedDelivery, pack_accepted, unpack_accepted

log = logging.getLogger(__name__)


_RETRY_S = 1.0
_FAILED_KEPT = 20  # how many files to retain of deliveries that hit an internal error


class WebhookInbox:
    """A master's durable queue of webhook deliveries. `serve` forwards them to the leader, oldest first."""

    def __init__(self, directory: Path, is_lone: Callable[[str], bool] = lambda _: False) -> None:
        self._directory = directory
        self._is_lone = is_lone  # whether a project is the only one, and may fill the whole inbox
        self._waiting = sorted(path.name for path in directory.glob("*") if ids.is_id(path.name))
        self._size = sum((directory / name).stat().st_size for name in self._waiting)
        self._project_of: dict[str, str] = {}  # known only for deliveries since startup; not stored in the files
        self._size_of = Counter[str]()  # bytes by project
        self._has_new = asyncio.Event()
        self._is_empty = asyncio.Event()
        if not self._waiting:
            self._is_empty.set()

    @property
    def count(self) -> int:
        """Return the number of deliveries in the inbox."""
        return len(self._waiting)

    async def keep(self, accepted: AcceptedDelivery, project: str = "") -> None:
        """Save a webhook delivery to disk, so that it can be processed once there is a leader.

        Raises PistageError `storage` if the disk is full, or if the project has used up its share of the inbox.
        """
        raw = pack_accepted(accepted)
        own = self._size_of[project]
        share = share_of(limits.DELIVERIES_KEPT_BYTES_MAX, of_others=self._size - own, is_lone=self._is_lone(project))
        if own + len(raw) > share:
            raise PistageError(Code.STORAGE, f"{self.count} deliveries are waiting, and the inbox is full")
        try:
            await run_in_thread(self._write, accepted.id, raw)
        except OSError as error:
            raise PistageError(Code.STORAGE, f"the delivery cannot be stored: {error.strerror}") from None
        except asyncio.CancelledError:  # the sender disconnected, but the file was written
            self._add(accepted.id, len(raw), project)
            raise
        self._add(accepted.id, len(raw), project)
        log.info("delivery=%s waits in the inbox for a leader", accepted.id)

    def _add(self, name: str, size: int, project: str) -> None:
        insort(self._waiting, name)
        self._project_of[name] = project
        self._size_of[project] += size
        self._size += size
        self._has_new.set()
        self._is_empty.clear()

    async def serve(self, forward: Callable[[AcceptedDelivery], Awaitable[object]]) -> None:
        """Pass each webhook delivery in the inbox to the callback `forward`, until cancelled.

        `forward` creates the delivery's run, or records why there is no run.

        A delivery is retried after a temporary error, and removed from the inbox after any other error. After an
        internal error, the delivery's file stays on disk with the suffix `.failed`.
        """
        while True:
            if not self._waiting:
                await self._has_new.wait()
            self._has_new.clear()
            for name in tuple(self._waiting):
                try:
                    accepted = unpack_accepted(await run_in_thread((self._directory / name).read_bytes))
                    await forward(accepted)
                    log.info("delivery=%s was forwarded", name)
                except PistageError as refusal:
                    if refusal.code in TRANSIENT_CODES:
                        log.warning("%d deliveries wait in the inbox: %s", self.count, refusal)
                        await asyncio.sleep(_RETRY_S)
                        break
                    log.error("delivery=%s created no run: %s", name, refusal)
                    await self._remove(name, is_kept=refusal.code is Code.INTERNAL)
                except Exception:  # one delivery must not crash each master in turn
                    log.exception("delivery=%s created no run", name)
                    await self._remove(name, is_kept=True)
                else:
                    await self._remove(name)

    async def until_empty(self, patience_s: float) -> None:
        """Wait up to `patience_s` seconds until every delivery has been forwarded."""
        await wait_at_most(self._is_empty, patience_s)

    async def _remove(self, name: str, *, is_kept: bool = False) -> None:
        """Remove a webhook delivery from the inbox, and delete its file.

        Set `is_kept` if a bug prevented the delivery from being processed. The file is then renamed to NAME.failed
        instead, so that it can be renamed back once the bug is fixed.
        """
        size = await run_in_thread(_remove_file, self._directory / name, is_kept)
        self._size -= size
        if name in self._project_of:
            self._size_of[self._project_of.pop(name)] -= size
        self._waiting.remove(name)
        if not self._waiting:
            self._is_empty.set()

    def _write(self, name: str, raw: bytes) -> None:
        is_new = not exists(self._directory)
        self._directory.mkdir(exist_ok=True)
        fresh = self._directory / f"{name}.new"
        fd = os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        with os.fdopen(fd, "wb") as file:
            file.write(raw)
            file.flush()
            platforms.sync_file(file.fileno())
        fresh.replace(self._directory / name)
        sync_directory(self._directory)
        if is_new:
            sync_directory(self._directory.parent)


def _remove_file(path: Path, is_kept: bool) -> int:
    """Remove a webhook delivery's file from the inbox, and return its size in bytes.

    If `is_kept` is set, the file is renamed with the suffix `.failed` instead of being deleted.
    """
    try:
        size = path.stat().st_size
        if is_kept:
            path.rename(path.with_name(f"{path.name}.failed"))
            for older in sorted(path.parent.glob("*.failed"))[:-_FAILED_KEPT]:
                older.unlink()
        else:
            path.unlink()
    except FileNotFoundError:
        return 0
    sync_directory(path.parent)
    return size
