"""Creates users on an in-process master by proposing Raft commands."""

import secrets
from typing import Any

import aiohttp

from pistage.core import commands as c
from pistage.core.access import Role, UserKind
from pistage.master.web.caller import digest_of_token, new_token
from tests.support.master.fakes import Api

DAY_MS = 86_400_000


class UserApi(Api):
    """A client with a user's token.

    It shares another `Api`'s session, so pass `headers` to requests that you make directly.
    """

    def __init__(self, api: Api, token_id: str, token: str) -> None:
        super().__init__(api.session, api.url)
        self.token_id, self.token = token_id, token
        self.headers = {"Authorization": f"Bearer {token}"}

    async def call(self, method: str, path: str, **given: Any) -> tuple[int, Any]:
        return await super().call(method, path, **given | {"headers": self.headers | given.get("headers", {})})

    def get(self, path: str, **headers: str) -> Any:
        """Send a GET request whose response is streamed."""
        return self.session.get(self.url + path, headers=self.headers | headers, timeout=aiohttp.ClientTimeout())


async def propose(api: Api, command: c.Command) -> Any:
    return (await api.master.context.replica.propose(command)).value


async def a_project(api: Api, name: str, *, is_public: bool = False, is_strict: bool = False) -> None:
    await propose(api, c.PutProject(name=name, is_public=is_public, is_strict=is_strict, owner="cluster"))


async def a_user(
    api: Api, name: str, *, is_operator: bool = False, kind: UserKind = UserKind.LOCAL, **roles: str
) -> UserApi:
    """Create a user with a role in each named project, and an unrestricted token."""
    await propose(api, c.AddUser(name=name, user_kind=kind, is_operator=is_operator, owner="cluster"))
    for project, role in roles.items():
        await propose(api, c.PutMember(project=project, user=name, role=Role(role), owner="cluster"))
    return await a_token(api, name)


async def a_token(
    api: Api, user: str, *, project: str | None = None, role: str | None = None, age_ms: int = 90 * DAY_MS
) -> UserApi:
    token_id, token = new_token()
    command = c.CreateToken(
        id=token_id,
        digest=digest_of_token(token),
        user=user,
        project=project,
        role=role and Role(role),
        ends_at=api.master.context.replica.now_ms() + age_ms,
        owner="cluster",
    )
    await propose(api, command)
    return UserApi(api, token_id, token)


async def a_scoped_token(api: Api, scope: str, **body: Any) -> UserApi:
    """Create a token with a scope for a service account that is named after the scope."""
    await api.call("PUT", f"/api/v1/users/{scope}", json={"kind": "service", "is_operator": True})
    status, made = await api.call("POST", "/api/v1/tokens", json={"user": scope, "scope": scope} | body)
    assert status == 201, made
    return UserApi(api, made["id"], made["token"])


async def a_cookie(api: Api, owner: str) -> dict[str, str]:
    """Return the headers of a logged-in browser on one of the master's pages."""
    logins, secret = api.master.context.logins, secrets.token_urlsafe(32)
    await propose(api, c.LogIn(digest=logins.digest_of(secret), owner=owner, idle_ms=DAY_MS, age_ms=DAY_MS))
    return {"Authorization": "", "Cookie": f"{logins.cookie}={secret}", "Origin": api.url}
