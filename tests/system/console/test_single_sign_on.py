"""Browser test for single sign-on (OIDC) against a real Gitea, from the login link to a first run."""

from pathlib import Path

import pytest
from playwright.async_api import Browser, expect

from pistage.master.sso import provider
from tests.support.console.pages import PATIENCE_MS
from tests.support.gitea.server import PASSWORD, a_gitea
from tests.support.master.fakes import a_master
from tests.support.ports import free_port

pytestmark = [pytest.mark.browser, pytest.mark.gitea]


async def test_gitea_login_grants_the_role_of_the_users_team(
    browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(provider, "_ANSWER_S", PATIENCE_MS / 1000)  # the machine may be busy
    port = free_port()
    url = f"http://ci.test:{port}"  # a different site from Gitea for cookie purposes
    async with a_gitea(tmp_path / "gitea") as gitea:
        await gitea.add_user("Ada")
        await gitea.add_organization("shop")
        await gitea.add_team("shop", "Developers", "Ada")
        client_id, secret = await gitea.add_application(f"{url}/api/v1/sso/callback")
        (tmp_path / "secret").write_text(secret)
        sso = {
            "issuer": gitea.url,
            "client_id": client_id,
            "client_secret_file": tmp_path / "secret",
            "label": "Gitea",
            "groups": {"shop": {"default": "viewer"}, "shop:developers": {"default": "editor"}},
            "operators": ["shop:owners"],
        }
        async with (
            a_master(tmp_path / "master", listen=f"127.0.0.1:{port}", public_url=url, sso=sso) as api,
            await browser.new_context() as context,
        ):
            context.set_default_timeout(PATIENCE_MS)
            page = await context.new_page()
            await page.goto(f"{url}/runs")
            await page.get_by_role("link", name="Log in with Gitea").click()
            await page.locator("input[name=user_name]").fill("Ada")
            await page.locator("input[name=password]").fill(PASSWORD)
            await page.keyboard.press("Enter")
            await page.get_by_role("button", name="Authorize Application").click()
            await expect(page).to_have_url(f"{url}/runs")
            session = await page.evaluate("fetch('/api/v1/session').then(answer => answer.json())")
            assert (session["owner"], session["is_operator"]) == ("ada", False)
            assert [(one["name"], one["role"]) for one in session["projects"]] == [("default", "editor")]

            await page.get_by_role("link", name="Start your first run").click()
            await page.get_by_role("button", name="Start Demo").click()
            await page.wait_for_url("**/runs/*")
            assert (await api.run(page.url.rpartition("/")[2]))["owner"] == "ada"
