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


def offer(node: NodeState, progress: FollowerProgress, peer: str) -> None:
    """Ask a follower to fetch a snapshot, because the log entries that it needs were already discarded by
    compaction.
    """
    progress.wait_for_snapshot(node.now)
    node.send(m.SnapOffer(src=node.id, dst=peer, term=node.term, index=node.log.base.index))


def offer_again(node: NodeState, progress: FollowerProgress, peer: str) -> None:
    """Ask a lagging follower again to fetch a snapshot, if an election timeout has passed since the last request.

    The request may have been lost, or the fetch may have failed.
    """
    if node.now - progress.offered_tick >= node.settings.election_ticks:
        offer(node, progress, peer)


def on_offer(node: NodeState, message: m.SnapOffer) -> None:
    """Handle the leader's request to fetch a snapshot.

    Start the fetch, unless this follower is already up to date or is fetching one.

    A request for a newer snapshot does not restart a fetch in progress, because under load it would then never finish.
    If the fetched snapshot turns out to be too old, the leader sends another request.
    """
    if node.commit >= message.index:
        node.promise(m.AppendResp(src=node.id, dst=message.src, term=node.term, match_index=node.commit))
    elif node.fetching is None:
        node.fetching = message.src
        node.emit(InstallSnap(source=message.src, index=message.index))


def installed(node: NodeState, event: e.SnapInstalled) -> None:
    """Handle a completed snapshot download.

    If the snapshot is ahead of this node's commit index, replace the log and the state with it in one disk write.

    This node then acknowledges to the leader that its log matches up to the snapshot.

    The snapshot is ignored if the node that offered it is no longer the leader. The acknowledgment could otherwise be
    false, because another node's snapshot may include entries that were committed only in a later term.
    """
    if node.fetching is None:
        return
    leader, node.fetching = node.fetching, None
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
