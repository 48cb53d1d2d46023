"""API routes with which users link their Pistage user to their account at the single sign-on provider.

The user first logs in at the provider, and the browser receives a "proof": a signed statement that names the account.
Sending the proof here creates the link. The user can then choose whether that account may also log them in to Pistage.
"""

from __future__ import annotations

from sqlite3 import Row
from typing import TYPE_CHECKING, Final

from aiohttp import web

from pistage.api_types.logins import OwnAccounts
from pistage.api_types.requests.logins import AccountLoginBody, AccountProofBody
from pistage.core.access import UserKind
from pistage.core.commands import LinkAccount, UnlinkAccount
from pistage.core.machine.access.accounts import no_user
from pistage.core.machine.access.linked_accounts import provider_of
from pistage.errors import Code, PistageError
from pistage.master.access.directory import Directory
from pistage.master.access.passwords import Passwords
from pistage.master.api.access.sso import load_account, proofs_of
from pistage.master.api.access.stored_sso import StoredSso, provider_in_use
from pistage.master.api.access.users import accounts_in
from pistage.master.api.declaration import By, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.consensus.clock import MasterClock
from pistage.master.logins import verification
from pistage.master.logins.sessions import Logins
from pistage.master.sso.account_proofs import ProvenAccount
from pistage.master.state.queries.access import account_queries
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission
from pistage.remedies import RemedyCode

if TYPE_CHECKING:
    from pistage.master.sso.provider import IdentityProvider

_PATH: Final = "/api/v1/session/accounts"
_LOGIN: Final = '{"account_id": text, "is_allowed": true or false, "password": text}'


class OwnAccountHandlers(ClientHandlers, kw_only=False):
    """The routes under /api/v1/session/accounts.

    They need a user's browser session. An API token is refused, because the link would remain after the token ends.
    """

    logins: Logins
    directory: Directory
    passwords: Passwords
    clock: MasterClock
    identity_provider: IdentityProvider | None
    stored_sso: StoredSso | None = None

    @Route("GET", _PATH, Permission.USER, By.READ, query="proof", answers={200: OwnAccounts})
    @summary("""List your linked accounts, and the provider at which you can link one. With ?proof=, also show the
    account that this proof would link.""")
    async def list(self, request: web.Request) -> web.Response:
        shown = await self._shown(self._user_of(request))
        if "proof" in request.query:
            proven = self._verified(request, request.query["proof"])
            shown["proven"] = {"provider": proven.provider, "account_id": proven.account_id, "logins": [proven.login]}
        return http.answer(shown, headers={"Cache-Control": "no-store"})

    @Route("POST", _PATH, Permission.USER, By.LEADER, body=AccountProofBody, answers={200: OwnAccounts})
    @summary("""Link your own account, with the {"proof"} from a login at the provider in this browser session. Only a
    cluster administrator can remove the link.""")
    async def link(self, request: web.Request) -> web.Response:
        name = self._user_of(request)
        sent = await bodies.read(request, AccountProofBody, expected='{"proof": text}')
        proven = self._verified(request, sent.proof)
        await self.replica.propose(
            LinkAccount(
                user=name, provider=proven.provider, account_id=proven.account_id, login=proven.login, is_self=True
            )
        )
        return http.answer(await self._shown(name))

    @Route("PUT", f"{_PATH}/login", Permission.USER, By.LEADER, body=AccountLoginBody, answers={200: OwnAccounts})
    @summary("""Choose whether the {"account_id"} that you have linked can log you in: {"is_allowed"}. Needs your
    {"password"}. Turning it off ends your sessions, and the roles from that account's groups.""")
    async def choose_login(self, request: web.Request) -> web.Response:
        name = self._user_of(request)
        sent = await bodies.read(request, AccountLoginBody, expected=_LOGIN)
        await self._check_password(request, name, sent.password)
        issuer = await self._issuer_of_own(name, sent.account_id)
        if sent.is_allowed:
            await self.replica.propose(
                LinkAccount(user=name, provider=issuer, account_id=sent.account_id, is_sso=True, is_self=True)
            )
        else:
            await self.replica.propose(
                UnlinkAccount(user=name, provider=issuer, account_id=sent.account_id, keeps_link=True)
            )
        return http.answer(await self._shown(name))

    def _user_of(self, request: web.Request) -> str:
        """Return the caller's name. Raise PistageError `forbidden` unless the caller is a person in a browser."""
        caller = self.callers.caller_of(request)
        account = self.directory.accounts.get(caller.name)
        if caller.session is None or account is None or account.kind is UserKind.SERVICE:
            message = "only a user who is logged in with a browser can link their own account"
            raise PistageError(Code.FORBIDDEN, message, remedy=RemedyCode.LINK_OWN_ACCOUNT.of())
        return caller.name

    def _verified(self, request: web.Request, proof: str) -> ProvenAccount:
        session = self.callers.caller_of(request).session
        assert session is not None
        return proofs_of(self.logins, self.clock).verify(session.digest, proof)

    async def _check_password(self, request: web.Request, name: str, password: str) -> None:
        """Require the user's password, so that a stolen session cannot add a lasting way in."""
        if (stored := await verification.load_password(self.replica, name)) is None:
            raise PistageError(Code.CONFLICT, "only a user who has a password can choose how to log in")
        if not await self.passwords.check(name, password, stored, self.callers.address_of(request)):
            raise PistageError(Code.FORBIDDEN, "the password is wrong")

    async def _issuer_of_own(self, name: str, account_id: str) -> str:
        """Return the URL of the provider at which the user `name` has linked `account_id`.

        Raise PistageError unless the user created that link themselves. A login identity is stored as a "subject", such
        as "https://sso.example.com/ 1234". The URL is taken from there, so that it keeps any trailing slash.
        """
        if (provider := await provider_in_use(self.identity_provider, self.stored_sso)) is None:
            raise PistageError(Code.CONFLICT, "no provider offers a login")
        provider_url = provider_of(provider.settings.issuer)
        own = [(one["provider"], one["account_id"]) for one in accounts_in(await self._load(name)) if one["is_self"]]
        if (provider_url, account_id) not in own:
            message = f"you have not linked this account at {provider_url}"
            raise PistageError(Code.NOT_FOUND, message, remedy=RemedyCode.LINK_OWN_ACCOUNT.of())
        async with self.replica.reader.snapshot() as snapshot:
            subject, _ = await load_account(snapshot, provider.settings, account_id)
        issuer, _, _ = subject.partition(" ")
        return issuer

    async def _shown(self, name: str) -> OwnAccounts:
        row = await self._load(name)
        provider = await provider_in_use(self.identity_provider, self.stored_sso)
        return {
            "provider": None if provider is None else provider_of(provider.settings.issuer),
            "label": None if provider is None else provider.settings.label,
            "has_password": bool(row["has_password"]),
            "accounts": accounts_in(row),
        }

    async def _load(self, name: str) -> Row:
        async with self.replica.reader.single() as snapshot:
            row = await account_queries.user(snapshot, name)
        if row is None:
            raise no_user(name)
        return row
