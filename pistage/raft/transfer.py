"""Leadership transfer (§3.10 of the Raft dissertation)."""

from __future__ import annotations

from pistage.raft import events as e
from pistage.raft import messages as m
from pistage.raft.actions import Refusal, Reply
from pistage.raft.state import Handover, Leadership, NodeState


def begin(node: NodeState, event: e.Transfer) -> None:
    """Start transferring leadership to the follower `event.target`, or reject the request.

    The leader stops accepting new log entries, so that the follower can catch up. The leader then asks the follower to
    start an election. The follower wins because no other node has started an election yet.
    """
    leadership = node.leadership
    if leadership is None:
        node.refuse(event.token, Refusal.NOT_LEADER)
    elif leadership.transfer is not None:
        node.refuse(event.token, Refusal.TRANSFERRING)
    elif event.target not in node.log.config.voters or event.target == node.id:
        node.refuse(event.token, Refusal.UNKNOWN)
    elif not _could_lead_soon(node, leadership, event.target):
        node.refuse(event.token, Refusal.BEHIND)  # proposals would be blocked until it caught up or timed out
    else:
        node.emit(Reply(token=event.token, index=node.log.last_index, term=node.term))
        leadership.transfer = Handover(event.target, node.now + node.settings.election_ticks)
        proceed(node, leadership)


def _could_lead_soon(node: NodeState, leadership: Leadership, target: str) -> bool:
    is_heard = leadership.followers[target].heard_tick > node.now - node.settings.election_ticks
    return is_heard and leadership.is_near(node, target)


def transfer_to_best_follower(node: NodeState, leadership: Leadership) -> None:
    """Hand over leadership by ordering the most up-to-date voter to start an election at once (`TimeoutNow`).

    The cluster then does not have to wait for an election timeout. This is for a leader that has been removed from the
    voters, so that every voter is one of its followers.
    """
    reached = [(leadership.followers[voter].match, voter) for voter in node.log.config.voters]
    _, target = max(reached)
    node.send(m.TimeoutNow(src=node.id, dst=target, term=node.term))


def proceed(node: NodeState, leadership: Leadership) -> None:
    """Complete a pending leadership transfer if the chosen follower has caught up with the leader's log.

    `TimeoutNow` is sent to make that follower start an election.
    """
    handover = leadership.transfer
    if handover is None:
        return
    progress = leadership.followers.get(handover.target)
    if progress is not None and progress.match == node.log.last_index:
        node.send(m.TimeoutNow(src=node.id, dst=handover.target, term=node.term))


def tick(node: NodeState, leadership: Leadership) -> None:
    """Abort a leadership transfer that has not completed within an election timeout."""
    if leadership.transfer is not None and node.now >= leadership.transfer.due_tick:
        leadership.transfer = None
