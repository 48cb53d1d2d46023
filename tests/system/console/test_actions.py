"""Browser tests for finding, registering, editing and deleting actions (reusable pipelines) in the web console."""

import pytest
from playwright.async_api import Page, expect

from tests.support.console.pages import Served

pytestmark = [pytest.mark.browser]

BUILD = "name: Build\ndescription: makes <i>it</i>\ninputs: {tag: {default: edge}}\nrun: echo {{ .tag | q }}\n"


async def test_action_editor_shows_errors_and_registers_versions(cluster: Served, page: Page) -> None:
    await page.goto("/actions")
    await page.get_by_role("link", name="Register an action").click()
    text = page.get_by_role("textbox", name="Action source")
    await text.fill(BUILD + "runn: x\n")
    await expect(page.locator(".editor .note")).to_contain_text("'runn'")
    await page.get_by_role("button", name="Register").click()
    await expect(page.get_by_text("did you mean 'run'?").first).to_be_visible()
    await page.reload()
    await expect(text).to_have_value(BUILD + "runn: x\n")
    await text.fill(BUILD)
    await page.get_by_role("button", name="Register").click()
    await expect(page.get_by_text("makes <i>it</i>", exact=True)).to_be_visible()

    await page.get_by_role("link", name="Edit").click()
    await cluster.client.put_action("Build", BUILD + "# theirs\n")
    await expect(page.get_by_text("Version 2 was registered while you were editing")).to_be_visible()
    await text.fill(BUILD + "# mine\n")
    await page.get_by_role("button", name="Register").click()
    await expect(page.get_by_label("Version")).to_have_value("3")
    await page.get_by_label("Version").select_option("2")
    await expect(text).to_have_value(BUILD + "# theirs\n")


async def test_delete_confirmation_lists_the_users_of_the_action(cluster: Served, page: Page) -> None:
    await cluster.client.put_action("Build", BUILD)
    await cluster.client.put_action("Release", "name: Release\nuses: {a: [{dep: Build}]}\n")
    await page.goto("/actions/Build")
    await expect(page.get_by_role("link", name="Release")).to_be_visible()
    await page.get_by_role("button", name="Delete").click()
    dialog = page.get_by_role("dialog")
    await expect(dialog).to_contain_text("used by action Release")
    await dialog.get_by_role("button", name="Delete action").click()
    await page.wait_for_url("**/actions")
    await expect(page.get_by_role("link", name="Release", exact=True)).to_be_visible()
    await expect(page.get_by_role("link", name="Build", exact=True)).to_have_count(0)


async def test_action_list_updates_when_an_action_is_registered(cluster: Served, page: Page) -> None:
    await page.goto("/actions")
    await expect(page.get_by_role("link", name="Clone Repository", exact=True)).to_be_visible()
    await page.get_by_label("Find an action").press_sequentially("build")
    await expect(page).to_have_url("/actions?find=build")
    await cluster.client.put_action("Build", BUILD)
    await expect(page.get_by_role("link", name="Build", exact=True)).to_be_visible()
