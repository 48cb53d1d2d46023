"""Raft commands for notification channels ("receivers"), the delivery of notifications ("notices") and trace export."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from pistage.core.access import KnownBy
from pistage.core.field_versions import CreateKey, Since
from pistage.core.model import Instant
from pistage.core.notices import NoticeState, Receiver
from pistage.core.plans.secrets import DataKey, SealedSecret
from pistage.value import Tagged


class PutReceiver(Tagged, tag="put_receiver"):
    """Create or replace a notification channel.

    Pending notifications use the new settings. `sealed` holds the channel's encrypted credentials.
    """

    at: int = 0
    project: str
    owner: str
    name: str
    receiver: Receiver
    sealed: Annotated[SealedSecret | None, Since(2)] = None
    new_key: DataKey | None = None
    known_by: KnownBy = ()
    create_key: CreateKey = ""


class DeleteReceiver(Tagged, tag="delete_receiver"):
    """Delete a notification channel and abandon its pending notifications."""

    at: int = 0
    project: str
    name: str


class RecordTry(Tagged, tag="record_try"):
    """Record the result of an attempt to deliver a notification.

    `number` counts attempts from 1, and `due_at` is the time of the next attempt, if any.

    The command is rejected unless the notification is pending and `number` follows its last recorded attempt. A
    rejection means that another leader has already recorded this attempt.
    """

    at: int = 0
    run_id: str
    position: int
    number: int
    verdict: NoticeState
    due_at: Instant | None = None
    status: Annotated[int, Meta(ge=0, le=999)] | None = None  # HTTP status of the response, if there was one
    reason: str = ""

    def __post_init__(self) -> None:
        # Reject a mismatch before the command is proposed. Once applied, it would leave a notification that is never
        # retried or finished.
        has_next_attempt = self.due_at is not None
        needs_next_attempt = self.verdict is NoticeState.WAITING
        if has_next_attempt != needs_next_attempt:
            raise ValueError("expected `due_at` for a waiting notice, and for no other")


class RecordTraced(Tagged, tag="record_traced", since=5):
    """Record the progress of trace export: all runs that finished up to the history event `event_id` are done.

    Their traces have been either exported or dropped.
    """

    at: int = 0
    event_id: int


class ClearNoticeFailure(Tagged, tag="clear_notice_failure", since=6):
    """Record that a failing notification channel has accepted a test notification."""

    at: int = 0
    project: str
    name: str


NoticeCommand = PutReceiver | DeleteReceiver | RecordTry | RecordTraced | ClearNoticeFailure
