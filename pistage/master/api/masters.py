"""The masters of the cluster as one of them sees them: who leads, and where each answers."""

from __future__ import annotations

from pistage.master.consensus.members import Members
from pistage.master.consensus.peers import Peers
from pistage.master.consensus.replica import Replica
from pistage.value import Frozen


class Masters(Frozen, kw_only=False):
    """What it takes to pass a request on to another master."""

    replica: Replica
    peers: Peers
    members: Members

    def url_of(self, node_id: str | None) -> str | None:
        """The URL of a master, this one included; None if unknown."""
        if node_id is None:
            return None
        return self.peers.hello().url if node_id == self.replica.node_id else self.peers.url_of(node_id)

    def leader_elsewhere(self) -> str:
        """The URL of the leader; "" if it is this master, or unknown."""
        leader = self.replica.leader
        return "" if leader in (None, self.replica.node_id) else self.url_of(leader) or ""
