"""API routes that list "stops", and that let an admin take over a stopped resource.

A stop is a notice that something has stopped working, or soon will. There are three causes:

- A repository, trigger or notification channel acts with its owner's permissions, and stops if the owner loses their
  role. An admin can resume a repository or trigger by becoming its owner.
- A token or a certificate expires.
- An action or a trigger is older than the upgrade, and new rules would refuse it or change what it does.
"""

from __future__ import annotations

import asyncio
import builtins

from aiohttp import web

from pistage.api_types.requests.access import TakeoverBody
from pistage.api_types.stops import OwnedStop, Takeover
from pistage.core.access import Role
from pistage.core.commands import TakeOver
from pistage.core.machine.access.owners import DependentKind
from pistage.errors import Code, PistageError
from pistage.master.api.access.offboarding import renew_webhook
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.expiries import OF_ONE_MASTER, ExpiryFinder
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.leader_proxy import FORWARDED, fetch_from_master
from pistage.master.api.masters import Masters
from pistage.master.api.pagination import limit_in, page
from pistage.master.api.views.stops import expiry_view, load_stop, outdated_view, stop_view
from pistage.master.planning.outdated import OutdatedFinder
from pistage.master.secrets.credentials import Credentials
from pistage.master.state.queries import webhook_queries
from pistage.master.state.queries.access.stop_queries import StopFinder
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission


class StopHandlers(ClientHandlers, kw_only=False):
    """The routes /api/v1/stops and /api/v1/takeovers."""

    credentials: Credentials
    expiries: ExpiryFinder | None
    masters: Masters
    outdated: OutdatedFinder | None

    @Route("GET", "/api/v1/stops", Permission.VIEWER, By.READ, query="limit cursor", answers={200: PageOf(OwnedStop)})
    @summary("""List the repositories, triggers and notification channels that have stopped because their owner lost
    their role, or that stop when that role lapses. Admins also see the tokens of service accounts. Tokens and
    certificates that expire soon come first, with the `cause` "expiry". Stored actions and triggers that the upgrade
    affects come last, with the `cause` "upgrade"; ?limit= &cursor=.""")
    async def list(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        caller = self.callers.caller_of(request)
        limit = limit_in(request)
        is_admin = caller.role_in(project) is Role.ADMIN
        shown = await self._fetch_from_others(request) if is_admin else []
        if self.outdated is not None:
            shown += map(outdated_view, await self.outdated.load(project))
        now = self.replica.now_ms()
        async with self.replica.reader.snapshot() as snapshot:
            finder = StopFinder(snapshot, project)
            found = await finder.of_triggers()
            if is_admin:
                found += await finder.of_service_tokens(now, is_for_operator=caller.is_operator)
            shown += map(stop_view, found)
            if self.expiries is not None:
                shown += [expiry_view(one, now) for one in await self.expiries.load(snapshot, project, caller)]
            cursor = request.query.get("cursor", "")
            remaining = sorted((one for one in shown if _cursor_of(one) > cursor), key=_cursor_of)
            items = remaining[:limit]
            next_cursor = _cursor_of(remaining[limit - 1]) if len(remaining) > limit else None
            return await page(snapshot, items, next_cursor)

    @Route("POST", "/api/v1/takeovers/{name}", Permission.ADMIN, By.LEADER, body=TakeoverBody, answers={200: Takeover})
    @summary("""Become the owner of a resource whose {"kind"} is repository, schedule, after or webhook, and resume it
    if it has stopped. A webhook gets a new secret, which only this response contains.""")
    async def take_over(self, request: web.Request) -> web.Response:
        sent = await bodies.read(request, TakeoverBody, expected='{"kind": "repository"}')
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        owner = self.callers.owner_of(request)
        # The other users who have seen the request's API token, such as its creator. They count as owners too.
        known_by = self.callers.known_by_of(request, self.replica.command_version)
        taken: Takeover = {"kind": sent.kind, "name": name, "owner": owner}
        if sent.kind == "webhook":
            taken["secret"] = await self._take_webhook(project, name, owner, known_by)
        else:
            await self.replica.propose(
                TakeOver(project=project, owner=owner, owned_kind=sent.kind, name=name, known_by=known_by)
            )
        async with self.replica.reader.snapshot() as snapshot:
            taken["stop"] = await load_stop(snapshot, DependentKind(sent.kind), project, name)
        return http.answer(taken, headers={"Cache-Control": "no-store"})

    async def _fetch_from_others(self, request: web.Request) -> builtins.list[OwnedStop]:
        """Ask the other masters which of their own files, such as TLS certificates, expire soon.

        A master that does not respond is left out.
        """
        if FORWARDED in request.headers:  # the request comes from another master, so do not pass it on again
            return []
        # If this master was given no TLS certificate and no Vault token, assume that the others have none either.
        if self.expiries is None or not self.expiries.has_supplied_files:
            return []
        others = set(self.replica.membership.members) - {self.replica.node_id}
        urls = filter(None, map(self.masters.url_of, others))
        pages = await asyncio.gather(*(fetch_from_master(self.masters, request, url) for url in urls))
        answers = [one for one in pages if isinstance(one, dict)]
        items = [item for answer in answers for item in answer.get("items", ())]
        return [item for item in items if item["kind"] in OF_ONE_MASTER]

    async def _take_webhook(self, project: str, name: str, owner: str, known_by: tuple[str, ...]) -> str:
        async with self.replica.reader.single() as snapshot:
            row = await webhook_queries.webhook(snapshot, project, name)
        if row is None:
            raise PistageError(Code.NOT_FOUND, f"no webhook {name[:100]!r}", hint="`pistage webhook ls` lists them")
        return await renew_webhook(self.credentials, row, owner, known_by)


def _cursor_of(stop: OwnedStop) -> str:
    """Return a stop's sort key, which is also the cursor of the page that follows it."""
    # A Git provider can have several expiries, which only their messages tell apart.
    detail = stop["message"] if stop["cause"] == "expiry" else ""
    return f"{stop['cause']} {stop['kind']} {stop['name']} {detail}"
