"""The declaration of a route, which stands above its handler. Checks, OpenAPI and the manual come from it alone."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping
from enum import Enum, auto
from typing import Any, Final

from aiohttp import web

from pistage.api_types.definitions import JsonDefinition
from pistage.api_types.requests.runs import SubmissionBody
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
DEFINITION: Final = {JSON: SubmissionBody | JsonDefinition, **YAML}

AnyHandler = Callable[..., Awaitable[web.StreamResponse]]


class By(Enum):
    """Who answers a request. Any master can be asked."""

    THIS_MASTER = auto()  # at once
    READ = auto()  # this master, once its state has every change that was answered before: a linearizable read
    LEADER = auto()  # others pass the request on: for changes, and for what only the leader knows
    LEADER_READ = auto()  # the leader, as a linearizable read
    REDIRECT = auto()  # the leader, to which others redirect


class PageOf(Frozen, kw_only=False):
    """The type of a page of a list. `cursor` is the type of `next`; with `has_index` it has an `applied_index`."""

    item: Any
    cursor: Any = str
    has_index: bool = True


class Route(Frozen, kw_only=False):
    """A route. It decorates a method of a route class, above `@summary`, and takes the place of that method.

    The type of a body or an answer is that of its JSON, a mapping with one for each media type, or None for no body.
    Names of parameters are separated by spaces.
    """

    method: str
    path: str
    permission: Permission
    by: By
    query: str = ""  # without those that follow from `permission` and `by`
    ignored: str = ""  # parameters without effect, which the OpenAPI documents of releases list
    not_in_query: str = ""  # keys of the JSON that a change refuses as parameters
    body: Any = None
    needs_body: bool = True
    body_bytes_max: int = limits.REQUEST_BODY_BYTES_MAX  # of what is passed on to the leader
    answers: Mapping[int, Any] = field(default_factory=dict)  # by status
    changes_nothing: bool = False  # although it is no GET
    is_in_trial: bool = False  # a trial restore makes this change
    aliases: tuple[str, ...] = ()  # other spellings of the path
    before: Callable[[Any], Awaitable[None]] | None = None  # a method that the master that is asked runs first
    summary: str = ""  # set by decorating, as is the handler
    handler: AnyHandler = NotImplemented

    def __post_init__(self) -> None:
        if not isinstance(self.permission, Permission):
            raise TypeError(f"{self.method} {self.path} declares no permission")

    def __call__(self, summarized: tuple[str, AnyHandler]) -> Route:
        text, handler = summarized
        return replace(self, summary=text, handler=handler)

    @property
    def template(self) -> str:
        """The path with no more than names in its placeholders."""
        return re.sub(r"{(\w+):[^}]+}", r"{\1}", self.path)

    @property
    def is_change(self) -> bool:
        return self.method != "GET" and not self.changes_nothing

    @property
    def parameters(self) -> list[str]:
        """All query parameters."""
        names = self.query.split()
        if self.permission in IN_PROJECT:
            names.append("project")
        if self.method == "GET" and self.permission not in INTERNAL and self.by is not By.THIS_MASTER:
            names += ["stale"] if self.by is By.LEADER else ["stale", "min_index"]
        return list(dict.fromkeys(names + self.ignored.split()))


def summary(text: str) -> Callable[[AnyHandler], tuple[str, AnyHandler]]:
    """Decorator below `@Route`: what the route does, for the manual and the OpenAPI document."""
    return lambda handler: (" ".join(text.split()), handler)


def routes_in(route_class: type) -> list[Route]:
    """The routes that a class declares, in their order."""
    return [one for one in vars(route_class).values() if isinstance(one, Route)]
