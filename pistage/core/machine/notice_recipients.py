"""Decides who is notified of an event of a run or a schedule.

There are two ways to subscribe: a pipeline file has `notify` entries, and a notification channel ("receiver") lists
pipelines. Both name "occasions", the kinds of events that they want, such as `failed`. For example, if a run fails and
its file has `notify: ops`, the channel `ops` gets one notification, even if it also lists that pipeline.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from pistage.core.access import Role
from pistage.core.commands import versions
from pistage.core.machine.access import owners, rows
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.repository_runs import (
    matches_pipeline_rule,
    repository_named_in,
)
from pistage.core.notices import (
    ENDS_DEFAULT,
    MissedTimes,
    Notify,
    Receiver,
    occasions_of,
)
from pistage.core.values.stable_unicode import stable_repr
from pistage.value import Frozen, replace

# ?1 is the id of a run or of a schedule. If its owner created it with an API token that other users had made for them,
# `known_by` lists those users.
_KNOWN_BY = "SELECT known_by FROM run WHERE id = ?1 UNION ALL SELECT known_by FROM schedule WHERE id = ?1"
_RECEIVER_OWNER = "SELECT owner FROM receiver WHERE project = ? AND name = ?"
# Stands in for the name of a pipeline whose subscribers must not be notified. No channel subscribes to this name.
_NO_PIPELINE: Final = ""


class NoticeRecipient(Frozen, kw_only=False):
    """The destination of a notification: a channel (`receiver`), or a URL in the pipeline's `notify`.

    If `problem` is set, it is the reason why the notification can never be delivered.
    """

    receiver: str | None  # None if the `notify` entry has its own URL
    notify: int | None  # the index of the `notify` entry; None if the channel itself subscribes
    problem: str = ""


class NoticeSubject(Frozen):
    """The run or schedule that a notification is about.

    `occasions` names the events that occurred, such as `failed`. A pipeline file subscribes to these events with the
    key `on`.
    """

    id: str
    project: str
    pipeline: str
    owner: str
    repository_id: str | None
    occasions: frozenset[str]
    notifies: tuple[Notify, ...]
    short_name: str | None = None  # for a run of a working tree, the pipeline's name without the tree's prefix
    approval: int | None = None  # the position of the task that waits for approval
    missed: MissedTimes | None = None  # set if and only if the subject is a schedule
    pause: str | None = None  # the stored reason why a deployment is paused


def recipients_of(tx: Transaction, about: NoticeSubject, receivers: Mapping[str, Receiver]) -> list[NoticeRecipient]:
    """Return who gets a notification about a run or schedule. `receivers` has the project's channels by name."""
    subscribed_name = about.pipeline if _matches_by_name(tx, about) else _NO_PIPELINE
    recipients = list(_subscribers(subscribed_name, about, receivers))
    if command_version(tx.db) < versions.OFFBOARDING_SINCE:
        return recipients
    # Block the addresses of users who have lost their role.
    return [replace(one, problem=one.problem or _stop_reason(tx, about, one.receiver)) for one in recipients]


def _matches_by_name(tx: Transaction, about: NoticeSubject) -> bool:
    """Return whether the channels that subscribe to a pipeline by name should be notified of an event.

    `about` is the run or schedule that the event concerns. If the pipeline is in a repository, only the repository's
    schedules and the runs of its default branch qualify.
    """
    is_run = about.missed is None
    if is_run:
        return matches_pipeline_rule(tx.db, about.id)
    # A schedule of the pipeline `shop/CI` must belong to the repository `shop`, if there is one, and otherwise to none.
    named = repository_named_in(tx.db, about.project, about.pipeline)
    if named is None:
        return about.repository_id is None
    repository_id, _default_branch = named
    return repository_id == about.repository_id


def _subscribers(pipeline: str, about: NoticeSubject, receivers: Mapping[str, Receiver]) -> Iterator[NoticeRecipient]:
    """Yield the recipients of a notification about a run or schedule.

    Those that the pipeline file names come first. Then each notification channel that subscribes to the pipeline
    gets a notification, unless the file has already named that channel. `pipeline` is the name that subscriptions are
    compared with. With `_NO_PIPELINE`, only the channels that follow all pipelines or `about.short_name` are reached.
    """
    named_in_file: set[str] = set()
    for number, notify in enumerate(about.notifies):
        receiver = receivers.get(notify.to)
        # An entry without events of its own uses those of its channel, or else the default ones.
        wanted = occasions_of(notify) or (ENDS_DEFAULT if receiver is None else occasions_of(receiver))
        if about.occasions.isdisjoint(wanted):
            continue
        named_in_file.add(notify.to)
        is_missing = bool(notify.to) and receiver is None
        yield NoticeRecipient(
            notify.to or None, number, f"there is no receiver {stable_repr(notify.to)}" if is_missing else ""
        )
    names = {pipeline, about.short_name or pipeline}
    for name, receiver in receivers.items():
        if name in named_in_file:
            continue
        if any(receiver.is_told_of(one, occasion) for one in names for occasion in about.occasions):
            yield NoticeRecipient(name, None)


def _stop_reason(tx: Transaction, about: NoticeSubject, receiver: str | None) -> str:
    """Return the reason to block a notification whose address was set by a user who has lost their role, or "" if it
    may be sent.
    """
    if receiver is not None:
        (owner,) = tx.db.execute(_RECEIVER_OWNER, (about.project, receiver)).fetchone()
        reason = owners.stop_reason(tx, about.project, owner, owners.DependentKind.RECEIVER, receiver)
        return f"its receiver has stopped: {reason}" if reason else ""
    # The address is in the pipeline file. Only a file outside any repository depends on the user who submitted it.
    if about.repository_id is not None:
        return ""
    (known_by,) = tx.db.execute(_KNOWN_BY, (about.id,)).fetchone()
    holders = rows.credential_holders(about.owner, known_by)
    leaver = owners.first_without_role(tx, holders, about.project, Role.VIEWER)
    return f"its address is from {leaver}, who has no role in the project any more" if leaver else ""
