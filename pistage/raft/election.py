"""Leader election (§5.2 and §5.4.1 of the Raft paper).

It includes PreVote (§9.6 of the dissertation) and leader leases (§6.4.1 and §4.2.3 of the dissertation).

`node.send` sends a message at once. `node.promise` sends it only when the node's term and vote are durable on disk.
"""

from __future__ import annotations

from pistage.raft import leader
from pistage.raft import messages as m
from pistage.raft.actions import RoleName
from pistage.raft.state import NodeState, restart_timer


def tick(node: NodeState) -> None:
    """Check the election timer on each clock tick, and try to become leader once the timer has expired.

    The node starts by asking the other nodes whether they would vote for it (PreVote).
    """
    if node.now >= node.election_tick:
        restart_timer(node)
        if may_campaign(node):
            _pre_campaign(node)


def may_campaign(node: NodeState) -> bool:
    """Return whether this node may start an election: it must be a voter, and its disk must be working.

    The node needs the disk to store its own vote.

    A voter that is being removed from the cluster still qualifies until the removal is committed. That node may be the
    only node whose log is up to date enough to win (§4.2.2). Its own vote does not count toward the majority.
    """
    log = node.log
    is_config_uncommitted = log.config_index > node.commit
    is_voter = node.is_voter or (is_config_uncommitted and node.id in log.config_before.voters)
    return is_voter and node.is_disk_well


def _pre_campaign(node: NodeState) -> None:
    """Request pre-votes before entering a new term, so that a node that cannot win never deposes a leader (§9.6)."""
    node.become_follower(node.term, None)
    node.role = RoleName.PRE_CANDIDATE
    node.votes = {node.id}
    if node.log.config.is_quorum(node.votes):
        campaign(node)
        return
    last_index = node.log.last_index
    last_term = node.log.last_term
    for peer in _other_voters(node):
        node.send(m.PreVote(src=node.id, dst=peer, term=node.term, last_index=last_index, last_term=last_term))


def campaign(node: NodeState, *, is_transfer: bool = False) -> None:
    """Start an election: enter a new term and vote for this node.

    The term and the vote must be durable before any node counts the vote (§5.2).
    """
    node.become_follower(node.term + 1, None)
    node.role = RoleName.CANDIDATE
    node.vote = node.id
    node.votes = set()  # its own vote is counted once the write `campaign_seq` is durable
    node.campaign_seq = node.write()
    last_index = node.log.last_index
    last_term = node.log.last_term
    for peer in _other_voters(node):
        node.promise(
            m.Vote(
                src=node.id,
                dst=peer,
                term=node.term,
                last_index=last_index,
                last_term=last_term,
                is_transfer=is_transfer,
            )
        )


def count(node: NodeState, voter: str) -> None:
    """Count a vote for this node, and become leader on a majority. Duplicate votes from one voter count once."""
    node.votes.add(voter)
    if node.log.config.is_quorum(node.votes):
        leader.begin(node)


def on_pre_vote(node: NodeState, message: m.PreVote) -> None:
    """Respond to a PreVote request with whether this node would vote for the sender in a real election.

    The answer does not commit this node to anything. It is therefore not written to disk, and a yes does not reset the
    election timer.
    """
    if message.term > node.term and not _hears_a_leader(node):
        node.become_follower(message.term, None)
    for_term = message.term + 1  # the term in which the sender would campaign
    is_granted = (
        for_term > node.term
        and not _hears_a_leader(node)
        and node.is_disk_well  # a real vote could not be persisted
        and node.log.is_not_newer_than(message.last_index, message.last_term)
    )
    node.send(m.PreVoteResp(src=node.id, dst=message.src, term=node.term, for_term=for_term, is_granted=is_granted))


def on_pre_vote_resp(node: NodeState, message: m.PreVoteResp) -> None:
    """Count a granted pre-vote, and start the election once a majority has granted one."""
    if node.role is RoleName.PRE_CANDIDATE and message.is_granted and message.for_term == node.term + 1:
        node.votes.add(message.src)
        if node.log.config.is_quorum(node.votes):
            campaign(node)


def on_vote(node: NodeState, message: m.Vote) -> None:
    """Respond to a vote request.

    A node grants one vote per term, first come first served, and only to a candidate whose log is at least as up to
    date as its own (§5.2, §5.4.1).
    """
    # A node with a current leader ignores a candidate's higher term, unless that leader requested the election
    # (§4.2.3).
    if message.term > node.term and (message.is_transfer or not _hears_a_leader(node)):
        node.become_follower(message.term, None)
    is_granted = (
        message.term == node.term
        and node.vote in (None, message.src)
        and node.log.is_not_newer_than(message.last_index, message.last_term)
    )
    answer = m.VoteResp(src=node.id, dst=message.src, term=node.term, is_granted=is_granted)
    if not is_granted:
        node.send(answer)
        return
    node.vote = message.src
    restart_timer(node)
    node.promise(answer)


def on_vote_resp(node: NodeState, message: m.VoteResp) -> None:
    """Count a vote granted in this term. Rejections are ignored, because only a majority of grants matters."""
    if node.role is RoleName.CANDIDATE and message.is_granted:
        count(node, message.src)


def on_timeout_now(node: NodeState) -> None:
    """Start an election at once, skipping PreVote, because the leader is transferring leadership (§3.10)."""
    if may_campaign(node):
        campaign(node, is_transfer=True)


def _hears_a_leader(node: NodeState) -> bool:
    """Return whether this node has evidence of a live leader, so that it should not support a new election.

    That is the case if this node is the leader itself, or has heard from the leader within the last election timeout
    (§6.4.1).
    """
    if node.leadership is not None:
        return True
    return node.leader is not None and node.now - node.heard_tick < node.settings.election_ticks


def _other_voters(node: NodeState) -> list[str]:
    return [voter for voter in node.log.config.voters if voter != node.id]
