"""Commands that set receivers of notices, and record the delivery of notices and traces."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from pistage.core.field_versions import Since
from pistage.core.model import Instant
from pistage.core.notices import NoticeState, Receiver
from pistage.core.plans.secrets import DataKey, SealedSecret
from pistage.value import Tagged


class PutReceiver(Tagged, tag="put_receiver"):
    """Add a receiver, or replace the one of that name, also for waiting notices. `sealed` has its credentials."""

    at: int = 0
    project: str
    owner: str
    name: str
    receiver: Receiver
    sealed: Annotated[SealedSecret | None, Since(2)] = None
    new_key: DataKey | None = None


class DeleteReceiver(Tagged, tag="delete_receiver"):
    """Delete a receiver, and give up its waiting notices."""

    at: int = 0
    project: str
    name: str


class RecordTry(Tagged, tag="record_try"):
    """Record the result of a try to deliver a notice: its `number`, from 1, and when the next try is due, if any.

    Refused unless it is the next try of a waiting notice: otherwise another leader was faster.
    """

    at: int = 0
    run_id: str
    position: int
    number: int
    verdict: NoticeState
    due_at: Instant | None = None
    status: Annotated[int, Meta(ge=0, le=999)] | None = None  # of the answer, if there was one
    reason: str = ""

    def __post_init__(self) -> None:
        # Checked before the command is proposed: such a notice would neither be retried nor end.
        if (self.due_at is not None) != (self.verdict is NoticeState.WAITING):
            raise ValueError("expected `due_at` for a waiting notice, and for no other")


class RecordTraced(Tagged, tag="record_traced", since=5):
    """Record that the traces of all runs that ended up to this event are exported or dropped."""

    at: int = 0
    event_id: int


NoticeCommand = PutReceiver | DeleteReceiver | RecordTry | RecordTraced
