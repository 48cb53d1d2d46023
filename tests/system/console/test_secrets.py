"""Browser test for the secrets page, which sets and removes secrets but never shows their values."""

from pathlib import Path
from urllib.parse import quote

import pytest
from playwright.async_api import Browser, Page, expect

from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import Served, a_page_of_master
from tests.support.forges.deploys import DEPLOY, PATH, RULE, VALUE, some_deploys
from tests.support.master.repositories import a_repository

pytestmark = [pytest.mark.browser]


CREATE_ONLY = {"If-None-Match": "*"}
KEY = "-----BEGIN <b>KEY</b>-----\nbm90IGEga2V5\n-----END KEY-----\n"


async def test_secret_can_be_managed_without_revealing_its_value(cluster: Served, page: Page) -> None:
    await page.goto("/secrets")
    await page.get_by_role("button", name="Add a secret").click()
    await page.get_by_label("Name").fill("DEPLOY KEY")
    value = page.get_by_label("Value")
    await value.fill(KEY)
    await expect(value).to_have_css("-webkit-text-security", "disc")
    await page.get_by_text("More restrictions").click()
    await page.get_by_label("Restrict to actions").fill("Release <b>\n")
    assert await barriers_of(page) == []
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_role("alert")).to_contain_text("'DEPLOY KEY' is not a valid secret name")
    await page.get_by_label("Name").fill("DEPLOY_KEY")
    await page.get_by_role("button", name="Save").click()
    row = page.get_by_role("row").filter(has_text="DEPLOY_KEY")
    await expect(row).to_contain_text("steps of Release <b>")

    await row.get_by_role("button", name="Edit").click()
    await expect(value).to_be_empty()
    await page.get_by_label("Restrict to agents with labels").fill("zone=prod")
    await page.get_by_label("Require approval by").fill("group:ops")
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_role("dialog", name="Saved with warnings")).to_contain_text("group:ops")
    await page.get_by_role("button", name="Continue").click()
    await expect(row).to_contain_text("on agents with zone=prod, if approved by one of group:ops")
    (secret,) = (await cluster.client.fetch_secrets())["items"]
    assert (secret["actions"], secret["agents"], secret["untrusted"]) == (["Release <b>"], ["zone=prod"], False)
    assert "bm90" not in await page.content() + await page.evaluate("JSON.stringify([sessionStorage, localStorage])")

    await row.get_by_role("button", name="Remove").click()
    await page.get_by_role("dialog").get_by_role("button", name="Remove secret").click()
    await expect(page.get_by_role("heading", name="No secrets")).to_be_visible()


async def test_each_value_of_a_secret_is_edited_and_removed_alone(browser: Browser, tmp_path: Path) -> None:
    async with some_deploys(tmp_path) as ci, a_page_of_master(browser, ci.api) as page:
        for name in ("staging", "production"):
            await ci.api.call("PUT", f"/api/v1/environments/{name}", json=RULE)
            await ci.set_secret(value=name, environments=[name])
        await page.goto("/secrets")
        await page.get_by_role("button", name="Edit key for production").click()
        await page.get_by_text("More restrictions").click()
        await page.get_by_label("Restrict to agents with labels").fill("zone=prod")
        await page.get_by_role("button", name="Save").click()
        await page.get_by_role("button", name="Remove key for staging").click()
        await page.get_by_role("dialog").get_by_role("button", name="Remove secret").click()
        await expect(rows := page.locator("main tbody tr")).to_have_count(1)
        await expect(rows).to_contain_text("deployments to production on agents with zone=prod")


async def add_secret(page: Page, value: str, repository: str) -> None:
    await page.get_by_role("button", name="Add a secret").click()
    await page.get_by_label("Name").fill("key")
    await page.get_by_label("Value").fill(value)
    await page.get_by_label("Used by the repository").fill(repository)
    await page.get_by_role("button", name="Save").click()


async def test_adding_gives_a_second_repository_its_value_and_replaces_none(browser: Browser, tmp_path: Path) -> None:
    async with some_deploys(tmp_path) as ci, a_page_of_master(browser, ci.api) as page:
        await a_repository(ci.api, "shop/web")
        await page.goto("/secrets")
        await add_secret(page, "the key of web", "shop/web")
        await expect(rows := page.locator("main tbody tr")).to_have_count(2)
        await add_secret(page, "a mistake", PATH)
        await expect(page.get_by_role("alert")).to_contain_text(f"already has a value for {PATH}")
        await page.keyboard.press("Escape")

        await page.get_by_role("button", name="Edit key for shop/web").click()
        await ci.set_secret(repositories=["shop/web"], agents=["ssd"])  # by another admin, while the form is open
        await page.get_by_label("Value").fill("a rotated key")
        await page.get_by_role("button", name="Save").click()
        await expect(page.get_by_role("dialog")).to_have_count(0)
        await expect(rows.last).to_contain_text("runs of shop/web on agents with ssd")
        await page.get_by_role("button", name="Remove key for shop/web").click()
        await page.get_by_role("dialog").get_by_role("button", name="Remove secret").click()
        await expect(rows).to_have_count(1)
        assert await ci.deploy() == VALUE


async def test_refused_deployment_leads_to_the_form_that_allows_its_secret(browser: Browser, tmp_path: Path) -> None:
    async with (
        some_deploys(tmp_path, text=DEPLOY + "deploys: staging\n") as ci,
        a_page_of_master(browser, ci.api) as page,
    ):
        await ci.set_secret(repositories=[], branches=[])
        await ci.api.call("PUT", "/api/v1/projects/default", json={"is_strict": True})
        await page.goto("/secrets")
        await expect(page.get_by_role("table")).to_contain_text("only runs without a repository")
        await page.goto(f"/runs/{(await ci.run_of(await ci.push()))['id']}")
        await expect(link := page.get_by_role("link", name=f"Allow key in {PATH}")).to_be_visible()
        await expect(page.locator("main")).not_to_contain_text("pistage secret")
        await link.click()
        await expect(page.get_by_label("Used by the repository")).to_have_value(PATH)
        await expect(page.get_by_text("no repository gets it")).to_be_visible()
        assert await barriers_of(page) == []
        await page.get_by_role("button", name="Save").click()
        await expect(page.get_by_role("table")).to_contain_text(f"runs of {PATH} on branch main")
        assert await ci.deploy() == VALUE


async def add_login(page: Page, purpose: str, user: str) -> None:
    await page.get_by_role("button", name="Add a registry login").click()
    await page.get_by_label("Registry", exact=True).fill("ghcr.io")
    await page.get_by_label("User name").fill(user)
    await page.get_by_label("Password or token").fill("a long password\n")
    await page.get_by_label(purpose).check()
    assert await barriers_of(page) == []
    await page.get_by_role("button", name="Save").click()


async def test_registry_logins_are_managed_beside_secrets(browser: Browser, tmp_path: Path) -> None:
    async with some_deploys(tmp_path) as ci, a_page_of_master(browser, ci.api) as page:
        await page.goto("/secrets")
        rows = page.get_by_role("table", name="Registry logins").locator("tbody tr")
        for count, purpose in enumerate(("Pull images", "Push images"), 1):
            await add_login(page, purpose, "ada")
            await expect(rows).to_have_count(count)
            await add_login(page, purpose, "bob")
            await expect(page.get_by_role("alert")).to_contain_text("already exists, and was not changed")
            await page.keyboard.press("Escape")

        await page.get_by_role("button", name="Edit the login for pulls").click()
        await page.get_by_label("User name").fill("reader")
        await page.get_by_label("Password or token").fill("another password")
        await page.get_by_role("button", name="Save").click()
        await page.get_by_role("button", name="Edit the login for pushes").click()
        await page.get_by_label("Used by the repository").fill(PATH)
        await page.get_by_role("button", name="Save").click()
        await expect(rows).to_contain_text(["pulls as reader", f"runs of {PATH}"])
        assert await barriers_of(page) == []
        context = ci.api.master.context
        async with context.replica.reader.single() as snapshot:
            assert (await context.secrets.read(snapshot, "default", "push:ghcr.io")).value == b"ada:a long password"

        for count in (1, 0):
            await rows.first.get_by_role("button", name="Remove").click()
            await page.get_by_role("dialog").get_by_role("button", name="Remove login").click()
            await expect(rows).to_have_count(count)


async def test_refusals_of_the_form_lead_to_fields_and_pages(browser: Browser, tmp_path: Path) -> None:
    async with some_deploys(tmp_path) as ci, a_page_of_master(browser, ci.api) as page:
        _, refusal = await ci.api.call("PUT", "/api/v1/secrets/key", json={"value": "x"}, headers=CREATE_ONLY)
        assert refusal["hint"] == "ask an admin to add a value for your repository (`--repo`), or choose another name"
        await page.goto("/secrets")
        await add_secret(page, "the key of web", "")
        await expect(alert := page.get_by_role("alert")).to_contain_text("Enter the repository that gets this value")
        await page.get_by_label("Used by the repository").fill("shop/wbe")
        await page.get_by_role("button", name="Save").click()
        await expect(alert.get_by_role("link", name="add the repository")).to_be_visible()
        await expect(page.locator("#known-repositories option")).to_have_attribute("value", PATH)
        await page.get_by_label("Used by the repository").fill(PATH)
        await page.get_by_label("Only in deployments").fill("staging")
        await page.get_by_role("button", name="Save").click()
        await expect(link := alert.get_by_role("link", name="create staging")).to_be_visible()
        assert await barriers_of(page) == []
        await link.click()
        await expect(page.get_by_label("Repositories", exact=True)).to_have_value(PATH)
        await page.get_by_role("button", name="Save rule").click()
        await expect(page.get_by_role("main")).to_contain_text("staging")

        await page.goto(f"/secrets?add=push:ghcr.io&repository={PATH}")
        await expect(page.get_by_label("Registry", exact=True)).to_have_value("ghcr.io")
        await expect(page.get_by_label("Used by the repository")).to_have_value(PATH)


async def test_deployment_of_a_suspended_branch_leads_to_its_renewal(browser: Browser, tmp_path: Path) -> None:
    text = DEPLOY + "deploys: live\n"
    async with some_deploys(tmp_path, text=text) as ci, a_page_of_master(browser, ci.api) as page:
        await ci.api.call("PUT", "/api/v1/environments/live", json=RULE | {"branches": ["live"]})
        await ci.set_secret(branches=[])
        assert await ci.deploy("live") == VALUE
        await ci.forge.delete_branch(PATH, "live")
        await ci.look()
        run = await ci.run_of(await ci.push("live"))
        await page.goto(f"/repositories/{quote(PATH, safe='')}")
        await expect(button := page.get_by_role("button", name="Renew the branch live")).to_be_visible()
        await page.goto(f"/runs/{run['id']}")
        await expect(button).to_be_visible()
        await expect(page.locator("main")).not_to_contain_text("pistage repo")
        assert await barriers_of(page) == []
        await button.click()
        await page.get_by_role("dialog").get_by_role("button", name="Renew").click()
        await expect(page.get_by_text("Renewed the branch")).to_be_visible()
        assert (await ci.shown())["suspended_branches"] == []
