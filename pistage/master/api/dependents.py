"""Finds the schedules, webhooks, `after` rules and actions that depend on an action or a notification channel."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from functools import cache
from typing import Final

from aiohttp import web

from pistage.api_types.common import Dependent, Removed
from pistage.core.definition import lint_pipeline, name_and_notify
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.planning.planner import predefined_action
from pistage.master.state.queries import action_queries
from pistage.master.web import http

_SHOWN_MAX: Final = 100
_NAMED_MAX: Final = 5  # dependents named in an error message


async def load_for_action(replica: Replica, project: str, name: str, *, is_removal: bool = True) -> list[Dependent]:
    """Return the kind and name of each resource, such as a schedule, that uses the action `name`.

    If `is_removal` is true, return only the resources that would break if the action were removed. Nothing breaks if a
    predefined action has the same name, because the predefined action then takes over.
    """
    if is_removal and predefined_action(name) is not None:
        return []

    def uses_action(text: str) -> bool:
        # Linting without any actions reports every action that the file uses as missing.
        return name in lint_pipeline(text, actions=None).actions_missing

    found = await _find(replica, project, action=name, depends=uses_action, name=name)
    return [one for one in found if one != {"kind": "action", "name": name}]


async def load_for_receiver(replica: Replica, project: str, name: str) -> list[Dependent]:
    """Return the kind and name of each resource whose pipeline file lists this notification channel in `notify`."""

    def notifies_channel(text: str) -> bool:
        _, notifications = name_and_notify(text)
        return name in {one.to for one in notifications}

    return await _find(replica, project, action=None, depends=notifies_channel, name=name)


async def _find(
    replica: Replica, project: str, *, action: str | None, depends: Callable[[str], bool], name: str
) -> list[Dependent]:
    """Return the resources that run `action` directly, or for whose pipeline file `depends` returns true.

    `name` is the name of the action or the notification channel, and `action` is None for a channel. To avoid parsing
    every file, the database first selects the files that mention `name`.
    """
    # Search only for the longest alphanumeric part of the name, because quoting and JSON may escape other characters.
    words: list[str] = re.findall("[A-Za-z0-9]+", name)
    async with replica.reader.snapshot() as snapshot:
        rows = await action_queries.mentions(snapshot, project, action, max(words, key=len, default=""))

    def found() -> list[Dependent]:
        source_depends = cache(depends)
        dependents: list[Dependent] = []
        for row in rows:
            names_action = action and row["action"] == action
            if names_action or (row["source"] and source_depends(row["source"])):
                dependents.append({"kind": row["kind"], "name": row["name"]})
                if len(dependents) == _SHOWN_MAX:
                    break
        return dependents

    return await asyncio.to_thread(found)


def refuse_if_used(request: web.Request, what: str, dependents: list[Dependent]) -> None:
    """Reject the deletion of an object that other resources (`dependents`) still use, if the client asked for this
    check with ?unused=1.

    The error is PistageError `conflict`.
    """
    if dependents and http.is_set(request, "unused"):
        named = ", ".join(f"{one['kind']} {one['name']}" for one in dependents[:_NAMED_MAX])
        more = f" and {len(dependents) - _NAMED_MAX} more" if len(dependents) > _NAMED_MAX else ""
        raise PistageError(
            Code.CONFLICT,
            f"{what} is used by {named}{more}",
            hint="change or remove these first, or use --force to remove it anyway",
            details={"used_by": dependents},
        )


def removal_response(dependents: list[Dependent]) -> web.Response:
    """Build the response to a successful deletion.

    It is 204, or 200 with a `used_by` list if other resources, such as schedules, still refer to the deleted object.
    """
    return http.answer(Removed(used_by=dependents)) if dependents else web.Response(status=204)
