"""Validates the login settings of a Git provider, and stores a provider with its encrypted credentials.

"Forge" means a Git provider, such as GitHub. The "cluster key" is the file whose keys encrypt stored credentials.

`public_url`, `needs_redirect_uri` and `create_key` are left unset until every master supports the command version
`RECONNECTS_SINCE`, because older masters do not know those fields.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from urllib.parse import urlsplit

from aiohttp import web

from pistage.api_types.requests.forges import ForgeLoginBody
from pistage.config.addresses import is_loopback
from pistage.config.services import MasterConfig
from pistage.core import codec
from pistage.core.access import Role
from pistage.core.commands import PutForge, versions
from pistage.core.machine.create_only import already_exists
from pistage.core.plans.secrets import SECRET_OF_FORGE
from pistage.core.repositories.settings import Forge, ForgeLogin
from pistage.errors import Code, PistageError
from pistage.master.api.callers import Callers
from pistage.master.api.create_only import create_key_of
from pistage.master.api.repositories.setup_locks import SetupLocks
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.forges.interface import ForgeCredentials, RateLimitedError
from pistage.master.secrets.store import SecretStore
from pistage.master.state.queries import create_only_queries
from pistage.master.state.queries.repositories import forge_queries
from pistage.value import Frozen, replace


class ForgeStore(Frozen, kw_only=False):
    """Changes Git providers on the leader. Hold `locks.forges` from reading a provider until it is stored."""

    replica: Replica
    callers: Callers
    secrets: SecretStore
    locks: SetupLocks
    settings: MasterConfig

    async def load(self, project: str, name: str) -> Forge | None:
        """Return a provider's settings, which need no cluster key, or None."""
        async with self.replica.reader.single() as snapshot:
            row = await forge_queries.named(snapshot, project, name)
        return None if row is None else codec.from_json(Forge, row["spec"])

    def with_public_url(self, forge: Forge) -> Forge:
        """Return a copy of `forge` that records that the provider has been given the masters' current `public_url`."""
        can_store_url = self.replica.command_version >= versions.RECONNECTS_SINCE
        return replace(forge, public_url=self.settings.public_url) if can_store_url else forge

    def with_redirect_problem(self, forge: Forge) -> Forge:
        """Return a provider whose login is reported as broken until a login succeeds or its settings are saved."""
        if forge.login is None or self.replica.command_version < versions.RECONNECTS_SINCE:
            return forge
        return replace(forge, login=replace(forge.login, needs_redirect_uri=True))

    def refuse_unless_ready(self, since: int = versions.PROVIDER_SETUP_SINCE) -> None:
        """Raise PistageError unless credentials can be stored. Call this before a provider creates any."""
        self.secrets.refuse_unless_ready(since=since)
        if not self.secrets.is_shared:  # some master may lack the cluster key
            raise key_not_shared_error()

    async def refuse_bad_login(self, project: str, name: str, url: str, groups: Mapping[str, Role] | None) -> None:
        """Raise PistageError `conflict` if the request turns on a login that cannot work with this provider.

        `groups` maps the provider's organizations and teams to roles. The login is off if there are no groups.
        """
        if not groups:
            return
        async with self.replica.reader.single() as snapshot:
            other = await forge_queries.with_login(snapshot)
        if self.settings.sso is not None:
            reason = "the masters have the setting sso"
        elif not (self.settings.public_url and self.callers.has_token):
            reason = "the masters need the settings public_url and token_file"
        elif plain_http_warnings(url):
            reason = "the provider has no TLS"
        elif other is not None and (other["project"], other["name"]) != (project, name):
            reason = f"users already log in with the provider {other['name']} of project {other['project']}"
        else:
            return
        message = f"users cannot log in with this Git provider: {reason}"
        raise PistageError(Code.CONFLICT, message, hint="change that first, or name no groups")

    async def put(
        self,
        request: web.Request,
        project: str,
        name: str,
        forge: Forge,
        credentials: ForgeCredentials | None = None,
        *,
        is_move: bool = False,
        keeps_logins: bool = False,
        create_key: str = "",
    ) -> bool:
        """Store a provider, and return whether it is new. Without `credentials`, the stored ones stay.

        The keyword arguments are fields of `PutForge`, which describes them.
        """
        command = PutForge(
            project=project,
            owner=self.callers.owner_of(request),
            name=name,
            forge=forge,
            is_move=is_move,
            keeps_logins=keeps_logins,
            create_key=create_key,
        )
        # `seal` encrypts a value, or is None if some master may lack the cluster key. It may also return a new
        # encryption key to store. The command must be proposed inside the block.
        async with self.secrets.sealing(project, SECRET_OF_FORGE + name) as seal:
            if credentials is not None:
                if seal is None:
                    raise key_not_shared_error()
                sealed, new_key = seal(codec.to_json(ForgeCredentials, credentials).encode())
                command = replace(command, sealed=sealed, new_key=new_key)
            return bool((await self.replica.propose(command)).value["is_new"])


async def checked_create_key(replica: Replica, request: web.Request, noun: str, *, exists: bool) -> str:
    """Return the `create_key` for a request's command, and refuse a create-only request whose resource `exists`.

    A create-only request must not replace an existing resource. Its `create_key` identifies it, so that a retry of the
    request that created the resource is not refused. Other requests have the key "".

    The state machine makes the same check, but only after the request has changed things at the Git provider.
    """
    create_key = create_key_of(request)
    if create_key and exists:
        async with replica.reader.single() as snapshot:
            if not await create_only_queries.has_created(snapshot, create_key):
                raise already_exists(noun, request.match_info["name"])
    return create_key if replica.command_version >= versions.RECONNECTS_SINCE else ""


@asynccontextmanager
async def asking(url: str, timeout_s: float) -> AsyncIterator[None]:
    """Limit the time of the block's requests to the Git provider at `url`, and raise `unavailable` after that."""
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError:
        raise PistageError(Code.UNAVAILABLE, f"{url} did not respond in time", hint="try again") from None


@asynccontextmanager
async def provider_errors_as_conflict() -> AsyncIterator[None]:
    """Report an unreachable Git provider as `conflict` instead of `unavailable`.

    Clients would mistake `unavailable` for a leader election, and keep retrying.
    """
    try:
        yield
    except PistageError as error:
        if error.code is not Code.UNAVAILABLE:
            raise
        details: dict[str, object] = {"wait_s": error.wait_s} if isinstance(error, RateLimitedError) else {}
        if "remedy" in error.details:
            details["remedy"] = error.details["remedy"]
        raise PistageError(Code.CONFLICT, error.message, hint=error.hint, details=details) from None


def with_login(
    forge: Forge, credentials: ForgeCredentials, sent: ForgeLoginBody, organization_ids: dict[str, str]
) -> tuple[Forge, ForgeCredentials]:
    """Return a provider and its credentials with the requested login. Raise `invalid` if it lacks an application."""
    known_id = forge.login.client_id if forge.login else ""
    client_id = sent.client_id or known_id
    stored_secret = credentials.client_secret if client_id == known_id else ""  # it is only valid for its application
    secret = sent.client_secret or stored_secret
    is_login_unused = not (sent.groups or client_id or secret)
    if is_login_unused:
        return forge, credentials
    if not (client_id and secret):
        message = "the login needs the client ID and secret of an OAuth application"
        raise PistageError(Code.INVALID, message, hint="create one at the Git provider, or name no groups")
    groups = {group.lower(): role for group, role in sent.groups.items()}
    login = ForgeLogin(client_id=client_id, groups=groups, organization_ids=organization_ids)
    return replace(forge, login=login), replace(credentials, client_secret=secret)


def key_not_shared_error() -> PistageError:
    """Build the error for credentials that cannot be stored, because some master may lack the key to decrypt them."""
    return PistageError(
        Code.UNAVAILABLE,
        "not every master is known to have the first key of cluster_key_file, which encrypts credentials",
        hint="copy the file to all of them, restart them, and check `pistage cluster status`",
    )


def plain_http_warnings(url: str) -> list[str]:
    """Return a warning if credentials sent to `url` would cross the network without TLS."""
    parts = urlsplit(url)
    is_unencrypted = parts.scheme == "http" and not is_loopback(parts.hostname or "")
    return [f"{url} has no TLS: anyone on the network can read the credentials"] if is_unencrypted else []
