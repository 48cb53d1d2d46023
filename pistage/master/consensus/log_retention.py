"""Compacts the Raft log, and serves the older entries that receivers of a snapshot still need.

Here, a "receiver" is a master that is downloading a snapshot. Afterwards, it needs the entries that were written since
that snapshot. Entries that are removed from the log in the meantime are therefore saved in temporary files, the
`KeptLog`. For example, if the snapshot is of index 100 and the log is trimmed through 150, it saves the trimmed entries
so that the receiver can still fetch 101 to 150.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from pistage import raft
from pistage.core import limits
from pistage.master.consensus.applier import EntryApplier
from pistage.master.consensus.interfaces import NodeOwner
from pistage.master.consensus.kept_log import KeptLog
from pistage.master.consensus.raft_log import RaftLog
from pistage.master.consensus.trimming import LogTrimming
from pistage.master.state import snapshots
from pistage.master.state.layout import MasterPath
from pistage.master.state.page_copy import size_of
from pistage.raft.progress import FeedMode

_KEPT_BYTES_MIN = 256 * limits.MIB


class RaftLogRetention:
    """Removes applied entries from the Raft log, and moves them to `kept_log` while a receiver needs them.

    `entries_kept` is how many applied entries normally stay in the Raft log itself. It does not limit `kept_log`.
    """

    def __init__(
        self,
        driver: NodeOwner,
        durable_log: RaftLog,
        applier: EntryApplier,
        data_dir: Path,
        *,
        entries_kept: int,
        tick_s: float,
    ) -> None:
        self._driver = driver
        self._durable_log = durable_log
        self._applier = applier
        self._trimming = LogTrimming(entries_kept)
        self._tick_s = tick_s
        self.kept_log = KeptLog(MasterPath.SNAPSHOTS.within(data_dir) / "log")

    def compact(self, applied: Sequence[raft.Entry]) -> None:
        """Delete old Raft log entries whose effects are safely on disk in the state database.

        The newest entries are retained, because a lagging follower may still need them. `applied` has the entries that
        were just applied. Their size helps to decide whether the log has grown enough to be trimmed.

        The state can ask the log to "forget" all entries up to an index, because they may hold plaintext secrets. Those
        entries are deleted even if they are new, and must not survive in `kept_log` either.
        """
        durable = self._applier.state.durable_index  # no entry after this one may be deleted yet
        forgotten = min(self._applier.state.log_forgotten_to, durable)
        self._durable_log.forgotten_to = forgotten  # makes the log on disk erase these entries securely
        live = self._driver.node.log  # the log in memory, whose entries start after `live.base.index`
        kept = self.kept_log
        # The index of the last entry to delete, or None if the log is not to be trimmed now. With `is_awaited`, the log
        # may stay longer than usual, because a receiver will need it.
        through = self._trimming.cut(
            live, applied, durable=durable, forgotten=forgotten, is_awaited=bool(kept.receivers)
        )
        if forgotten > kept.oldest_index(live):  # the saved entries may hold secrets
            kept.clear()
        if through is None:
            return
        are_secrets_already_trimmed = forgotten <= live.base.index
        if are_secrets_already_trimmed:
            # `keep` saves the entries only if there are receivers. It starts afresh once the saved entries exceed
            # `bytes_max`, because a new snapshot is then cheaper for the receivers.
            kept.keep(live, through, bytes_max=max(size_of(self._applier.state.path), _KEPT_BYTES_MIN))
        self._driver.step(raft.Compact(index=through))

    def is_waiting_for_snapshot(self, node_id: str) -> bool:
        """Return whether this master leads, and that follower needs a snapshot and has responded recently."""
        node = self._driver.node
        progress = node.leadership.followers.get(node_id) if node.leadership else None
        if progress is None or progress.feed is not FeedMode.SNAPSHOT:
            return False
        silent_s = (node.now - progress.heard_tick) * self._tick_s
        return silent_s < snapshots.UNUSED_S  # a snapshot that nobody requests is deleted after this time

    async def load_entries(self, after: int) -> Sequence[raft.Entry]:
        """Return a batch of the applied entries after an index. Raise PistageError `not_found` if they are gone."""
        return await self.kept_log.load(self._driver.node.log, after, lambda: self._applier.state.position.index)

    def drop_idle_receivers(self) -> None:
        """Forget the receivers that no longer wait for a snapshot, and delete the kept entries if none is left."""
        kept = self.kept_log
        kept.receivers = set(filter(self.is_waiting_for_snapshot, kept.receivers))
        if not kept.receivers:
            kept.clear()
