"""Log compaction and snapshots (§7 of the Raft paper).

This module decides which node needs a snapshot, and which log entries the snapshot replaces. The code that runs the
node transfers the snapshot file.
"""

from __future__ import annotations

from pistage.raft import events as e
from pistage.raft import messages as m
from pistage.raft.actions import InstallSnap
from pistage.raft.progress import FollowerProgress
from pistage.raft.state import NodeState


def compact(node: NodeState, index: int) -> None:
    """Discard log entries through `index`, in memory and on disk, but never unapplied ones."""
    index = min(index, node.applied)
    if index > node.log.base.index:
        node.write(base=node.log.compact(index))


def is_needed(node: NodeState, progress: FollowerProgress, peer: str) -> bool:
    """Return whether a follower needs a snapshot: it lacks compacted entries, or it has joined with an empty log.

    A new member must not replay the log from its start, even if all of it is there. An earlier release may have applied
    those commands with other results, and the two states would then differ.
    """
    is_new_member = progress.next == 1 and peer not in node.log.base.config.members
    return is_new_member or progress.next <= node.log.base.index


def offer(node: NodeState, progress: FollowerProgress, peer: str) -> None:
    """Ask a follower to fetch a snapshot instead of the log entries that it lacks; see `is_needed`."""
    progress.wait_for_snapshot(node.now)
    node.send(m.SnapOffer(src=node.id, dst=peer, term=node.term, index=max(1, node.log.base.index)))


def offer_again(node: NodeState, progress: FollowerProgress, peer: str) -> None:
    """Ask a lagging follower again to fetch a snapshot, if an election timeout has passed since the last request.

    The request may have been lost, or the fetch may have failed.
    """
    if node.now - progress.offered_tick >= node.settings.election_ticks:
        offer(node, progress, peer)


def on_offer(node: NodeState, message: m.SnapOffer) -> None:
    """Start downloading a snapshot on a follower, after the leader has asked the follower to do so.

    No download starts if the follower is already up to date, or if a download is in progress. Restarting the download
    for every newer snapshot could keep it from ever finishing under load. If the downloaded snapshot turns out to be
    too old, the leader sends another request.
    """
    if node.commit >= message.index:
        node.promise(m.AppendResp(src=node.id, dst=message.src, term=node.term, match_index=node.commit))
    else:
        fetch(node, message.src, message.index)


def fetch(node: NodeState, source: str, index: int) -> None:
    """Download a snapshot at `index` or later from the leader `source`, unless a download is in progress."""
    if node.fetching is None:
        node.fetching = source
        node.emit(InstallSnap(source=source, index=index))


def installed(node: NodeState, event: e.SnapInstalled) -> None:
    """Bring a follower up to date with a snapshot that it has finished downloading.

    The snapshot replaces the follower's log and state in one disk write. If the log already has the snapshot's last
    entry, the entries up to there are committed instead. The follower then acknowledges to the leader that its log
    matches up to the snapshot.

    A snapshot that is not ahead of the commit index is ignored. So is a snapshot offered by a node that is no longer
    the leader. The acknowledgment could otherwise be false, because that node's snapshot may include entries that were
    committed only in a later term.
    """
    leader = node.fetching  # the node that offered the snapshot, or None if it is no longer the leader
    if leader is None:
        return
    node.fetching = None
    base = event.base
    if base.index <= node.commit:
        return
    if node.log.has(base.index, base.term):
        node.commit_to(base.index)  # the log has the entries, and applying them is cheaper than installing
    else:
        node.log.restart_at(base)
        node.writes.truncate_from(base.index + 1)
        node.commit = node.applied = node.applying = base.index
        node.write(install=base)
        node.digests.restart_at(base.index, event.digest)
    node.promise(m.AppendResp(src=node.id, dst=leader, term=node.term, match_index=base.index))
