"""Sends the leader's heartbeats, and checks whether a quorum responds to them."""

from __future__ import annotations

from pistage.raft import messages as m
from pistage.raft.quorum import Membership
from pistage.raft.state import Leadership, NodeState


def beat(node: NodeState, leadership: Leadership) -> None:
    """Send a heartbeat to every follower.

    Each heartbeat carries a round number, so that the responses can confirm this node's leadership for pending
    linearizable reads. It also carries a digest of the leader's state, which lets a follower detect that the two states
    have diverged.
    """
    digest = node.digests.at(node.applied)
    # A follower's `same_at` is the highest log index at which its state is known to equal the leader's. `agreed` finds
    # the highest such index that a majority has reached.
    same_at_by_peer = {peer: progress.same_at for peer, progress in leadership.followers.items()}
    same_at = node.log.config.agreed(same_at_by_peer | {node.id: node.applied})
    for peer, progress in leadership.followers.items():
        node.send(
            m.Heartbeat(
                src=node.id,
                dst=peer,
                term=node.term,
                # Beyond `match`, the follower's log may differ from the leader's, so it must not commit those entries.
                commit=min(node.commit, progress.match),
                round=leadership.reads.newest,
                applied=node.applied,
                digest=digest,
                same_at=same_at,
            )
        )


def has_active_quorum(node: NodeState, leadership: Leadership, config: Membership) -> bool:
    """Return whether the leader has heard from a majority of the voters in `config`, counting itself, within the last
    election timeout.
    """
    since = node.now - node.settings.election_ticks
    heard = {peer for peer, progress in leadership.followers.items() if progress.heard_tick > since}
    return config.is_quorum(heard | {node.id})
