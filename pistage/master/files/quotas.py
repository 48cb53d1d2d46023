"""Storage quotas for the artifacts of each run, and for all caches together."""

from __future__ import annotations

import asyncio
import shutil
from collections import OrderedDict
from pathlib import Path
from typing import Final

from pistage.core import limits
from pistage.core.plans.git import STORED_CHECKOUT
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.files.placement import COPIES
from pistage.master.state.queries import file_queries
from pistage.wire.stored_files import UploadRequest

# Runs whose pending uploads are tracked. Above this the oldest are evicted, which only makes the quota more lenient.
_RUNS_MAX: Final = 1_000


class FileQuotas:
    """Checks uploads of artifacts and caches against the quotas, on the leader."""

    def __init__(
        self, replica: Replica, directory: Path, *, run_bytes_max: int, cache_share: float, free_bytes_min: int = 0
    ) -> None:
        self._replica = replica
        self._directory = directory
        self._run_bytes_max = run_bytes_max
        self._cache_share = cache_share
        self._free_bytes_min = free_bytes_min
        #: Sizes of the artifacts being uploaded, by run and then by attempt and name. The most recently active run is
        #: last.
        self._pending_uploads: OrderedDict[str, dict[tuple[str, str], int]] = OrderedDict()
        # Matrix jobs request uploads concurrently, and each check must count what the others are about to store.
        self._check_lock = asyncio.Lock()

    async def check(self, upload: UploadRequest, agent_id: str | None) -> None:
        """Check that an upload may start.

        Raises PistageError `too_large` if the files would exceed a quota, or `stale_fence` if the attempt has finished.
        The attempt must belong to `agent_id`; None allows any attempt.
        """
        async with self._check_lock:
            await self._check(upload, agent_id)

    async def _check(self, upload: UploadRequest, agent_id: str | None) -> None:
        async with self._replica.reader.snapshot() as snapshot:
            attempt = await file_queries.storing_attempt(snapshot, upload.attempt_id, upload.fence, agent_id)
            stored = await file_queries.artifact_bytes(snapshot, attempt, upload.artifact)
            pending = await file_queries.unstored(
                snapshot, attempt.run_id, self._pending_uploads.get(attempt.run_id, {})
            )
        if not upload.artifact:  # only a cache has no artifact name
            return self._check_cache(upload.size)
        if upload.artifact.startswith(STORED_CHECKOUT):
            return self._check_checkout(upload.size)
        # `stored` is the size of the run's finished artifacts. `pending` has the sizes of its uploads in progress.
        this_upload = (upload.attempt_id, upload.artifact)
        pending = {key: size for key, size in pending.items() if key != this_upload}  # a repeated request counts once
        total = stored + sum(pending.values()) + upload.size
        if total > self._run_bytes_max:
            raise _too_large(
                f"the artifacts of this run would have {_size(total)}, but the limit is {_size(self._run_bytes_max)}",
                "run_artifacts_max",
            )
        self._pending_uploads[attempt.run_id] = pending | {this_upload: upload.size}
        self._pending_uploads.move_to_end(attempt.run_id)
        if len(self._pending_uploads) > _RUNS_MAX:
            self._pending_uploads.popitem(last=False)

    def _check_checkout(self, size: int) -> None:
        """Check the upload of a stored checkout, which does not count towards the total of the run's artifacts.

        It is refused at once if the disk is nearly full, so that a deployment does not wait for free space.
        """
        if size > self._run_bytes_max:
            raise _too_large(f"it has {_size(size)}, which is more than run_artifacts_max", "run_artifacts_max")
        if shutil.disk_usage(self._directory).free - size < self._free_bytes_min:
            raise PistageError(Code.TOO_LARGE, "the master's disk is nearly full", hint="free some space")

    def _check_cache(self, size: int) -> None:
        bytes_max = self.cache_bytes_max()
        if size > bytes_max:
            raise _too_large(
                f"the cache has {_size(size)}, but the limit for all caches is {_size(bytes_max)}", "cache_share"
            )

    def cache_bytes_max(self) -> int:
        """Return the limit, in bytes, on the total size of all caches in the cluster.

        The limit is a share of the cluster's storage capacity. That capacity is estimated by assuming that every
        master's disk is as large as this master's disk.
        """
        members = len(self._replica.membership.members)
        copies_per_block = min(COPIES, members)
        capacity = shutil.disk_usage(self._directory).total * members // copies_per_block
        return int(capacity * self._cache_share)


def _too_large(message: str, key: str) -> PistageError:
    return PistageError(Code.TOO_LARGE, message, hint=f"store less, or raise {key} of the masters")


def _size(size: int) -> str:
    units: tuple[tuple[str, int], ...] = (("GiB", limits.GIB), ("MiB", limits.MIB), ("KiB", limits.KIB))
    return next((f"{size / unit:.1f} {name}" for name, unit in units if size >= unit), f"{size} bytes")
