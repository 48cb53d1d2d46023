"""Browser tests that untrusted text cannot inject markup (XSS), break the layout or reorder other text on any page."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

import pytest
from playwright.async_api import Browser, Page, expect

from pistage.core.plans.git import GitEvent, PullRequest
from pistage.master.web.console import PAGES
from tests.support.console.pages import Served, Settling, a_page, a_page_of_master, intercept_api
from tests.support.master.fakes import HELLO_YAML, a_master
from tests.support.master.repositories import a_push, a_repository, a_run_of

pytestmark = [pytest.mark.browser]

MARKUP = "<img src=x onerror=hack()></script><script>hack()</script>\"'&amp;"
#: A name of the maximum length that ends in a long run of letters, where it cannot wrap.
NAME = f"{MARKUP}{'W' * 200}"[:200]
#: Markup, terminal escapes (color, title, clear screen), bidirectional controls, and a megabyte without a space.
TEXT = f"{MARKUP}\x1b[31m\x1b]0;title\x07\x1b[2J\u202eback\u2066{'W' * 1_000_000}"
SHORT = TEXT[:1_500]
WIDTHS = (1280, 360)
#: Lists a page's defects: elements created from text, and bidirectional controls that affect the following text.
LOOK = r"""() => {
  const wrong = [...document.querySelectorAll('img, script:not([src]), b')].map((one) => one.outerHTML)
  if ('isHacked' in globalThis) wrong.push('hacked')
  const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT)
  while (texts.nextNode()) {
    const { data, parentElement } = texts.currentNode
    if (!/[\u202a-\u202e\u2066-\u2069]/.test(data) || parentElement.localName === 'option') continue
    let own = parentElement
    while (getComputedStyle(own).unicodeBidi === 'normal') own = own.parentElement
    const behind = own.textContent.split(data).at(-1)
    if (behind.trim()) wrong.push(`${own.localName}: ${data.slice(0, 100)} turns ${behind.slice(0, 100)}`)
  }
  return wrong
}"""


async def set_up(cluster: Served, name: str, text: str, *, printed: int = 0) -> list[str]:
    """Use `name` and `text` everywhere that the cluster accepts them, and return the URLs of all pages."""
    client = cluster.client
    script = f"echo {{{{ .text | q }}}}; head -c {printed} /dev/zero | tr '\\0' W; echo {{{{ .text | q }}}} >&2; exit 3"
    step = {"name": name, "description": text, "run": script}
    inputs = {"text": {"default": text, "title": text, "description": text}}
    definition = {
        "name": name,
        "description": text,
        "inputs": inputs,
        "retry": 0,
        "uses": {name: [step], "after": {"needs": [name], "steps": [step]}},
    }
    document = json.dumps(definition)
    run = await cluster.ended(document)
    action = await client.put_action(name, document)
    assert action["name"] == name
    await client.put_schedule(name, {"action": name, "schedule": {"cron": "0 2 * * *", "with": {"text": text}}})
    await client.put_webhook(
        name, {"action": name, "inputs": {"text": "text"}, "events": [name[:100]], "when": {"ref": text}}
    )
    await client.put_receiver(name, {"url": f"https://localhost/{'w' * 500}", "on": ["failed"], "pipelines": [name]})
    await client.put_queue("slow", priority=1, limit=1, placing="pack")
    await client.put_retention(name, age_s=1e6, bytes_max=None, runs_max=1)
    await client.submit({"definition": json.dumps({**definition, "name": f"{name[:-2]}2{name[-1]}", "after": name})})
    (agent,) = (await client.fetch_agents())["items"]
    quoted = quote(name, safe="")
    of_run = [f"/runs/{run['id']}{rest}" for rest in ("", "?view=timeline", "?view=graph", "?view=details", "/log")]
    return [
        "/runs",
        f"/runs?name={quoted}",
        *of_run,
        "/",
        f"/pipelines/{quoted}",
        "/start",
        f"/start?action={quoted}",
        f"/start?run={run['id']}",
        "/schedules",
        f"/schedules/{quoted}",
        f"/schedules/{quoted}?edit=1",
        "/actions",
        f"/actions/{quoted}",
        f"/actions/{quoted}?edit=1",
        "/triggers",
        f"/triggers/{quoted}",
        f"/triggers/{quoted}?edit=1",
        "/queues",
        "/agents",
        f"/agents/{agent['id']}",
        "/masters",
        "/search?grep=onerror",
    ]


async def wrong_with(page: Page) -> list[str]:
    wrong = list(await page.evaluate(LOOK))
    for width in WIDTHS:
        await page.set_viewport_size({"width": width, "height": 800})
        if (needed := await page.evaluate("document.documentElement.scrollWidth")) > width:
            wrong.append(f"{needed} px wide in a window of {width}")
    return wrong


class HostileApi:
    """Gives agents and queues names and labels that a master would reject, or fails every request with `error`."""

    def __init__(self, page: Page) -> None:
        self._page = page
        self.error: dict[str, str] | None = None

    async def answer(self, url: str) -> tuple[int, Any] | None:
        path = urlsplit(url).path
        if path == "/api/v1/session":  # every page needs the session
            return None
        if self.error is not None:
            return 422, {"code": "invalid", **self.error}
        if path not in {"/api/v1/agents", "/api/v1/queues"}:
            return None
        response = await self._page.request.get(url)
        known = await response.json()
        for one in known["items"]:
            one |= {"name": SHORT, "labels": {SHORT: SHORT}}
        return response.status, known


async def test_hostile_text_is_harmless_on_every_page(browser: Browser, cluster: Served) -> None:
    paths = await set_up(cluster, NAME, SHORT, printed=1_000_000)
    found: dict[str, list[str]] = {}
    async with a_page(browser, cluster) as page:
        settling = Settling(page)
        await page.add_init_script("globalThis.hack = () => { globalThis.isHacked = true }")
        api = HostileApi(page)
        await intercept_api(page, api.answer)
        for path in paths:
            await settling.open(path)
            if path != "/masters":  # this page has no user text
                await expect(page.locator("main")).to_contain_text("<img src=x onerror=")
            if wrong := await wrong_with(page):
                found[path] = wrong

        # Repeat with hostile API errors, which each page displays in its own way.
        api.error = {"detail": SHORT}
        forms = {"/login", "/password", "/device", "/search"}  # these send no request when opened
        others = ("/runs/none", "/runs/none/log", "/search?grep=x")
        for path in (*(one for one in PAGES if "{" not in one and one not in forms), *others):
            await settling.open(path, sign="main > *")
            await expect(page.locator("body")).to_contain_text("<img src=x onerror=")
            if wrong := await wrong_with(page):
                found[f"{path} with an error"] = wrong
        api.error = {"detail": TEXT, "hint": TEXT}
        await settling.open("/queues")
        found |= {"a long error": wrong} if (wrong := await wrong_with(page)) else {}
    assert not found, json.dumps({path: [one[:400] for one in wrong] for path, wrong in found.items()}, indent=1)


#: Right-to-left letters, and bidirectional controls that are never closed.
TURNED_NAME = "\u05d0\u05d1 (7) \u05d2\u05ea"
TURNING = "\u05d0\u202ecd\u2067ef 3\u2066\u05d1 \u05ea"
#: Finds console text that is drawn to the left of what precedes it on its line. User text is recognized by the first
#: and last letters of the strings above.
ORDER = r"""() => {
  const FOREIGN = /(\u05d0[^]*?\u05ea)/
  const wrong = []
  const before = new Map() // block → its last piece
  const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT)
  while (texts.nextNode()) {
    const node = texts.currentNode
    if (node.parentElement.closest('select, datalist, script, noscript, title, .unseen, .editor')) continue
    let block = node.parentElement
    while (getComputedStyle(block).display === 'inline') block = block.parentElement
    let at = 0
    const pieces = node.data.split(FOREIGN).flatMap((piece, place) => (place % 2 ? [piece] : [...piece]))
    for (const text of pieces) {
      const range = new Range()
      range.setStart(node, at)
      at += text.length
      range.setEnd(node, at)
      if (!text.trim() || /^[\u2066-\u2069]$/.test(text)) continue
      const rects = [...range.getClientRects()].filter(({ width }) => width > 0)
      if (!rects.length) continue
      const last = before.get(block)
      before.set(block, { text, rects })
      const isBeside = (one, other) => one.top < other.bottom - 3 && other.top < one.bottom - 3
      const isTurned = (one) => last.rects.some((other) => isBeside(one, other) && one.left < other.right - 1)
      if (last && rects.some(isTurned)) wrong.push(`${text} behind ${last.text} in ${block.textContent.slice(0, 200)}`)
    }
  }
  return wrong
}"""


@pytest.mark.nightly("tests/system/console/test_hostile_text.py")
async def test_right_to_left_text_does_not_reorder_its_surroundings(browser: Browser, cluster: Served) -> None:
    paths = await set_up(cluster, TURNED_NAME, TURNING)
    found: dict[str, list[str]] = {}
    async with a_page(browser, cluster) as page:
        settling = Settling(page)
        for path in paths:
            await settling.open(path)
            if wrong := await page.evaluate(ORDER):
                found[path] = wrong
        await page.goto(paths[2])
        await expect(page).to_have_title(f"\u2068\u2068{TURNED_NAME}\u2069#1 failed\u2069 · Pistage")
    assert not found, json.dumps(found, indent=1, ensure_ascii=True)


async def test_bidi_controls_are_removed_except_matched_isolates(page: Page) -> None:
    await page.goto("/login")
    texts = {
        "plain": "plain",
        "a\u202eb": "ab",
        "\u2067a\u202eb\u202c\u2069": "ab",
        "a\u2069b\u202c": "ab",
        "\u2068a\u202bb\u2069c": "\u2068ab\u2069c",
        "\u2068a\u2068b\u2069": "a\u2068b\u2069",
        "\u2068a\nb\u2069": "a\nb",
    }
    script = "async (texts) => texts.map((await import('/console/marks.js')).withoutControls)"
    assert await page.evaluate(script, list(texts)) == list(texts.values())


async def test_an_input_cannot_reverse_the_approval_question(cluster: Served, page: Page) -> None:
    text = "name: CD\ninputs: {note: {}}\napprove: {message: 'Deploy {{ .note }} to production?'}\nrun: 'true'\n"
    run = await cluster.run(text, note="v1\u202e")
    await page.goto(f"/runs/{run['id']}")
    await page.get_by_role("button", name="Approve").click()
    for place in (page.locator("section.card"), page.get_by_role("dialog")):
        assert await place.get_by_text("to production?").inner_text() == "Deploy v1 to production?"


async def test_commit_metadata_is_shown_as_plain_text(browser: Browser, tmp_path: Path) -> None:
    texts = {"message": f"{SHORT}\n{SHORT}", "author": SHORT, "sender": SHORT, "commit_url": "javascript:hack()"}
    about = PullRequest(number=1, branch=SHORT, base=SHORT, title=SHORT, author=SHORT, url="javascript:hack()")
    async with a_master(tmp_path) as api, a_page_of_master(browser, api) as page:
        await a_repository(api)
        await a_run_of(api, a_push(**texts), HELLO_YAML)
        await a_run_of(api, a_push(SHORT, **texts), HELLO_YAML)
        fork = await a_run_of(api, a_push("", event=GitEvent.PULL_REQUEST, pull_request=about, **texts), HELLO_YAML)
        settling = Settling(page)
        of_run = (f"/runs/{fork}", f"/runs/{fork}?view=details")
        for path in ("/runs", *of_run, "/repositories", "/repositories/shop%2Fprices"):
            await settling.open(path)
            await expect(page.locator("main")).to_contain_text("<img src=x onerror=")
            await expect(page.locator("a[href^=javascript]")).to_have_count(0)
            assert await wrong_with(page) == [], path
        await api.submit()  # a row without Git context
        await settling.open("/runs", sign="tbody tr:nth-child(4)")
        for width in WIDTHS:
            await page.set_viewport_size({"width": width, "height": 800})
            heights = await page.locator("tbody tr").evaluate_all("rows => rows.map((row) => row.offsetHeight)")
            assert max(heights) - min(heights) <= 1, heights  # allow for the border between rows
