"""Builds the API's route table.

Each route class gets the master components that it declares as fields. Each handler is wrapped with the checks and
leader forwarding that its declaration specifies.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from functools import cache
from types import MethodType
from typing import Any, Final, assert_never

from aiohttp import web

from pistage.master.api import declaration
from pistage.master.api.access.audit import AuditHandlers
from pistage.master.api.access.invitations import JoinTokenHandlers
from pistage.master.api.access.logins import LoginHandlers
from pistage.master.api.access.members import MemberHandlers
from pistage.master.api.access.own_accounts import OwnAccountHandlers
from pistage.master.api.access.projects import ProjectHandlers
from pistage.master.api.access.registries import RegistryHandlers
from pistage.master.api.access.secrets import AgentSecretHandlers, IssuerHandlers, SecretHandlers
from pistage.master.api.access.sso import SsoHandlers
from pistage.master.api.access.stops import StopHandlers
from pistage.master.api.access.terminal_logins import TerminalLoginHandlers
from pistage.master.api.access.tokens import TokenHandlers
from pistage.master.api.access.users import UserHandlers
from pistage.master.api.anonymous_fields import with_allow_list
from pistage.master.api.cluster.agents import AgentHandlers
from pistage.master.api.cluster.backups import BackupHandlers
from pistage.master.api.cluster.demand import DemandHandlers
from pistage.master.api.cluster.health import HealthHandlers
from pistage.master.api.cluster.peers import PeerHandlers
from pistage.master.api.cluster.queues import QueueHandlers
from pistage.master.api.cluster.routes import ClusterHandlers
from pistage.master.api.cluster.snapshot_download import SnapshotHandlers
from pistage.master.api.context import ApiContext
from pistage.master.api.create_only import with_leader_check
from pistage.master.api.declaration import By, routes_in, summary
from pistage.master.api.feed.routes import FeedHandlers
from pistage.master.api.files.artifacts import ArtifactHandlers
from pistage.master.api.files.blocks import AgentFileHandlers, PeerBlockHandlers
from pistage.master.api.files.caches import CacheHandlers
from pistage.master.api.files.previews import PreviewHandlers
from pistage.master.api.files.trees import TreeHandlers
from pistage.master.api.leader_proxy import proxy_to_leader
from pistage.master.api.logs.routes import LogHandlers
from pistage.master.api.logs.search import SearchHandlers
from pistage.master.api.masters import Masters
from pistage.master.api.query_checks import with_query_check
from pistage.master.api.read_consistency import linearizable_read
from pistage.master.api.repositories.app_manifests import AppManifestHandlers
from pistage.master.api.repositories.badges import BadgeHandlers
from pistage.master.api.repositories.checkouts import CheckoutHandlers
from pistage.master.api.repositories.deliveries import ForgeDeliveryHandlers
from pistage.master.api.repositories.environments import EnvironmentHandlers
from pistage.master.api.repositories.forges import ForgeHandlers
from pistage.master.api.repositories.patterns import PatternHandlers
from pistage.master.api.repositories.pipelines import RepositoryPipelineHandlers
from pistage.master.api.repositories.repository_settings import RepositorySettingsHandlers
from pistage.master.api.repositories.retirements import RetirementHandlers
from pistage.master.api.repositories.setup import RepositorySetupHandlers
from pistage.master.api.repositories.states import RepositoryStateHandlers
from pistage.master.api.runs.actions import ActionHandlers
from pistage.master.api.runs.approvals import ApprovalHandlers
from pistage.master.api.runs.events import EventHandlers
from pistage.master.api.runs.holds import HoldHandlers
from pistage.master.api.runs.problems import ProblemHandlers
from pistage.master.api.runs.retention import RetentionHandlers
from pistage.master.api.runs.routes import RunHandlers
from pistage.master.api.runs.shells import ShellHandlers
from pistage.master.api.runs.sources import SourceHandlers
from pistage.master.api.runs.statistics import StatisticsHandlers
from pistage.master.api.runs.summaries import SummaryHandlers
from pistage.master.api.runs.why import WhyHandlers
from pistage.master.api.socket_relay import socket_at_leader
from pistage.master.api.triggers.afters import AfterHandlers
from pistage.master.api.triggers.backfills import BackfillHandlers
from pistage.master.api.triggers.notices import NoticeHandlers
from pistage.master.api.triggers.schedules import ScheduleHandlers
from pistage.master.api.triggers.webhook_receiver import WebhookDeliveryHandlers
from pistage.master.api.triggers.webhooks import WebhookHandlers
from pistage.master.web import http
from pistage.master.web.caller import CONFIRM
from pistage.master.web.http import Handler
from pistage.master.web.permissions import Permission
from pistage.value import Frozen, replace
lazy from pistage.master.api.openapi.document import openapi


class OpenApiHandlers(Frozen):
    """The route that serves the OpenAPI document at /openapi.json."""

    @declaration.Route(
        "GET", "/openapi.json", Permission.USER, By.THIS_MASTER, answers={200: dict[str, Any], 304: None}
    )
    @summary("Get the OpenAPI document of this API.")
    async def document(self, request: web.Request) -> web.Response:
        return http.answer_cached(request, await asyncio.to_thread(_document))


#: All route classes, grouped by their heading in the manual.
ROUTE_CLASSES: Final[dict[str, tuple[type, ...]]] = {
    "Runs": (RunHandlers, WhyHandlers, ProblemHandlers, HoldHandlers, SourceHandlers, SummaryHandlers),
    "Uploads of working trees": (TreeHandlers,),
    "Shells": (ShellHandlers,),
    "Statistics": (StatisticsHandlers,),
    "Approvals": (ApprovalHandlers,),
    "Environments": (EnvironmentHandlers, RetirementHandlers),
    "Artifacts and caches": (ArtifactHandlers, PreviewHandlers, CacheHandlers, AgentFileHandlers, PeerBlockHandlers),
    "Logs and events": (LogHandlers, SearchHandlers, EventHandlers, FeedHandlers),
    "Pipeline files and actions": (ActionHandlers,),
    "Triggers": (ScheduleHandlers, BackfillHandlers, WebhookHandlers, WebhookDeliveryHandlers, AfterHandlers),
    "Repositories": (
        ForgeHandlers,
        AppManifestHandlers,
        PatternHandlers,
        RepositorySetupHandlers,
        RepositorySettingsHandlers,
        RepositoryStateHandlers,
        RepositoryPipelineHandlers,
        ForgeDeliveryHandlers,
        BadgeHandlers,
    ),
    "Notifications": (NoticeHandlers,),
    "Projects": (ProjectHandlers,),
    "Secrets and identity": (SecretHandlers, AgentSecretHandlers, RegistryHandlers, CheckoutHandlers, IssuerHandlers),
    "Users, members and tokens": (UserHandlers, MemberHandlers, StopHandlers, TokenHandlers),
    "Audit": (AuditHandlers,),
    "Queues and retention": (QueueHandlers, RetentionHandlers),
    "Agents and masters": (
        AgentHandlers,
        DemandHandlers,
        JoinTokenHandlers,
        ClusterHandlers,
        SnapshotHandlers,
        BackupHandlers,
        PeerHandlers,
    ),
    "Browsers": (LoginHandlers, OwnAccountHandlers, TerminalLoginHandlers),
    "Single sign-on": (SsoHandlers,),
    "Health": (HealthHandlers, OpenApiHandlers),
}


def declared_routes() -> list[declaration.Route]:
    """Return the declarations of all API routes, for use without a running master.

    The handlers in these declarations are unbound methods.
    """
    routes: list[declaration.Route] = []
    for classes in ROUTE_CLASSES.values():
        for one in classes:
            routes += routes_in(one)
    return routes


def routes_of(context: ApiContext) -> list[declaration.Route]:
    """Return all routes, with handlers that are bound to the master in `context`."""
    routes = []
    for route_class in (one for classes in ROUTE_CLASSES.values() for one in classes):
        owner = wire(route_class, context)
        routes += [replace(one, handler=_handler_of(one, owner, context)) for one in routes_in(route_class)]
    return routes


def wire(route_class: Any, context: ApiContext) -> Any:
    """Create an instance of a route class, setting each public field to the attribute of `context` with that name."""
    return route_class(**{name: getattr(context, name) for name in route_class.__struct_fields__ if name[0] != "_"})


def served(routes: Sequence[declaration.Route]) -> list[tuple[str, str, Handler]]:
    """Return the method, path and handler of each route, with an additional entry for each alias of its path."""
    return [(one.method, _for_any_name(path), one.handler) for one in routes for path in (one.path, *one.aliases)]


def _handler_of(route: declaration.Route, owner: object, context: ApiContext) -> Handler:
    """Bind the route's method to `owner`, an instance of its route class, and wrap it as the declaration specifies.

    The wrappers are added from the inside out, so a request passes through the last one first.
    """
    handler: Handler = MethodType(route.handler, owner)
    if route.permission is Permission.VISITOR:
        handler = with_allow_list(route.template, handler, context.callers)
    answer = _answered_by(route, _confirmed(handler), context.masters)
    if route.method == "PUT" and route.by is By.LEADER:
        # A PUT with `If-None-Match` may only create a resource. An older leader would ignore that header and replace
        # the resource, so this wrapper refuses such a request instead of forwarding it.
        answer = with_leader_check(context.replica, answer)
    before = route.before  # the route's own check, which runs on this master before any forwarding
    if before is None:
        return with_query_check(route, answer)

    async def check_and_answer(request: web.Request) -> web.StreamResponse:
        await before(owner)
        return await answer(request)

    return with_query_check(route, check_and_answer)


def _confirmed(handler: Handler) -> Handler:
    """Wrap a request handler so that the caller's access is checked again just before the handler runs.

    The first check happens when the request arrives, and may use outdated state. The request may then wait for a
    leader, and this master may learn in that time that the access was revoked.
    """

    async def answer(request: web.Request) -> web.StreamResponse:
        if (confirm := request.get(CONFIRM)) is not None:
            await confirm()
        return await handler(request)

    return answer


def _answered_by(route: declaration.Route, handler: Handler, masters: Masters) -> Handler:
    match route.by:
        case By.THIS_MASTER:
            return handler
        case By.READ:
            return linearizable_read(masters, handler)
        case By.LEADER:
            return proxy_to_leader(masters, handler, bytes_max=route.body_bytes_max)
        case By.LEADER_READ:
            return proxy_to_leader(masters, linearizable_read(masters, handler), bytes_max=route.body_bytes_max)
        case By.REDIRECT:
            return socket_at_leader(masters, handler)
        case other:
            assert_never(other)


def _for_any_name(path: str) -> str:
    """Rewrite a route's path pattern so that placeholders such as `{name}` also match values with braces and newlines.

    By default, aiohttp does not match those.
    """
    matching_newlines = re.sub(r":(\.[+*])}", r":(?s:\1)}", path)  # `{path:.+}` becomes `{path:(?s:.+)}`
    return re.sub(r"{(\w+)}", r"{\1:[^/]+}", matching_newlines)  # `{name}` becomes `{name:[^/]+}`


@cache
def _document() -> dict[str, Any]:
    return openapi(declared_routes())
