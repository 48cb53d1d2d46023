"""Builds the OpenAPI 3.1 document from the route declarations."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from pistage import __version__
from pistage.api_types.common import Problem
from pistage.master.api.declaration import JSON, PageOf, Route
from pistage.master.api.openapi.schemas import Components, Schema
from pistage.master.web.csrf import COOKIE
from pistage.master.web.permissions import OPEN

_PROBLEM: Final = "application/problem+json"


def openapi(routes: Sequence[Route]) -> dict[str, Any]:
    """Return the OpenAPI document that describes `routes`."""
    components = Components()
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        paths.setdefault(route.template, {})[route.method.lower()] = _operation(route, components)
    for path, item in paths.items():
        query = _query([route for route in routes if route.template == path])
        if query:
            item["parameters"] = query
    token = {"type": "http", "scheme": "bearer", "description": "An API token or the cluster token."}
    session = {"type": "apiKey", "in": "cookie", "name": COOKIE, "description": "The browser session cookie."}
    return {
        "openapi": "3.1.0",
        "info": {"title": "Pistage", "version": __version__},
        "paths": paths,
        "components": {
            "schemas": components.with_unique_titles(),
            "securitySchemes": {"token": token, "session": session},
        },
        "security": [{"token": []}, {"session": []}],
    }


def _query(routes: Sequence[Route]) -> list[dict[str, Any]]:
    """Return the OpenAPI description of the query parameters that one URL path accepts.

    `routes` are the routes of that path. Each parameter's description lists the HTTP methods that accept the parameter.

    Parameters are declared per path instead of per method, so that the methods are described exactly as in earlier
    releases.
    """
    methods: dict[str, list[str]] = {}
    for route in routes:
        for name in route.parameters:
            methods.setdefault(name, []).append(route.method)
    return [
        {"name": name, "in": "query", "description": f"for {', '.join(accepting)}", "schema": {"type": "string"}}
        for name, accepting in methods.items()
    ]


def _operation(route: Route, components: Components) -> dict[str, Any]:
    """Describe one route: its path parameters, its request body and its responses."""
    in_path = [
        {"name": name, "in": "path", "required": True, "schema": {"type": "string"}}
        for name in re.findall(r"{(\w+)}", route.template)
    ]
    problem = {"description": "an error", "content": {_PROBLEM: {"schema": components.schema_of(Problem)}}}
    operation: dict[str, Any] = {"summary": route.summary, "parameters": in_path}
    if route.permission in OPEN:
        operation["security"] = []  # the route needs no credentials
    if route.body is not None:
        operation["requestBody"] = {"required": route.needs_body, "content": _content(route.body, components)}
    responses: dict[str, Any] = {}
    for status, kind in route.answers.items():
        responses[str(status)] = {"description": _STATUSES[status]}
        if kind is not None:
            responses[str(status)]["content"] = _content(kind, components)
    return operation | {"responses": responses | {"default": problem}}


_STATUSES: Final = {
    101: "switching to a WebSocket",
    200: "success",
    201: "created",
    202: "accepted",
    204: "success, without a body",
    206: "the requested range",
    302: "redirect to the URL in Location",
    304: "unchanged: see If-None-Match",
}


def _content(kind: Any, components: Components) -> dict[str, Any]:
    """Describe a body. `kind` is its type if it is JSON, or else a mapping from media types to types."""
    kinds = kind if isinstance(kind, Mapping) else {JSON: kind}
    return {media: {"schema": _schema(one, components)} for media, one in kinds.items()}


def _schema(kind: Any, components: Components) -> Schema:
    """Return the schema of a type. `PageOf(Queue)` stands for one page of a list of `Queue` items."""
    if not isinstance(kind, PageOf):
        return components.schema_of(kind)
    items = {"type": "array", "items": components.schema_of(kind.item)}
    properties = {"items": items, "next": components.schema_of(kind.cursor | None)}
    if kind.has_index:
        properties["applied_index"] = {"type": "integer"}
    return {"type": "object", "properties": properties, "required": list(properties)}
