"""Resolves the current leader and the URLs of the masters in the cluster."""

from __future__ import annotations

from pistage.master.consensus.members import Members
from pistage.master.consensus.peers import Peers
from pistage.master.consensus.replica import Replica
from pistage.value import Frozen


class Masters(Frozen, kw_only=False):
    """Looks up the URLs of the cluster's masters, including the leader, for forwarding requests to them."""

    replica: Replica
    peers: Peers
    members: Members

    def url_of(self, node_id: str | None) -> str | None:
        """Return the URL of a master, which may be this one, or None if it is unknown."""
        if node_id is None:
            return None
        return self.peers.hello().url if node_id == self.replica.node_id else self.peers.url_of(node_id)

    def leader_elsewhere(self) -> str:
        """Return the leader's URL, or "" if this master is the leader or the leader is unknown."""
        leader = self.replica.leader
        if leader is None or leader == self.replica.node_id:
            return ""
        return self.url_of(leader) or ""
