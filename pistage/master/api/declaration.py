"""The `@Route` and `@summary` decorators that declare an API route.

The declaration is the single source for the route's permission and parameter checks, the OpenAPI document and the
manual.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping
from enum import Enum, auto
from typing import Any, Final

from aiohttp import web

from pistage.api_types.definitions import JsonDefinition
from pistage.api_types.requests.runs import RemoteSubmissionBody, SubmissionBody
from pistage.core import limits
from pistage.master.web.permissions import IN_PROJECT, INTERNAL, Permission
from pistage.value import Frozen, field, replace

JSON: Final = "application/json"
JSON_LINES: Final = "application/x-ndjson"
TEXT: Final = {"text/plain": str}
YAML: Final = {"application/yaml": str}
EVENTS: Final = {"text/event-stream": str}
BYTES: Final = {"application/octet-stream": bytes}
TAR: Final = {"application/x-tar": bytes}
DEFINITION: Final = {JSON: SubmissionBody | RemoteSubmissionBody | JsonDefinition, **YAML}

AnyHandler = Callable[..., Awaitable[web.StreamResponse]]


class By(Enum):
    """Specifies which master handles the requests of a route. Clients can send a request to any master."""

    THIS_MASTER = auto()  # the receiving master, immediately
    READ = auto()  # the receiving master, once it has applied all acknowledged changes (a linearizable read)
    LEADER = auto()  # the leader, to which others forward; for changes and for data that only the leader has
    LEADER_READ = auto()  # the leader, as a linearizable read
    REDIRECT = auto()  # the leader, to which other masters redirect or relay a WebSocket


class PageOf(Frozen, kw_only=False):
    """Declares that a route responds with a paginated list of `item` objects.

    `cursor` is the type of the response's `next` field, which points to the next page. If `has_index` is true, the
    response also has the field `applied_index`: the last Raft log index that the listed data reflects.
    """

    item: Any
    cursor: Any = str
    has_index: bool = True


class Route(Frozen, kw_only=False):
    """The declaration of an API route: its method, path, permission, parameters, and request and response types.

    Use it as a decorator above `@summary` on a method of a route class; the `Route` replaces the method. A request or
    response body is declared as its JSON type, as a mapping from media type to type, or as None for no body. Parameter
    names are separated by spaces.
    """

    method: str
    path: str
    permission: Permission
    by: By
    query: str = ""  # the route's query parameters, apart from those that `permission` and `by` imply
    ignored: str = ""  # parameters that have no effect but appear in released OpenAPI documents
    not_in_query: str = ""  # body keys that a modifying request rejects as query parameters
    body: Any = None
    needs_body: bool = True
    body_bytes_max: int = limits.REQUEST_BODY_BYTES_MAX  # limit for a body that is forwarded to the leader
    answers: Mapping[int, Any] = field(default_factory=dict)  # response type by status code
    changes_nothing: bool = False  # the route is read-only although its method is not GET
    is_in_trial: bool = False  # the route is allowed during a test restore, although it changes something
    aliases: tuple[str, ...] = ()  # other spellings of the path
    # A check that runs on the master that received the request, before any forwarding.
    before: Callable[[Any], Awaitable[None]] | None = None
    summary: str = ""  # the decorators set this and `handler`
    handler: AnyHandler = NotImplemented
    is_audited: bool = True  # false for a part of an upload; only the request that completes the upload is audited

    def __post_init__(self) -> None:
        if not isinstance(self.permission, Permission):
            raise TypeError(f"{self.method} {self.path} declares no permission")

    def __call__(self, summarized: tuple[str, AnyHandler]) -> Route:
        text, handler = summarized
        return replace(self, summary=text, handler=handler)

    @property
    def template(self) -> str:
        """Return the path with the regular expressions removed from its placeholders: `{id:.+}` becomes `{id}`."""
        return re.sub(r"{(\w+):[^}]+}", r"{\1}", self.path)

    @property
    def is_change(self) -> bool:
        return self.method != "GET" and not self.changes_nothing

    @property
    def parameters(self) -> list[str]:
        """Return the names of all query parameters that this route accepts.

        These are the declared ones, standard ones such as `project` and `stale` where they apply, and those that are
        accepted but ignored.
        """
        names = self.query.split()
        if self.permission in IN_PROJECT:
            names.append("project")
        if self.method == "GET" and self.permission not in INTERNAL and self.by is not By.THIS_MASTER:
            names += ["stale"] if self.by is By.LEADER else ["stale", "min_index"]
        return list(dict.fromkeys(names + self.ignored.split()))


def summary(text: str) -> Callable[[AnyHandler], tuple[str, AnyHandler]]:
    """Attach a description to a route, for the manual and the OpenAPI document. Use this decorator below `@Route`."""
    return lambda handler: (" ".join(text.split()), handler)


def routes_in(route_class: type) -> list[Route]:
    """Return the routes that a class declares, in declaration order."""
    return [one for one in vars(route_class).values() if isinstance(one, Route)]
