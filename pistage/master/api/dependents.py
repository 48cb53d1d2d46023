"""Dependents: the schedules, webhooks, rules and actions that stop working without an action or a receiver."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from functools import cache
from typing import Final

from aiohttp import web

from pistage.api_types.common import Dependent, Removed
from pistage.core.definition import lint, name_and_notify
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.planning.planner import predefined_action
from pistage.master.state.queries import action_queries
from pistage.master.web import http

_SHOWN_MAX: Final = 100
_NAMED_MAX: Final = 5  # in a sentence


async def load_for_action(replica: Replica, project: str, name: str, *, is_removal: bool = True) -> list[Dependent]:
    """What runs this action, as {"kind", "name"}.

    With `is_removal`, what stops working without it: nothing for a predefined one, which is then there again.
    """
    if is_removal and predefined_action(name) is not None:
        return []
    found = await _find(replica, project, name, lambda text: name in lint(text, actions=None).actions_missing)
    return [one for one in found if one != {"kind": "action", "name": name}]


async def load_for_receiver(replica: Replica, project: str, name: str) -> list[Dependent]:
    """The definitions that name this receiver in `notify`, as {"kind", "name"}."""
    return await _find(replica, project, None, lambda text: name in {one.to for one in name_and_notify(text)[1]}, name)


async def _find(
    replica: Replica, project: str, action: str | None, depends: Callable[[str], bool], word: str = ""
) -> list[Dependent]:
    # Search for the longest word of the name: quotes and JSON may change the spelling of other characters.
    words: list[str] = re.findall("[A-Za-z0-9]+", word or action or "")
    async with replica.reader.snapshot() as snapshot:
        rows = await action_queries.mentions(snapshot, project, action, max(words, key=len, default=""))

    def found() -> list[Dependent]:
        is_user = cache(depends)
        dependents = (
            row for row in rows if (action and row["action"] == action) or (row["source"] and is_user(row["source"]))
        )
        return [
            {"kind": row["kind"], "name": row["name"]} for row, _ in zip(dependents, range(_SHOWN_MAX), strict=False)
        ]

    return await asyncio.to_thread(found)


def refuse_if_used(request: web.Request, what: str, dependents: list[Dependent]) -> None:
    """PistageError `conflict` if there are dependents and the request has ?unused=1."""
    if dependents and http.is_set(request, "unused"):
        named = ", ".join(f"{one['kind']} {one['name']}" for one in dependents[:_NAMED_MAX])
        more = f" and {len(dependents) - _NAMED_MAX} more" if len(dependents) > _NAMED_MAX else ""
        raise PistageError(
            Code.CONFLICT,
            f"{what} is used by {named}{more}",
            hint="change or remove these first, or remove it all the same with --force",
            details={"used_by": dependents},
        )


def answer_removal(dependents: list[Dependent]) -> web.Response:
    """The answer to a removal: 204, or {"used_by"} if there are dependents."""
    return http.answer(Removed(used_by=dependents)) if dependents else web.Response(status=204)
