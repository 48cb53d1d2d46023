"""A master with single sign-on, and a client that follows redirects as a browser does."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from tests.support.master.fakes import Api, a_master
from tests.support.master.sso.fake_provider import FakeProvider
from tests.support.ports import free_port

GROUPS = {"shop": {"default": "viewer"}, "shop:developers": {"default": "editor", "lab": "runner", "gone": "admin"}}


@asynccontextmanager
async def a_master_for(provider: FakeProvider, directory: Path, **sso: Any) -> AsyncIterator[Api]:
    address = f"127.0.0.1:{free_port()}"
    settings = provider.settings(**{"groups": GROUPS, "operators": ["shop:owners"]} | sso)
    given = {"listen": address, "public_url": f"http://{address}", "projects": ("default", "lab"), "sso": settings}
    async with a_master(directory / "master", **given) as api:
        yield api


async def log_in(browser: Api) -> tuple[int, Any]:
    """Log in through the provider, and return the status with the session or the rejection."""
    return await browser.call("GET", "/api/v1/sso/login?next=/api/v1/session")


async def redirect_of(browser: Api, url: str) -> str:
    async with browser.session.get(url, allow_redirects=False) as answer:
        assert answer.status == 302, await answer.text()
        return answer.headers["Location"]


async def callback_of(browser: Api, page: str = "/api/v1/session") -> str:
    """Start a login, and return the path and query to which the provider redirects the browser."""
    back = await redirect_of(browser, await redirect_of(browser, f"{browser.url}/api/v1/sso/login?next={page}"))
    return back[back.index("/api/v1/sso/callback") :]


def roles_in(session: dict[str, Any]) -> dict[str, str]:
    return {project["name"]: project["role"] for project in session["projects"]}
