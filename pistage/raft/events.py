"""The input events of a Raft node, such as a received message, a timer tick or a completed disk write.

Events that are requests have a `token`: an id that the caller chooses, and that the node repeats in its response.
"""

from __future__ import annotations

from enum import StrEnum

from pistage.raft.log import Base
from pistage.raft.messages import Message
from pistage.raft.quorum import Change
from pistage.value import Frozen


class Tick(Frozen):
    """One unit of logical time has passed. After an event loop stall, pass one tick, not all the missed ones."""


class Recv(Frozen):
    """A message has arrived from a peer. It may be delayed, duplicated or reordered, but not altered."""

    message: Message


class Propose(Frozen):
    """A client's request to the Raft node to append `payloads` to the log.

    The node replies at once, with the index of the first new entry or with a rejection.
    """

    token: int
    payloads: tuple[bytes, ...]


class Read(Frozen):
    """A client's request to the Raft node for a linearizable read.

    The node either rejects it, or responds with `ReadReady` and the log index that must be applied before reading.
    """

    token: int


class Durable(Frozen):
    """The event that reports to a Raft node that its write request (`Persist`) number `seq`, and all earlier ones, are
    synced to disk.

    `term` and `last_index` are copied from that request.
    """

    seq: int
    term: int
    last_index: int


class Applied(Frozen):
    """The state machine has applied all entries through `index`.

    `digests` holds the state's digest after each newly applied entry, ending with the one at `index`. Masters compare
    digests at equal indexes, so provide one for every applied entry, or none at all.
    """

    index: int
    digests: tuple[bytes, ...] = ()


class Compact(Frozen):
    """A request to a Raft node to discard its log entries up to and including `index`.

    The entries are no longer needed, because the state machine has saved their effects on disk.
    """

    index: int


class SnapInstalled(Frozen):
    """The event that informs a Raft node that the snapshot it requested is ready to replace its state.

    The snapshot has been fetched, verified and stored, and the current state still exists. `base` is the snapshot's log
    position and membership, and `digest` is the hash of the state in the snapshot. Both values must be read from the
    snapshot file itself.
    """

    base: Base
    digest: bytes = b""


class SnapFailed(Frozen):
    """The event that informs a Raft node that the snapshot download it requested (`InstallSnap`) has failed.

    The leader will later ask the node to download a snapshot again.
    """


class Transfer(Frozen):
    """A request to transfer leadership to `target`.

    The reply only confirms that the transfer started. Later role changes show whether it succeeded.
    """

    token: int
    target: str


class Conf(Frozen):
    """A request to the Raft leader to add, promote or remove one member of the cluster.

    The reply gives the index of the resulting log entry. The change is complete once that entry is committed.
    """

    token: int
    change: Change


class FaultKind(StrEnum):
    """The kind of disk failure.

    `full` is temporary, and the same write is retried. After `failed`, the disk's contents cannot be trusted.
    """

    FULL = "full"
    FAILED = "failed"


class DiskFault(Frozen):
    """The event that reports to a Raft node that a disk write (`Persist`) has failed.

    If the disk is full, the same write must be retried, not skipped. The node considers the disk usable again at the
    next `Durable` event.
    """

    fault: FaultKind


Event = (
    Tick
    | Recv
    | Propose
    | Read
    | Durable
    | Applied
    | Compact
    | SnapInstalled
    | SnapFailed
    | Transfer
    | Conf
    | DiskFault
)
