"""Compatibility shims for the HTTP API of earlier releases, which had a route table and passed `ApiContext` to
handlers.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from types import MethodType, SimpleNamespace
from typing import Any

from aiohttp import web

from pistage.master.api import dependents, routes, run_warnings
from pistage.master.api.access.logins import LoginHandlers
from pistage.master.api.declaration import By, Route
from pistage.master.api.pagination import paginated_response
from pistage.master.planning import scheduled
from pistage.master.web.console import PAGES
from pistage.master.web.http import Handler
from pistage.master.web.permissions import OPEN, Permission
from pistage.value import Frozen, replace

LOGIN_PATH = "/api/v1/session"
PEER_PATHS = "/raft/"
HOOK_PATHS = ("/hooks/{name}", "/hooks/{name}/")
OPEN_PATHS = frozenset({"/livez", "/readyz"})
_OPEN = {route.template for route in routes.declared_routes() if route.permission in OPEN}
OPEN_ROUTES = frozenset({*_OPEN, *HOOK_PATHS, "/console/{file}", *PAGES}) - OPEN_PATHS - {LOGIN_PATH}


class Exchange(Frozen, kw_only=False):
    """Describes the data that an API route accepts and returns: its request body type and its response types."""

    answers: Mapping[int, Any]
    body: Any = None
    needs_body: bool = True


EXCHANGES = {
    f"{route.method} {route.template}": Exchange(route.answers, route.body, needs_body=route.needs_body)
    for route in routes.declared_routes()
    if route.answers
}
_RENAMED_SUBJECTS = {"Admission": "JoinToken", "Hook": "WebhookDelivery", "Output": "Log", "ShownFile": "Preview"}


def __getattr__(name: str) -> Callable[..., SimpleNamespace]:
    """Keep the route class names of earlier releases working.

    For example, `RunRoutes(context)` returns an object with the request handlers of today's `RunHandlers`.
    """
    subject = name.removesuffix("Routes")
    route_class = vars(routes).get(_RENAMED_SUBJECTS.get(subject, subject) + "Handlers")
    if route_class is None or not name.endswith("Routes"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def handlers(context: Any, *_: object) -> SimpleNamespace:
        owner = routes.wire(route_class, context)
        declared = {key: one for key, one in vars(route_class).items() if isinstance(one, Route)}
        return SimpleNamespace(**{key: MethodType(one.handler, owner) for key, one in declared.items()})

    return handlers


def route_of(method: str, path: str, handler: Handler) -> Route:
    return replace(Route(method, path, Permission.OPERATOR, By.THIS_MASTER), handler=handler)


def _with_context(function: Callable[..., Any]) -> Callable[..., Any]:
    return lambda context, *arguments, **named: function(context.replica, *arguments, **named)


missing_receivers = _with_context(run_warnings.missing_receivers)
missing_secrets = _with_context(run_warnings.missing_secrets)
unknown_pipelines = _with_context(run_warnings.unknown_pipelines)
of_action = _with_context(dependents.load_for_action)
of_receiver = _with_context(dependents.load_for_receiver)
scheduled_submission = _with_context(scheduled.load_scheduled_submission)


async def make_run(context: Any, accepted: Any) -> Any:
    return await context.delivery_runs.make_run(accepted)


async def make_run_on_leader(context: Any, accepted: Any, original: Any = None) -> Any:
    return await context.delivery_runs.make_run_on_leader(accepted, original)


async def page_by_name(
    context: Any, request: web.Request, select: str, view: Any, *, column: str = "name"
) -> web.Response:
    sql = f"{select} WHERE project = ? AND {column} > ? ORDER BY {column} LIMIT ?"
    return await paginated_response(
        context.replica, context.callers, request, lambda at, *values: at.rows(sql, values), view
    )


def once_upgraded(context: Any, handler: Handler) -> Handler:
    async def answer(request: web.Request) -> web.StreamResponse:
        await routes.wire(LoginHandlers, context).refuse_until_upgraded()
        return await handler(request)

    return answer


def names_in(summary: str) -> list[str]:
    return re.findall(r"[?&](\w+)=", summary)


@web.middleware
async def refuse_query_slips(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Pass the request on to `handler` unchanged.

    This middleware exists only for compatibility, since each route checks its own query parameters.
    """
    return await handler(request)
