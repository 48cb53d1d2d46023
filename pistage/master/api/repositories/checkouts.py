"""The API route from which an agent gets the Git URL and credentials for an attempt's checkout."""

from __future__ import annotations

import json
from sqlite3 import Row
from typing import Any

from aiohttp import web

from pistage.core import limits
from pistage.core.commands import versions
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.plans.secrets import SECRET_OF_REPOSITORY
from pistage.core.repositories.submodule_urls import is_same_repository, is_same_server
from pistage.errors import Code, PistageError
from pistage.master.api.declaration import By, Route, summary
from pistage.master.audit.recorder import AuditRecorder
from pistage.master.audit.secret_access import handout_entries, note_refused
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.agent_remotes import AgentRemotes
from pistage.master.repositories.remotes import Remotes, asking_for_agent
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import attempt_queries
from pistage.master.state.queries.repositories import checkout_queries, repository_queries
from pistage.master.web import http
from pistage.master.web.authentication import AGENT
from pistage.master.web.permissions import Permission
from pistage.value import Mutable
from pistage.wire.git import CHECKOUT_PATH, PROVIDER_OUTAGE, CheckoutAccess, CheckoutRequest, GitRemote
from pistage.wire.stored_files import pack_fields, unpack_fields


class CheckoutHandlers(Mutable, kw_only=False, dict=True):
    """The route /agent/v1/checkouts, which issues checkout credentials to agents."""

    replica: Replica
    remotes: Remotes
    audit: AuditRecorder

    def __post_init__(self) -> None:
        self._for_agents = AgentRemotes(self.remotes)

    @Route("POST", CHECKOUT_PATH, Permission.AGENT, By.READ)
    @summary("Give an agent the Git URL and credentials for an attempt's checkout, or for one of its submodules.")
    async def give(self, request: web.Request) -> web.Response:
        asked = unpack_fields(CheckoutRequest, await http.read_body(request, bytes_max=limits.MIB))
        async with self.replica.reader.snapshot() as snapshot:
            attempt = await attempt_queries.requesting_attempt(snapshot, asked, request.get(AGENT))
            _refuse_unless_planned(json.loads(attempt["spec"]).get("checkout"), asked)
            name, stranger = await checkout_queries.repository_and_contributor(snapshot, attempt["run_id"])
            own = await repository_queries.named(snapshot, attempt["project"], name)
            if own is None:
                raise PistageError(Code.NOT_FOUND, f"the repository {name} was removed")
            # `own` is the run's repository, and `wanted` is the one to clone. `wanted` is None for a submodule for
            # which the attempt gets no stored credentials.
            wanted = await _permitted_repository(snapshot, attempt, own, asked.submodule) if asked.submodule else own
        if wanted is None:
            remote = await self._anonymous_remote(own, asked.submodule)
        else:
            remote = await self._remote_with_credentials(request, attempt, wanted)
        forge_url = ""  # for a repository without a Git provider
        if own.settings.forge:
            forge = await self.remotes.load_forge(own.project, own.settings.forge)
            forge_url = forge.settings.url
        access = CheckoutAccess(remote=remote, repository_id=own.id, stranger=stranger, forge_url=forge_url)
        return web.Response(body=pack_fields(access), content_type="application/msgpack")

    async def _remote_with_credentials(self, request: web.Request, attempt: Row, wanted: StoredRepository) -> GitRemote:
        """Return the URL and credentials of a stored repository, and note the handout or refusal in the audit log."""
        try:
            async with asking_for_agent():
                remote = await self._for_agents.remote_of(
                    wanted, is_strict=attempt["is_strict"], is_untrusted=attempt["is_untrusted"]
                )
        except PistageError as refusal:
            # The detail `PROVIDER_OUTAGE` makes the agent return its task to the queue. Older masters do not support
            # that, so the detail is removed, and the task waits on its agent instead.
            if self.replica.command_version < versions.PROVIDER_WAITS_SINCE:
                refusal.details.pop(PROVIDER_OUTAGE, None)
            note_refused(request, attempt, {SECRET_OF_REPOSITORY + wanted.name: refusal.message})
            raise
        if remote.password:
            await self.audit.write(handout_entries(request, attempt, [SECRET_OF_REPOSITORY + wanted.name]))
        return remote

    async def _anonymous_remote(self, own: StoredRepository, url: str) -> GitRemote:
        """Return a submodule's remote without credentials. On the server of `own`, it gets that repository's CA."""
        is_on_same_server = is_same_server(url, own.settings.url)
        authority = (await self.remotes.anonymous_remote_of(own)).authority if is_on_same_server else ""
        return GitRemote(url=url, authority=authority)


def _refuse_unless_planned(checkout: dict[str, Any] | None, asked: CheckoutRequest) -> None:
    if checkout is None:
        raise PistageError(Code.FORBIDDEN, "the task of this attempt has no checkout")
    if asked.submodule and not checkout.get("has_submodules"):
        raise PistageError(Code.FORBIDDEN, "the checkout of this attempt has no submodules")


async def _permitted_repository(
    snapshot: Snapshot, attempt: Row, own: StoredRepository, url: str
) -> StoredRepository | None:
    """Return the stored repository at `url` if an attempt may clone it with the stored credentials.

    Return None otherwise. `own` is the repository of the attempt's run, and is always allowed. The project's other
    repositories are allowed only for trusted runs.
    """
    others = [] if attempt["is_untrusted"] else await checkout_queries.of_project(snapshot, own.project)
    for one in (own, *others):
        if is_same_repository(one.settings.url, url, ignores_case=bool(one.settings.forge)):
            return one
    for one in (own, *others):
        if any(is_same_repository(former, url, ignores_case=True) for former in one.settings.former_urls):
            return one
    return None
