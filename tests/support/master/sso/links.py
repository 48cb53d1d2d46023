"""The steps with which a user links their own account, as the console takes them."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import parse_qs, urlsplit

from tests.support.master.api.browsers import a_browser, log_in
from tests.support.master.fakes import Api
from tests.support.master.sso.logins import redirect_of

OWN_ACCOUNTS = "/api/v1/session/accounts"
PASSWORD = " a password with spaces "


@asynccontextmanager
async def a_users_browser(api: Api, name: str, **roles: str) -> AsyncIterator[Api]:
    """Add a user with a password and a role in each named project, and yield their logged-in browser."""
    assert (await api.call("PUT", f"/api/v1/users/{name}", json={"password": PASSWORD}))[0] == 201
    for project, role in roles.items():
        assert (await api.call("PUT", f"/api/v1/members/{name}?project={project}", json={"role": role}))[0] < 300
    async with a_browser(api.url) as browser:
        await log_in(browser, user=name, password=PASSWORD)
        yield browser


async def fetch_proof(browser: Api) -> str:
    """Log in at the provider for a link, and return the proof with which the browser reaches the console."""
    url = f"{browser.url}/api/v1/sso/login?link=1"
    for _ in range(3):
        url = await redirect_of(browser, url)
    assert url.startswith(f"{browser.url}/accounts#"), url
    return parse_qs(urlsplit(url).fragment)["proof"][0]


async def link_own_account(browser: Api) -> Any:
    status, shown = await browser.call("POST", OWN_ACCOUNTS, json={"proof": await fetch_proof(browser)})
    assert status == 200, shown
    return shown


async def choose_login(
    browser: Api, account_id: str, *, is_allowed: bool = True, password: str = PASSWORD
) -> tuple[int, Any]:
    body = {"account_id": account_id, "is_allowed": is_allowed, "password": password}
    return await browser.call("PUT", f"{OWN_ACCOUNTS}/login", json=body)
