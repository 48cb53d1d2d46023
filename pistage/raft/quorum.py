"""Raft membership configurations, changes to them, and quorum calculation.

A member is a voter or a learner. A quorum is a majority of the voters. A learner receives the log, but does not vote or
count toward a quorum.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from enum import StrEnum
from typing import Final

from msgspec.structs import force_setattr

from pistage.value import Frozen, replace


class Membership(Frozen):
    """The voters and learners of a Raft cluster. Learners receive the log but do not vote.

    Both tuples are sorted, so that equal sets compare as equal.
    """

    voters: tuple[str, ...] = ()
    learners: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        for name in ("voters", "learners"):  # sort both fields; `force_setattr` bypasses the freezing
            force_setattr(self, name, tuple(sorted(set(getattr(self, name)))))
        if both := set(self.voters) & set(self.learners):
            raise ValueError(f"both voter and learner: {sorted(both)}")

    @property
    def members(self) -> tuple[str, ...]:
        """Return the voters, followed by the learners."""
        return self.voters + self.learners

    def is_quorum(self, ids: Collection[str]) -> bool:
        """Return whether `ids` include a majority of the voters. Duplicates count once."""
        return sum(voter in ids for voter in self.voters) > len(self.voters) // 2

    def agreed(self, match: Mapping[str, int]) -> int:
        """Return the highest log index that a majority of the voters has reached.

        `match` maps each node id to the index that the node has reached, and a missing voter counts as 0. For example,
        if three voters have reached 9, 7 and 4, the result is 7.
        """
        reached = sorted((match.get(voter, 0) for voter in self.voters), reverse=True)
        return reached[len(reached) // 2] if reached else 0

    def encode(self) -> bytes:
        """Serialize the membership as the payload of a `config` entry."""
        return json.dumps({"voters": self.voters, "learners": self.learners}, separators=(",", ":")).encode()

    @classmethod
    def decode(cls, payload: bytes) -> Membership:
        """Deserialize a membership from the payload of a `config` entry."""
        fields = json.loads(payload)
        return cls(voters=tuple(fields["voters"]), learners=tuple(fields["learners"]))


EMPTY: Final = Membership()  # the membership of a node that has not joined yet


class ChangeKind(StrEnum):
    """The types of membership change: add a learner, promote it to voter, or remove a member."""

    ADD_LEARNER = "add_learner"
    PROMOTE = "promote"
    REMOVE = "remove"


class Change(Frozen):
    """A change to the Raft membership: adding, promoting or removing one node.

    Changing only one node at a time is safe, because every majority of the old membership then overlaps with every
    majority of the new one (§4.1).
    """

    kind: ChangeKind
    node_id: str

    def of(self, config: Membership) -> Membership | None:
        """Return the cluster membership that results from applying this change to `config`.

        Return None if the change is not possible, such as promoting a node that is not a learner.
        """
        is_voter = self.node_id in config.voters
        is_learner = self.node_id in config.learners
        other_learners = tuple(learner for learner in config.learners if learner != self.node_id)
        match self.kind:
            case ChangeKind.ADD_LEARNER if not is_voter and not is_learner:
                return replace(config, learners=(*config.learners, self.node_id))
            case ChangeKind.PROMOTE if is_learner:
                return Membership(voters=(*config.voters, self.node_id), learners=other_learners)
            case ChangeKind.REMOVE if is_learner:
                return replace(config, learners=other_learners)
            case ChangeKind.REMOVE if is_voter and len(config.voters) > 1:
                return replace(config, voters=tuple(voter for voter in config.voters if voter != self.node_id))
            case _:
                return None
