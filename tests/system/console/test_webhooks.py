"""Browser tests that the webhook pages can show and edit every setting of the API."""

from __future__ import annotations

import hashlib
import hmac
from pathlib import Path
from typing import Any

import pytest
from playwright.async_api import Browser, Page, expect

from pistage.api_types.requests.triggers import WebhookBody
from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import a_page_of_master
from tests.support.master.fakes import Api, a_master

pytestmark = [pytest.mark.browser]

ROUTE = "/api/v1/webhooks/forge"
DEFINITION = "name: Build\nimage: alpine\nrun: echo {{ .tag | q }} {{ .python | q }}\n"
#: For each field: the typed text, the value that the API stores, and the text that the page shows.
TYPED = {
    "inputs": ("tag = release.tag_name", {"tag": "release.tag_name"}, "tag = release.tag_name"),
    "with": ("python: 3.10", {"python": "3.10"}, "python: 3.10"),
    "events": ("release, push", ["release", "push"], "push"),
    "when": ('draft = false\nid = 7\nid = "8"', {"draft": [False], "id": [7, "7", "8"]}, 'id = 7id = "8"'),
    "changes": ("docs/*.md", ["docs/*.md"], "docs/*.md"),
    "window_s": ("1h 30m", 5400, "1h 30m"),
    "untrusted": ("sender.type = Bot", {"sender.type": ["Bot"]}, "sender.type = Bot"),
}


async def names_of_fields(page: Page) -> set[str]:
    return set(await page.locator("form [name]").evaluate_all("fields => fields.map(({ name }) => name)"))


async def deliver(api: Api, secret: str) -> int:
    body = b'{"draft": false, "id": 7, "release": {"tag_name": "v1"}}'
    signature = hmac.new(secret.encode(), body, hashlib.sha256).hexdigest()
    headers = {"X-Hub-Signature-256": f"sha256={signature}", "X-GitHub-Event": "release"}
    return (await api.call("POST", "/hooks/forge", data=body, headers=headers))[0]


async def settings_of(api: Api) -> dict[str, Any]:
    (_, webhook), (_, source) = await api.call("GET", ROUTE), await api.call("GET", f"{ROUTE}/source")
    return {name: webhook[name] for name in TYPED} | source


async def test_webhook_form_covers_every_key_of_the_request(browser: Browser, tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, a_page_of_master(browser, api) as page:
        await page.goto("/triggers")
        await page.get_by_role("link", name="Add a webhook").click()
        await page.get_by_label("Name", exact=True).fill("forge")
        await page.get_by_label("Untrusted runs").select_option("some")
        await expect(page.get_by_label("Untrusted when")).to_be_visible()
        names = await names_of_fields(page)
        await page.get_by_label("Type", exact=True).select_option("definition")
        await page.get_by_role("textbox", name="Pipeline file").fill(DEFINITION)
        names |= await names_of_fields(page)
        keys = {field.alias or name for name, field in WebhookBody.model_fields.items()}
        assert names - {"name", "runs", "trust"} == keys == {*TYPED, "action", "definition", "secret"}

        save = page.get_by_role("button", name="Save")
        for text, said in (("", "the condition for untrusted runs is missing"), ("sender.type Bot", "NAME = VALUE")):
            await page.get_by_label("Untrusted when").fill(text)  # neither may mean that all runs are trusted
            await save.click()
            await expect(page.get_by_role("main").get_by_role("alert")).to_contain_text(said)
        for name, (text, _, _) in TYPED.items():
            await page.locator(f"[name={name}]").fill(text)
        await save.click()

        secret = await page.locator(".once").inner_text()
        _, webhook = await api.call("GET", ROUTE)
        for name, (_, stored, shown) in TYPED.items():
            assert webhook[name] == stored
            await expect(page.get_by_role("region", name="Settings")).to_contain_text(shown)
        await expect(page.get_by_role("textbox", name="Pipeline file")).to_have_value(DEFINITION)
        assert await deliver(api, secret) == 201
        await expect(page.get_by_role("region", name="Deliveries").get_by_role("link")).to_have_text(["Build#1"])
        assert await barriers_of(page) == []
        await page.reload()
        await expect(page.get_by_role("link", name="Build#1")).to_be_visible()
        assert secret not in await page.content()


async def test_editing_a_webhook_preserves_untouched_settings(browser: Browser, tmp_path: Path) -> None:
    fixed = 'tag: "a\\nb \\u00e9 😀"\npython: 3.10\ngröße: groß\n"odd: name": [yes, 12345678901234567890]'
    given = {"definition": DEFINITION, "with": fixed, "untrusted": {"sender.id": [7]}, "window_s": 3601}
    async with a_master(tmp_path) as api, a_page_of_master(browser, api) as page:
        assert (await api.call("PUT", ROUTE, json=given | {"secret": "a" * 16}))[0] == 201
        before = await settings_of(api)
        await page.goto("/triggers?new=1")
        await page.get_by_label("Name", exact=True).fill("forge")
        await page.get_by_label("Action", exact=True).select_option("Build and Push Image")
        await page.get_by_label("Fixed inputs").fill("image: shop/app")
        await page.get_by_label("Untrusted runs").select_option("none")
        await page.get_by_role("button", name="Save").click()
        await expect(page.get_by_role("main")).to_contain_text("the webhook 'forge' already exists")

        await page.goto("/triggers/forge?edit=1")
        await page.get_by_label("Secret").fill("b" * 16)
        await page.get_by_label("Events").fill("release")
        assert "b" * 16 not in await page.evaluate("JSON.stringify(sessionStorage)")
        await page.get_by_role("button", name="Save").click()
        await expect(page).to_have_url("/triggers/forge")
        assert await settings_of(api) == before | {"events": ["release"]}
        assert [await deliver(api, letter * 16) for letter in "ab"] == [403, 201]

        await page.get_by_role("button", name="Remove").click()
        await page.get_by_role("button", name="Remove webhook").click()
        await expect(page.get_by_role("region", name="Webhooks")).to_contain_text("None is configured")
