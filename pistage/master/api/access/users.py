"""API routes for users and service accounts.

They add, list, rename and remove users, grant cluster administrator rights, link external accounts, and create
invitation links.
"""

from __future__ import annotations

import json
import secrets
from sqlite3 import Row
from typing import TYPE_CHECKING, Final, NamedTuple

from aiohttp import web

from pistage.api_types.access import LinkedAccount, User, UserDependents
from pistage.api_types.cluster import LoginLink
from pistage.api_types.requests.access import LinkBody, RenameBody, UserBody
from pistage.api_types.requests.common import Body
from pistage.config.services import SingleSignOn
from pistage.core import limits
from pistage.core.access import Role, UserKind, check_user_name
from pistage.core.commands import (
    AddUser,
    LinkAccount,
    MakeLoginLink,
    RemoveUser,
    RenameUser,
    SetOperator,
    UnlinkAccount,
)
from pistage.core.machine.access.accounts import no_user
from pistage.core.machine.access.linked_accounts import provider_of
from pistage.core.repositories.addresses import checked_url
from pistage.errors import Code, PistageError
from pistage.master.access.authorization import ClientGate
from pistage.master.access.directory import Directory
from pistage.master.access.passwords import Passwords
from pistage.master.api.access.offboarding import DependentTransfer, dependents_response
from pistage.master.api.access.stored_sso import StoredSso, provider_in_use
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.idempotency import digest_of_request
from pistage.master.api.pagination import limit_in, page
from pistage.master.logins.sessions import Logins
from pistage.master.secrets.credentials import Credentials
from pistage.master.sso.roles import subject_of
from pistage.master.state.queries.access import account_queries
from pistage.master.state.timestamps import rfc3339
from pistage.master.web import bodies, csrf, http
from pistage.master.web.permissions import Permission

if TYPE_CHECKING:
    from pistage.master.sso.provider import IdentityProvider

_SECRET_BYTES: Final = 32
_EXPECTED_USER: Final = '{"kind": "local" or "service", "is_operator": false, "password": text}, or nothing'
_EXPECTED_LINK: Final = '{"forge": URL, "account_id": text, "login": text}, or {"subject": text}'


class UserHandlers(ClientHandlers, kw_only=False):
    """The routes under /api/v1/users, with which cluster administrators manage users."""

    gate: ClientGate
    logins: Logins
    passwords: Passwords
    identity_provider: IdentityProvider | None
    # The following fields have defaults, because programs written against earlier releases do not pass them.
    credentials: Credentials | None = None
    directory: Directory | None = None
    stored_sso: StoredSso | None = None

    @Route("GET", "/api/v1/users", Permission.OPERATOR, By.READ, query="limit cursor", answers={200: PageOf(User)})
    @summary("List users with their roles; ?limit= &cursor=.")
    async def list(self, request: web.Request) -> web.Response:
        limit = limit_in(request)
        async with self.replica.reader.snapshot() as snapshot:
            # One extra row shows whether there is another page.
            rows = await account_queries.users(snapshot, request.query.get("cursor", ""), limit + 1)
            cursor = rows[limit - 1]["name"] if len(rows) > limit else None
            return await page(snapshot, [_user_view(row) for row in rows[:limit]], cursor)

    @Route(
        "PUT",
        "/api/v1/users/{name}",
        Permission.OPERATOR,
        By.LEADER,
        not_in_query="kind is_operator password subject",
        body=UserBody,
        needs_body=False,
        answers={201: User},
    )
    @summary("""Add a user: {"kind", "is_operator", "password", "subject"}. A name that is taken gets 409, unless the
    request that took it is repeated with its Idempotency-Key.""")
    async def add(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        owner = self.callers.owner_of(request)
        check_user_name(name)
        sent = await bodies.read(request, UserBody, expected=_EXPECTED_USER)
        if sent.password is not None and sent.kind == "service":
            raise PistageError(Code.INVALID, "a service account has no password", hint="create a token for it")
        command = AddUser(
            name=name,
            user_kind=UserKind(sent.kind),
            subject=await self._subject_in(sent),
            is_operator=sent.is_operator,
            owner=owner,
            password=await self._hash_of(request, sent.password),
            request_key=digest_of_request(request, owner, sent.kind, sent.is_operator, sent.password is None),
        )
        await self.replica.propose(command)
        return http.answer(_user_view(await self._load(name)), status=201)

    @Route("GET", "/api/v1/users/{name}/dependents", Permission.OPERATOR, By.READ, answers={200: UserDependents})
    @summary("""List what stops if a user is removed: everything that runs as the user, or whose credential they
    have seen.""")
    async def dependents(self, request: web.Request) -> web.Response:
        assert self.directory is not None
        await self.directory.until_current()
        if (account := self.directory.accounts.get(request.match_info["name"])) is None:
            raise no_user(request.match_info["name"])
        return await dependents_response(self.replica, account, None)

    @Route(
        "DELETE",
        "/api/v1/users/{name}",
        Permission.OPERATOR,
        By.LEADER,
        query="transfer_to",
        answers={204: None, 201: UserDependents},
    )
    @summary("""Remove a user with their roles, tokens and sessions. Resources that depend on the user stop, or are
    transferred to the user ?transfer_to=. The response is then 201, and has the only copy of the new secrets.""")
    async def remove(self, request: web.Request) -> web.Response:
        self._refuse_lockout(request)
        command = RemoveUser(name=request.match_info["name"])
        if "transfer_to" in request.query:
            assert self.credentials is not None
            return await DependentTransfer(self.replica, self.credentials, request).answer(command)
        await self.replica.propose(command)
        return web.Response(status=204)

    @Route("PUT", "/api/v1/users/{name}/operator", Permission.OPERATOR, By.LEADER, answers={200: User})
    @summary("Make a user a cluster administrator.")
    async def make_operator(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        # Rejects a body such as {"is_operator": false}.
        await bodies.read(request, Body, expected="no body; use DELETE to remove the flag")
        await self.replica.propose(SetOperator(name=name, is_operator=True))
        return http.answer(_user_view(await self._load(name)))

    @Route("DELETE", "/api/v1/users/{name}/operator", Permission.OPERATOR, By.LEADER, answers={200: User})
    @summary("Remove a user's `operator` flag. 409 if it comes only from an SSO group.")
    async def unmake_operator(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        self._refuse_lockout(request)
        row = await self._load(name)
        if row["is_operator_by_group"] and not row["is_operator"]:
            raise PistageError(
                Code.CONFLICT,
                f"{name} is a cluster administrator through an SSO group",
                hint="remove them from the group at the provider, or the group from `sso` of the masters",
            )
        await self.replica.propose(SetOperator(name=name, is_operator=False))
        return http.answer(_user_view(await self._load(name)))

    @Route("POST", "/api/v1/users/{name}/rename", Permission.OPERATOR, By.LEADER, body=RenameBody, answers={200: User})
    @summary("""Rename a user to {"name"}. They keep their roles, credentials, triggers and approvals. 409 if the name
    is taken, or if another user was renamed from it.""")
    async def rename(self, request: web.Request) -> web.Response:
        sent = await bodies.read(request, RenameBody, expected='{"name": text}')
        await self.replica.propose(RenameUser(name=request.match_info["name"], new_name=sent.name))
        return http.answer(_user_view(await self._load(sent.name)))

    # This route takes no proof that the account belongs to the user, so only cluster administrators may use it. A link
    # applies to all projects, and Pistage relies on it to decide whether the user started a run.
    @Route("POST", "/api/v1/users/{name}/link", Permission.OPERATOR, By.LEADER, body=LinkBody, answers={200: User})
    @summary("""Link an external account to a user. For a Git provider, give its URL as {"forge"}, and the
    {"account_id"}, the {"login"} or both. For single sign-on, give the user's {"subject"}.""")
    async def link(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        sent = await bodies.read(request, LinkBody, expected=_EXPECTED_LINK)
        provider, account_id = await self._account_in(sent)
        if not (account_id or sent.login):
            raise PistageError(
                Code.INVALID, "an account at a Git provider needs an id or a login", hint="give both if you can"
            )
        await self.replica.propose(
            LinkAccount(user=name, provider=provider, account_id=account_id, login=sent.login, is_sso=not sent.forge)
        )
        return http.answer(_user_view(await self._load(name)))

    @Route("POST", "/api/v1/users/{name}/unlink", Permission.OPERATOR, By.LEADER, body=LinkBody, answers={200: User})
    @summary("""Unlink a user's accounts at the Git provider {"forge"}: all, or those with the {"account_id"} or
    {"login"}. Unlinking the {"subject"} removes the user's single sign-on, sessions and roles from SSO groups.""")
    async def unlink(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        sent = await bodies.read(request, LinkBody, expected=_EXPECTED_LINK)
        provider, account_id = await self._account_in(sent)
        row = await self._load(name)
        if row["subject"] is not None:  # without single sign-on, the user could lose their login or their SSO groups
            self._refuse_lockout(request)
        await self.replica.propose(UnlinkAccount(user=name, provider=provider, account_id=account_id, login=sent.login))
        return http.answer(_user_view(await self._load(name)))

    @Route(
        "POST",
        "/api/v1/users/{name}/invitation",
        Permission.OPERATOR,
        By.LEADER,
        answers={201: LoginLink, 200: LoginLink},
    )
    @summary("""Create an invitation link with which a local user logs in once, within 7 days, and sets a password.
    It replaces an earlier link, and expires when its creator is no longer a cluster administrator.""")
    async def invite(self, request: web.Request) -> web.Response:
        row = await self._load(request.match_info["name"])
        if row["kind"] == UserKind.SERVICE:
            hint = f"create a token instead: pistage token create --user {row['name']}"
            raise PistageError(Code.CONFLICT, f"{row['name']} is a service account, and cannot log in", hint=hint)
        if row["kind"] == UserKind.SSO:
            raise PistageError(Code.CONFLICT, f"{row['name']} logs in by single sign-on, and needs no invitation")
        if not self.callers.has_token:  # the cluster has no authentication, so a plain link is enough
            return http.answer({**csrf.link_to(request, "/"), "expires_at": None})
        code = secrets.token_urlsafe(_SECRET_BYTES)
        command = MakeLoginLink(
            digest=self.logins.digest_of(code),
            owner=row["name"],
            age_ms=limits.USER_INVITATION_MS,
            inviter=self.callers.owner_of(request),
        )
        made = (await self.replica.propose(command)).value
        link = {**csrf.link_to(request, f"/login#{code}"), "expires_at": rfc3339(int(str(made["ends_at"])))}
        return http.answer(link, status=201, headers={"Cache-Control": "no-store"})

    async def _hash_of(self, request: web.Request, password: str | None) -> str | None:
        return None if password is None else await self.passwords.hash(password, self.callers.address_of(request))

    async def _subject_in(self, sent: UserBody) -> str | None:
        """Validate and return the identity provider's id (the "subject") in a request to create a user.

        Return None if the new user does not use single sign-on.

        Single sign-on users are identified only by their subject. If they were matched by name, anyone who took that
        name at the provider could log in as them.
        """
        if sent.kind != "sso" and sent.subject is None:
            return None
        if sent.kind != "sso" or sent.subject is None or sent.password is not None:
            hint = "the error page of the user's failed login shows the subject"
            raise PistageError(Code.INVALID, "a user of the kind sso needs a subject, and has no password", hint=hint)
        return subject_of(await self._sso(), sent.subject)

    async def _account_in(self, sent: LinkBody) -> tuple[str, str]:
        """Return the external account that a request wants to link to a user, as the URL of a Git or single sign-on
        provider and the account's id there.
        """
        names_one_provider = bool(sent.forge) != bool(sent.subject)
        has_two_ids = bool(sent.subject and sent.account_id)
        if not names_one_provider or has_two_ids:
            raise PistageError(
                Code.INVALID, f"expected {_EXPECTED_LINK}", hint="`pistage forge ls` shows the URLs of Git providers"
            )
        if sent.forge:
            return checked_url(sent.forge), sent.account_id
        sso = await self._sso()
        return sso.issuer, sent.subject

    async def _sso(self) -> SingleSignOn:
        if (provider := await provider_in_use(self.identity_provider, self.stored_sso)) is None:
            raise PistageError(Code.CONFLICT, "single sign-on is not configured", hint="set `sso` on every master")
        return provider.settings

    async def _load(self, name: str) -> Row:
        async with self.replica.reader.single() as snapshot:
            row = await account_queries.user(snapshot, name)
        if row is None:
            raise no_user(name)
        return row

    def _refuse_lockout(self, request: web.Request) -> None:
        """Prevent cluster administrators from removing their own account or their own administrator rights.

        This ensures that at least one administrator remains. The check is skipped while the shared cluster token is
        still valid, because that token also grants administrator rights.
        """
        if self.gate.is_cluster_token_revoked and request.match_info["name"] == self.callers.owner_of(request):
            raise PistageError(
                Code.CONFLICT,
                "the cluster token is retired, so this could leave the cluster without an administrator",
                hint="ask another cluster administrator to do this",
            )


def _user_view(row: Row) -> User:
    return {
        "name": row["name"],
        "kind": row["kind"],
        "is_operator": bool(row["is_operator"] or row["is_operator_by_group"]),
        "is_operator_by_group": bool(row["is_operator_by_group"]),
        "has_password": bool(row["has_password"]),
        "roles": dict(sorted(json.loads(row["roles"]), key=_by_project_and_rank)),  # a project's highest role wins
        "groups": json.loads(row["groups"]),
        "former_names": sorted(json.loads(row["former_names"])),
        "accounts": accounts_in(row),
        "owner": row["owner"],
        "at": rfc3339(row["at"]),
    }


def _by_project_and_rank(membership: list[str]) -> tuple[str, int]:
    """Order [project, role] pairs by project, and then from the lowest role to the highest."""
    project, role = membership
    return project, Role(role).rank


class _AccountKey(NamedTuple):
    """Identifies an account at a Git provider or at the single sign-on provider."""

    provider: str
    account_id: str


class _Link(NamedTuple):
    """An item of the JSON column `links`. One account has several links if it has several logins."""

    provider: str
    account_id: str
    login: str
    is_self: bool  # the user made the link, by logging in at the provider

    @property
    def account(self) -> _AccountKey:
        return _AccountKey(self.provider, self.account_id)


def accounts_in(row: Row) -> list[LinkedAccount]:
    """Return the linked accounts in a row of `account_queries.user`. A single sign-on account comes first."""
    issuer, _, sso_id = (row["subject"] or "").partition(" ")  # the subject is "ISSUER ID"
    sso_account = _AccountKey(provider_of(issuer), sso_id)
    links = [_Link(*fields) for fields in json.loads(row["links"])]
    accounts = [sso_account] if sso_id else []
    accounts += sorted({link.account for link in links})
    links_by_account: dict[_AccountKey, list[_Link]] = {account: [] for account in accounts}
    for link in links:
        links_by_account[link.account].append(link)
    return [
        {
            "provider": account.provider,
            "account_id": account.account_id,
            "logins": sorted({link.login for link in account_links if link.login}),
            "is_sso": account == sso_account,
            "is_self": any(link.is_self for link in account_links),
        }
        for account, account_links in links_by_account.items()
    ]
