"""Wires together the components of a master's artifact and cache storage."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from pistage.config.services import MasterConfig
from pistage.core import limits
from pistage.errors import PistageError
from pistage.master.consensus.peers import Peers
from pistage.master.consensus.replica import Replica
from pistage.master.files.archived_blocks import archived_blocks
from pistage.master.files.block_archiver import BlockArchiver
from pistage.master.files.block_files import BlockFiles
from pistage.master.files.bundle_reader import BundleReader
from pistage.master.files.bundle_tracker import BundleTracker
from pistage.master.files.quotas import FileQuotas
from pistage.master.files.receipts import UploadReceipts
from pistage.master.files.retention import FileRetention
from pistage.master.files.store import BlockStore
from pistage.master.files.sweeper import BlockSweeper
from pistage.master.files.transport import HttpBlockTransport
from pistage.master.files.uploaded_trees import UploadedTrees
from pistage.master.state.block_index import BlockIndex
from pistage.master.state.directories import refuse_unless_space
from pistage.master.state.layout import MasterPath


class FileStorage:
    """A master's artifact and cache storage.

    The constructor opens the storage in the data directory. Call `close` on shutdown.

    The callback `earliest_ms` returns a lower bound on the current time (ms UTC). Expiry is checked against that bound,
    so that a wrong clock deletes no artifact early. The cluster `token` signs upload receipts.
    """

    def __init__(
        self,
        settings: MasterConfig,
        replica: Replica,
        peers: Peers,
        earliest_ms: Callable[[], int],
        token: str | None = None,
    ) -> None:
        files = BlockFiles(MasterPath.BLOCKS.within(settings.data_dir), partial(refuse_unless_space, settings))
        files.open()
        archive = partial(archived_blocks, replica, settings.archive) if settings.archive else None
        self.blocks = BlockStore(replica, files, HttpBlockTransport(peers, replica.identity.group_id), archive)
        checks = MasterPath.CHECKS.within(settings.data_dir)
        self._index = BlockIndex(checks / "block-index.db", has_archive=bool(settings.archive))
        tracker = BundleTracker(replica, self.blocks, files, self._index)
        self.archiver = BlockArchiver(
            replica, self.blocks, tracker=tracker, checks=checks, url=settings.archive, kept_s=settings.archive_after
        )
        self.reader = BundleReader(self.blocks)
        self.quotas = FileQuotas(
            replica,
            settings.data_dir,
            run_bytes_max=settings.run_artifacts_max,
            cache_share=settings.cache_share,
            free_bytes_min=settings.disk_free_min,
        )
        self.trees = UploadedTrees(
            replica,
            self.blocks,
            self.reader,
            UploadReceipts(self.blocks, token),
            bytes_max=settings.run_artifacts_max,
            grace_s=settings.upload_grace,
            is_short=partial(_is_short, settings),
        )
        self.retention = FileRetention(replica, self.quotas, earliest_ms)
        self.sweeper = BlockSweeper(
            replica,
            self.blocks,
            files=files,
            tracker=tracker,
            checks=checks,
            grace_s=settings.upload_grace,
            is_short=partial(_is_short, settings),
        )

    def close(self) -> None:
        """Shut down artifact and cache storage, after waiting for pending disk writes to finish."""
        self.blocks.close()
        with suppress(PistageError):  # the next scan finds the blocks
            self.sweeper.queue_written()
        self._index.close()


def _is_short(settings: MasterConfig) -> bool:
    """Return whether free disk space is close to, or below, the level at which uploads are rejected."""
    return shutil.disk_usage(settings.data_dir).free < 2 * settings.disk_free_min + limits.BLOCK_BYTES_MAX
