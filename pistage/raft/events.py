"""The events that the driver passes to the core. `token` is its name for a request, repeated in the answer."""

from __future__ import annotations

from enum import StrEnum

from pistage.raft.log import Base
from pistage.raft.messages import Message
from pistage.raft.quorum import Change
from pistage.value import Frozen


class Tick(Frozen):
    """One unit of time has passed. After a stall of the loop: one tick, not as many as were missed."""


class Recv(Frozen):
    """A message arrived; it may be late, repeated or out of order, but not altered."""

    message: Message


class Propose(Frozen):
    """Append these; answered at once by `Reply` with the index of the first, or a refusal."""

    token: int
    payloads: tuple[bytes, ...]


class Read(Frozen):
    """How far must the state be applied for a read that begins now? Answered by `ReadReady` or a refusal."""

    token: int


class Durable(Frozen):
    """This `Persist` and all before it are synced; `term` and `last_index` are the ones it carried."""

    seq: int
    term: int
    last_index: int


class Applied(Frozen):
    """The state is at `index`, and was what `digests` say: the last of them at `index`, the one before at `index - 1`.

    They are compared between masters at equal indexes; give one for every entry applied, or none at all.
    """

    index: int
    digests: tuple[bytes, ...] = ()


class Compact(Frozen):
    """The state is durable through `index` without the log: entries up to there need not be kept."""

    index: int


class SnapInstalled(Frozen):
    """A snapshot was fetched and verified, and lies beside the state; all of this was read from the file itself."""

    base: Base
    digest: bytes = b""


class SnapFailed(Frozen):
    """The fetch that `InstallSnap` asked for came to nothing; the leader will offer again."""


class Transfer(Frozen):
    """Hand leadership to `target`; the answer says that it was begun, the roles say how it went."""

    token: int
    target: str


class Conf(Frozen):
    """Change the membership by one step; done when the entry in the answer is committed."""

    token: int
    change: Change


class FaultKind(StrEnum):
    """How a disk fails: `full` may pass, and the same write is tried again; after `failed` nothing it says is true."""

    FULL = "full"
    FAILED = "failed"


class DiskFault(Frozen):
    """A `Persist` did not go through. `full` ends with the next `Durable`; no write may be left out."""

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
