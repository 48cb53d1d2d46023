"""Keeps the OAuth application of a Git provider's login working: tests it, and replaces it where the provider can."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from pistage.api_types.requests.forges import ForgeLoginBody
from pistage.core.repositories.settings import Forge
from pistage.errors import Code, PistageError
from pistage.master.repositories.forges.interface import ForgeCredentials
from pistage.master.repositories.forges.login_probe import LoginProbe
from pistage.master.sso.flows import CALLBACK_PATH
from pistage.value import Mutable, field, replace

#: Registers an OAuth application for a redirect URI, and returns its client ID and secret.
CreateApplication = Callable[[str], Awaitable[tuple[str, str]]]


class LoginSetup(Mutable):
    """Checks that users can log in with a Git provider, for one request that adds or changes the provider.

    `forge` holds the provider's settings. `forge` and `credentials` still contain the stored OAuth application, if any.
    `former_public_url` is the masters' address that the provider was given before, or "" if it is unknown.
    The checks leave their results in the last three fields.
    """

    probe: LoginProbe
    forge: Forge
    credentials: ForgeCredentials
    public_url: str
    former_public_url: str
    warnings: list[str] = field(default_factory=list)
    has_wrong_address: bool = False  # the provider has reported another redirect URI
    is_address_in_doubt: bool = False  # the provider reports no redirect URIs, and the masters' address has changed

    async def check_issuer(self, *, is_new: bool) -> None:
        """Refuse a new login, or warn of an existing one, if the provider calls itself by another URL."""
        issuer = await self.probe.fetch_issuer()
        if issuer is None or issuer == self.forge.url:
            return
        message = f"users cannot log in, because the Git provider at {self.forge.url} calls itself {issuer[:200]!r}"
        hint = "use that URL for the provider, or correct it there (ROOT_URL of Gitea, external_url of GitLab)"
        if is_new:
            raise PistageError(Code.CONFLICT, message, hint=hint)
        self.warnings.append(f"{message}: {hint}")

    async def with_application(self, login: ForgeLoginBody, create: CreateApplication | None) -> ForgeLoginBody:
        """Test the login's OAuth application, and return `login`, with a new application if it needs one.

        A missing or broken application is replaced only if `create` is given and the user has named no other client ID
        and no secret. If a broken one is not replaced, this adds a warning.
        """
        stored_id = self.forge.login.client_id if self.forge.login else ""
        client_id = login.client_id or stored_id
        is_stored = client_id == stored_id
        secret = login.client_secret or (self.credentials.client_secret if is_stored else "")
        is_named_by_user = not is_stored or bool(login.client_secret)
        if not (client_id and secret):  # the application is missing
            return login if create is None or is_named_by_user else await self._create(login, create)
        fault = await self._find_fault(client_id, secret, is_stored=is_stored)
        if fault is None:
            return login
        if create is None or is_named_by_user:
            self.warnings.append(fault)
            return login
        return await self._replace_broken(login, create, client_id, fault)

    @property
    def _redirect_uri(self) -> str:
        return self.public_url + CALLBACK_PATH

    async def _create(self, login: ForgeLoginBody, create: CreateApplication) -> ForgeLoginBody:
        client_id, secret = await create(self._redirect_uri)
        return replace(login, client_id=client_id, client_secret=secret)

    async def _replace_broken(
        self, login: ForgeLoginBody, create: CreateApplication, client_id: str, fault: str
    ) -> ForgeLoginBody:
        """Return `login` with a new application in place of `client_id`. If none can be created, warn of `fault`."""
        try:
            repaired = await self._create(login, create)
        except PistageError:
            self.warnings.append(fault)
            return login
        self.has_wrong_address = False
        self.is_address_in_doubt = False
        self.warnings.append(f"the login has a new OAuth application: delete the previous one, {client_id}")
        return repaired

    async def _find_fault(self, client_id: str, secret: str, *, is_stored: bool) -> str | None:
        """Return a warning if an application does not work, and set `has_wrong_address` and `is_address_in_doubt`.

        The probe returns None for a question that the provider does not answer.
        """
        registered = await self.probe.fetch_redirect_uris(self.credentials.token, client_id)
        needed = f"until the OAuth application {client_id} has the redirect URI {self._redirect_uri}"
        self.has_wrong_address = registered is not None and self._redirect_uri not in registered
        self.is_address_in_doubt = registered is None and is_stored and self._has_address_changed()
        if self.has_wrong_address:
            return f"users cannot log in {needed}"
        if await self.probe.fetch_accepts(client_id, secret) is False:
            return "the Git provider did not confirm the client ID and secret of the login: check them"
        if self.is_address_in_doubt:
            return f"the masters have a new address, so users cannot log in {needed}"
        return None

    def _has_address_changed(self) -> bool:
        """Return whether the masters' address has changed, either now or earlier with no successful login since."""
        changed_earlier = self.forge.login is not None and self.forge.login.needs_redirect_uri
        changed_now = bool(self.former_public_url) and self.former_public_url != self.public_url
        return changed_earlier or changed_now
