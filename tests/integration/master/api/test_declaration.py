"""Tests that the route definitions of the master's HTTP API are consistent.

Routes are declared in classes, which receive their dependencies from the master's context object.
"""

import re
from collections import Counter
from pathlib import Path
from types import UnionType
from typing import get_type_hints

from pistage.master.api.routes import ROUTE_CLASSES, declared_routes
from pistage.master.sso.provider import IdentityProvider
from pistage.master.web.permissions import Permission
from tests.support.cases import assert_none
from tests.support.master.fakes import a_master


def test_no_route_shadows_another() -> None:
    counts = Counter((route.method, re.sub(r"{\w+}", "{}", route.template)) for route in declared_routes())
    assert [route for route, count in counts.items() if count > 1] == []


def test_parameters_mentioned_in_summaries_are_declared() -> None:
    assert_none(
        f"{route.method} {route.path}: {name}"
        for route in declared_routes()
        for name in re.findall(r"[?&](\w+)=", route.summary)
        if name not in route.parameters
    )


def test_read_only_callers_can_change_only_their_own_credentials() -> None:
    readers = {Permission.PUBLIC, Permission.TICKET, Permission.USER, Permission.VISITOR, Permission.VIEWER}
    changed = {route.path for route in declared_routes() if route.is_change and route.permission in readers}
    assert changed == {
        *(f"/api/v1/session{rest}" for rest in ("", "/links", "/password", "/token")),
        *(f"/api/v1/session/accounts{rest}" for rest in ("", "/login")),
        "/api/v1/device-logins/{code}/confirm",
        *(f"/api/v1/tokens{rest}" for rest in ("", "/{id}")),
    }


async def test_context_attributes_have_the_types_that_route_classes_expect(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        context = api.master.context  # type: ignore[attr-defined]
        for route_class in (one for classes in ROUTE_CLASSES.values() for one in classes):
            for name in (name for name in route_class.__struct_fields__ if not name.startswith("_")):
                kind, part = (
                    get_type_hints(route_class, localns={"IdentityProvider": IdentityProvider})[name],
                    getattr(context, name),
                )
                assert isinstance(part, kind) if isinstance(kind, type | UnionType) else callable(part), (
                    route_class,
                    name,
                )
