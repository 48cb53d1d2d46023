"""Client methods for users, service accounts, API tokens and project members."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from pistage.client.calls import API, Calls, new_idempotency_key, quoted
from pistage.client.transport import Request
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from pistage.api_types.access import NewToken, ProjectMember, User, UserDependent
    from pistage.api_types.cluster import BrowserSession, LoginLink
    from pistage.api_types.common import Page
    from pistage.api_types.stops import Takeover


class AccountCalls(Calls):
    """The `Client` methods for users, API tokens and project members."""

    async def fetch_session(self) -> BrowserSession:
        """Fetch the identity of the logged-in caller, with the caller's projects and roles.

        If the master has no user accounts, the response has neither projects nor roles.
        """
        return cast("BrowserSession", await self._get("/session"))

    # --- users ---------------------------------------------------------------------------------------------

    async def fetch_users(self, *, limit: int | None = None, cursor: str | None = None) -> Page:
        """Fetch one page of users, ordered by name."""
        return await self._page("/users", {"limit": limit, "cursor": cursor})

    async def add_user(
        self,
        name: str,
        *,
        is_service: bool = False,
        is_operator: bool = False,
        password: str | None = None,
        subject: str | None = None,
    ) -> User:
        """Add a local user, a service account, or a single sign-on user with the OIDC subject `subject`.

        Raises PistageError `conflict` if the name is taken.
        """
        body: dict[str, Any] = {"kind": "service" if is_service else "local", "is_operator": is_operator}
        if password is not None:
            body["password"] = password
        if subject is not None:
            body |= {"kind": "sso", "subject": subject}
        headers = {"Idempotency-Key": new_idempotency_key()}
        return cast("User", await self._send("PUT", f"/users/{quoted(name)}", body, headers=headers))

    async def invite_user(self, name: str) -> LoginLink:
        """Create a single-use invitation link with which a local user logs in and sets a password."""
        link: LoginLink = await self._post(f"/users/{quoted(name)}/invitation", {})
        if not link.get("is_public_url"):  # behind a proxy, the master may not know its external URL
            _, login_path, fragment = link["url"].partition("/login#")
            link["url"] = self.server + login_path + fragment
        return link

    async def set_operator(self, name: str, *, is_operator: bool) -> User:
        """Grant or revoke a user's cluster administrator rights."""
        request = Request(method="PUT" if is_operator else "DELETE", path=f"{API}/users/{quoted(name)}/operator")
        return cast("User", await self._transport.fetch_json(request))

    async def rename_user(self, name: str, new_name: str) -> User:
        """Rename a user. Raise PistageError `conflict` if the new name is taken."""
        return cast("User", await self._post(f"/users/{quoted(name)}/rename", {"name": new_name}))

    async def link_account(
        self, name: str, *, forge: str = "", account_id: str = "", login: str = "", subject: str = ""
    ) -> User:
        """Link a user to an account at the Git provider with the URL `forge`, or to the OIDC subject `subject`."""
        body = {"forge": forge, "account_id": account_id, "login": login, "subject": subject}
        return cast("User", await self._post(f"/users/{quoted(name)}/link", body))

    async def unlink_account(
        self, name: str, *, forge: str = "", account_id: str = "", login: str = "", subject: str = ""
    ) -> User:
        """Unlink the matching accounts from a user. With only `forge`, unlink all accounts at that Git provider."""
        body = {"forge": forge, "account_id": account_id, "login": login, "subject": subject}
        return cast("User", await self._post(f"/users/{quoted(name)}/unlink", body))

    async def remove_user(self, name: str) -> None:
        """Delete a user with their roles, tokens and sessions. Triggers and other objects that depend on them stop."""
        await self._delete(f"/users/{quoted(name)}")

    async def fetch_user_dependents(self, name: str) -> list[UserDependent]:
        """Fetch the triggers, tokens and other objects that would stop working if the user were deleted."""
        return list((await self._get(f"/users/{quoted(name)}/dependents"))["items"])

    async def transfer_user(self, name: str, heir: str) -> list[UserDependent]:
        """Delete the user `name`, and hand that user's schedules and other dependent objects to the user `heir`.

        Return the transferred objects with their new secrets. The secrets cannot be fetched again later.
        """
        return await self._transfer(f"/users/{quoted(name)}", heir)

    # --- tokens --------------------------------------------------------------------------------------------

    async def fetch_tokens(
        self, *, user: str | None = None, limit: int | None = None, cursor: str | None = None
    ) -> Page:
        """Fetch one page of the tokens that the caller may revoke, ordered by user."""
        return await self._page("/tokens", {"user": user, "limit": limit, "cursor": cursor})

    async def create_token(
        self,
        *,
        user: str | None = None,
        project: str | None = None,
        is_for_all_projects: bool = False,
        role: str | None = None,
        age_s: float | None = None,
        name: str = "",
        scope: str | None = None,
        agent_labels: Mapping[str, str] | None = None,
        agent_projects: Sequence[str] = (),
    ) -> NewToken:
        """Create an API token, by default for the caller and 90 days. Its secret, `token`, is returned only here.

        A token with the `scope` "metrics" or "autoscaler" can do nothing else, and does not expire by default. An
        autoscaler can only add agents with the `agent_labels` and `agent_projects`.
        """
        given: dict[str, object] = {"user": user, "project": project, "role": role, "age_s": age_s, "scope": scope}
        body = {key: value for key, value in given.items() if value is not None}
        if agent_labels:
            body["agent_labels"] = dict(agent_labels)
        if agent_projects:
            body["agent_projects"] = list(agent_projects)
        body |= {"all_projects": is_for_all_projects, "name": name}
        try:
            return cast(
                "NewToken", await self._post("/tokens", body, headers={"Idempotency-Key": new_idempotency_key()})
            )
        except PistageError as error:
            if error.code is not Code.CONFLICT or "token_id" not in error.details:
                raise
            # The first response, which had the secret, was lost. Revoke that token and create another.
            await self.revoke_token(str(error.details["token_id"]))
        return cast("NewToken", await self._post("/tokens", body, headers={"Idempotency-Key": new_idempotency_key()}))

    async def revoke_token(self, token_id: str, *, ends_joins: bool = False) -> None:
        """Revoke an API token.

        If `token_id` is `cluster`, retire the cluster token, so that API clients cannot use it anymore. With
        `ends_joins`, new agents cannot join with the cluster token either.
        """
        await self._delete(f"/tokens/{quoted(token_id)}", {"end_joins": "1"} if ends_joins else None)

    # --- members -------------------------------------------------------------------------------------------

    async def fetch_members(self, *, limit: int | None = None, cursor: str | None = None) -> Page:
        """Fetch one page of the project's members, ordered by name."""
        return await self._page("/members", {"limit": limit, "cursor": cursor})

    async def put_member(self, name: str, role: str) -> ProjectMember:
        """Give a user a role in the project, replacing any earlier role."""
        return cast("ProjectMember", await self._send("PUT", f"/members/{quoted(name)}", {"role": role}))

    async def remove_member(self, name: str) -> ProjectMember | None:
        """Remove a user's role in the project. Return the membership that an SSO group still grants, if any."""
        request = Request(method="DELETE", path=f"{API}/members/{quoted(name)}")
        return cast("ProjectMember | None", await self._transport.fetch_json(request))

    async def fetch_member_dependents(self, name: str) -> list[UserDependent]:
        """Fetch the objects that would stop working if the user's role in the project were removed."""
        return list((await self._get(f"/members/{quoted(name)}/dependents"))["items"])

    async def transfer_member(self, name: str, heir: str) -> list[UserDependent]:
        """Remove the user `name` from the project, and hand the objects that depend on that user to the user `heir`.

        Such objects include schedules. The result lists the transferred objects, as in `transfer_user`.
        """
        return await self._transfer(f"/members/{quoted(name)}", heir)

    async def fetch_stops(
        self, project: str | None = None, *, limit: int | None = None, cursor: str | None = None
    ) -> Page:
        """Fetch one page of the objects, such as triggers, that have stopped working or will stop.

        An object stops when its owner loses the necessary role, or when it expires.
        """
        given = {"project": project, "limit": limit, "cursor": cursor}
        parameters = {name: str(value) for name, value in given.items() if value is not None}
        return cast("Page", await self._get("/stops", parameters))

    async def take_over(self, kind: str, name: str) -> Takeover:
        """Make the caller the owner of an object. `kind` is `repository`, `schedule`, `after` or `webhook`.

        A webhook gets a new secret.
        """
        return cast("Takeover", await self._post(f"/takeovers/{quoted(name)}", {"kind": kind}))

    async def _transfer(self, path: str, heir: str) -> list[UserDependent]:
        request = Request(method="DELETE", path=API + path, parameters={"transfer_to": heir})
        return list((await self._transport.fetch_json(request))["items"])
