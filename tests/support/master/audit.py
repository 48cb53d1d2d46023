"""Helpers that read a master's audit log."""

import asyncio
import json
from collections.abc import Sequence
from typing import Any
from urllib.parse import urlencode

from pistage.master.api.routes import declared_routes
from pistage.master.audit.descriptions import action_of
from pistage.master.web.permissions import Permission
from tests.support.master.fakes import Api

#: Changes that are not audited: internal requests of masters and agents, and public requests that store nothing.
_OF_PARTS = {Permission.AGENT, Permission.PEER}
_WITHOUT_ROW = {"logout"}  # without a cookie
#: These need a master with single sign-on, so `test_own_accounts.py` checks their entries.
_WITH_PROVIDER = {"session.accounts", "session.accounts.login.set"}


async def rows_of(api: Api, **wanted: object) -> list[dict[str, Any]]:
    """Return all matching audit entries, oldest first."""
    rows, query = [], {"limit": 500, **wanted}
    while True:
        status, page = await Api.call(api, "GET", f"/api/v1/audit?{urlencode(query)}", headers=_headers_of(api))
        assert status == 200, page
        rows += page["items"]
        if page["next"] is None:
            return rows[::-1]
        query["cursor"] = page["next"]


def _headers_of(api: Api) -> dict[str, str]:
    return getattr(api, "headers", {})


async def until_refusals(api: Api, count: int, **wanted: object) -> list[dict[str, Any]]:
    """Wait until the matching entries record `count` rejections, and return them."""
    async with asyncio.timeout(120):
        while True:
            rows = await rows_of(api, outcome="refused", **wanted)
            if sum(row["count"] for row in rows) >= count:
                return rows
            await asyncio.sleep(0.05)


def said(row: dict[str, Any], *keys: str) -> tuple[Any, ...]:
    return tuple(row[key] for key in keys or ("user", "project", "action", "target", "outcome"))


async def assert_changes_have_rows(api: Api, *, values: Sequence[str]) -> None:
    """Assert, after all routes were called, that each mutating route has an audit entry and no entry contains
    `values`.
    """
    rows = await rows_of(api, outcome="done")
    audited = (route for route in declared_routes() if route.is_change and route.is_audited)
    changes = (route for route in audited if route.permission not in _OF_PARTS)
    missing = {action_of(route.method, route.template) for route in changes} - {row["action"] for row in rows}
    assert missing - _WITHOUT_ROW - _WITH_PROVIDER == set()
    assert [row for row in rows if not (row["user"] and row["credential"] and row["address"])] == []
    assert [value for value in values if value in json.dumps(rows)] == []
