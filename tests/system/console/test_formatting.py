"""Browser tests for the console's formatting of durations, times and server messages, and its syntax highlighting."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Any

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page

from tests.support.console.pages import a_page_of_master
from tests.support.master.fakes import a_master

pytestmark = [pytest.mark.browser]

CALL = """async ([module, name, values]) => {
  const [called, { draw }] = await Promise.all([import(`/console/${module}`), import('/console/dom.js')])
  return values.map((value) => called[name](value)).map((made) => {
    if (module === 'syntax.js') return made
    const element = document.createElement('p')
    draw(element, made)
    return element.textContent
  })
}"""
DURATIONS = {0: "0s", 420: "0.42s", 2_640: "2.6s", 9_960: "10s", 49_600: "50s", 59_600: "1m", 75_000: "1m 15s"}
DURATIONS |= {7_500_000: "2h 5m", 90 * 86_400_000: "90d", 97_200_000: "1d 3h"}
MESSAGES = {
    "set `retry: 0`; or don't": "set retry: 0; or don't",
    "none (`pistage agent token` adds one; see its log)": "none (pistage agent token adds one; see its log)",
    "remove these first, or remove it with --force": "remove these first, or remove it with --force",
    "an odd ` stays": "an odd ` stays",
}
LINES = {
    "name: Build # it": [("key", "name"), ("comment", "# it")],
    "- run: |": [("key", "run")],
    "    echo a: {{ .b }} # c": [("template", "{{ .b }}")],
    "  retry: 0": [("key", "retry"), ("literal", "0")],
    "env: {A: 'x # y', B: a:b}": [("key", "env"), ("key", "A"), ("string", "'x # y'"), ("key", "B")],
    '"a": [true],': [("key", '"a"'), ("literal", "true")],
}


@pytest_asyncio.fixture(loop_scope="session")
async def page(browser: Browser, tmp_path: Path) -> AsyncIterator[Page]:
    async with a_master(tmp_path) as api, a_page_of_master(browser, api, timezone_id="Asia/Kolkata") as made:
        await made.goto("/runs")
        yield made


async def call(page: Page, module: str, name: str, values: Any) -> list[Any]:
    """Call a console function on each value and return the results, with DOM nodes converted to text."""
    return list(await page.evaluate(CALL, [module, name, list(values)]))


def mixes(*pieces: str) -> list[str]:
    random = Random(1)
    return ["".join(random.choices(pieces, k=random.randrange(14))) for _ in range(1000)]


async def test_durations_and_times_are_formatted(page: Page) -> None:
    assert await call(page, "time.js", "duration", DURATIONS) == list(DURATIONS.values())
    assert await call(page, "time.js", "time", ["2020-01-02T03:04:05Z"]) == ["2020-01-02 08:34:05 UTC+5:30"]


async def test_server_messages_are_shown_whole_without_backticks(page: Page) -> None:
    mixed = mixes("a", " ", "; ", ": ", ". ", ", or ", " (", ")", "<b>", "\n", "`b: c`", "`pistage ps`", " --force")
    for name in ("said", "plain"):
        assert await call(page, "said.js", name, MESSAGES) == list(MESSAGES.values())
        assert await call(page, "said.js", name, mixed) == [text.replace("`", "") for text in mixed]


async def test_highlighting_marks_tokens_without_changing_the_text(page: Page) -> None:
    (lines,) = await call(page, "syntax.js", "tokensOf", [list(LINES)])
    marked = [[(one["kind"], one["text"]) for one in line if one["kind"] and one["text"]] for line in lines]
    assert marked == list(LINES.values())
    texts = mixes(
        "a", "1", " ", "- ", ":", ": ", "#", "'", '"', "\\", "{", "}", "{{", "}}", "[", ",", "|", "\t", "\u2028"
    )
    (lines,) = await call(page, "syntax.js", "tokensOf", [texts])
    assert ["".join(one["text"] for one in line) for line in lines] == texts
