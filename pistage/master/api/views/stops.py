"""Converts the stop of a repository, trigger or token to its API form, with a message and a remedy.

A "stop" says that such an object no longer works, or soon will not. Either the user who set it up has lost the
required role (`OwnerStop`), or something has expired (`ExpiryNotice`).
"""

from __future__ import annotations

from sqlite3 import Row

from pistage.api_types.stops import OwnedStop
from pistage.core.machine.access.owners import DependentKind
from pistage.master.api.expiries import ExpiryNotice
from pistage.master.planning.outdated import Outdated
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.access.stop_queries import OwnerStop, StopFinder
from pistage.master.state.timestamps import rfc3339
from pistage.remedies import RemedyCode


async def load_stop(snapshot: Snapshot, kind: DependentKind, project: str, name: str) -> OwnedStop | None:
    """Return the field `stop` of a repository, trigger or notification channel."""
    stop = await StopFinder(snapshot, project).of_one(kind, name)
    return None if stop is None else stop_view(stop)


async def load_stop_of_run(snapshot: Snapshot, head: Row) -> OwnedStop | None:
    """Return the field `stop` of a run, given its row `head`.

    If the run was refused and its repository is still stopped, this is the repository's stop. Otherwise it is None.
    """
    stop = await StopFinder(snapshot, head["project"]).of_run(head["id"]) if head["is_refused"] else None
    return None if stop is None else stop_view(stop)


def stop_view(stop: OwnerStop) -> OwnedStop:
    """Convert a stop to its API form."""
    # Another user cannot safely take over a notification channel or a token, because the former owner may control the
    # channel's URL, and knows the token's value.
    must_be_replaced = stop.kind in {DependentKind.RECEIVER, DependentKind.TOKEN}
    code = RemedyCode.SET_UP_AGAIN if must_be_replaced else RemedyCode.TAKE_OVER
    remedy = code.of(kind=stop.kind.value, name=stop.name)
    if stop.is_outside:  # the repository is outside all organizations whose members can log in to Pistage
        remedy = RemedyCode.TAKE_OVER_OR_REMOVE.of(repository=stop.name, user=stop.user)
    return {
        "cause": "role",
        "kind": stop.kind.value,
        "name": stop.name,
        "user": stop.user,
        "stops_at": None if stop.at is None else rfc3339(stop.at),
        "message": f"it was set up by {stop.user}, {_why(stop)}",
        "hint": remedy.hint,
        "remedy": remedy.as_json(),
    }


def expiry_view(expiry: ExpiryNotice, now: int) -> OwnedStop:
    """Convert an expiry to the API form of a stop."""
    is_ahead = expiry.ends_at > now
    ends_at = rfc3339(expiry.ends_at)
    end_date = ends_at[: len("YYYY-MM-DD")]
    return {
        "cause": "expiry",
        "kind": expiry.kind,
        "name": expiry.name,
        "stops_at": ends_at if is_ahead else None,
        "message": f"{expiry.what} {'expires' if is_ahead else 'expired'} on {end_date} (UTC)",
        "hint": expiry.remedy.hint,
        "remedy": expiry.remedy.as_json(),
    }


def outdated_view(outdated: Outdated) -> OwnedStop:
    """Convert a stored action or trigger that the upgrade affects to the API form of a stop."""
    return {
        "cause": "upgrade",
        "kind": outdated.kind,
        "name": outdated.name,
        "stops_at": None,
        "message": outdated.message,
        "hint": outdated.hint,
    }


def _why(stop: OwnerStop) -> str:
    """Return the end of the sentence "it was set up by USER, …"."""
    if stop.at is not None:  # the stop still lies ahead
        return "whose role lapses then unless they log in again"
    return "who was removed" if stop.is_removed else "who is no longer an editor of the project"
