"""The `log` part of `scripts/bench console`: how fast a browser shows any line of a large output."""

from __future__ import annotations

import random
import statistics
from contextlib import suppress
from pathlib import Path
from typing import Any

from benches.browser import a_browser
from benches.groups import TOKEN
from benches.logs_cluster import Cluster, Text, a_cluster

_OPENED, _JUMPS = 5, 60
_PRINT_S = 600.0
_SHOWN_MS = 120_000.0
#: Says when a line is drawn with its text, in milliseconds since the page began to load. A question by Playwright would
#: cost as much as the page itself, so it asks for nothing.
_LOOK = """globalThis.watchFor = (line) => {
  const look = () => {
    const text = document.querySelector(`.log [data-line="${line - 1}"] .text`)
    if (text?.textContent) console.log(`shown ${performance.now()}`)
    else requestAnimationFrame(look)
  }
  look()
}
"""
_JUMP = """(line) => {
  const begun = performance.now()
  location.hash = `L${line}`
  watchFor(line)
  return begun
}"""


async def log(directory: Path, lines: int) -> None:
    """Links to one line, each from a cold browser, then jumps to lines by chance."""
    text = Text(directory.parent / "large", lines)
    text.make()
    async with a_cluster(directory, "host", text) as cluster:
        run_id = await cluster.submit(f"cat {text.first} {text.rest}")
        await cluster.ended(run_id, _PRINT_S)
        with suppress(TimeoutError):  # on a machine with other work
            await cluster.calm()
        await _browse(cluster, run_id, lines)


async def _browse(cluster: Cluster, run_id: str, lines: int) -> None:
    wanted = lines * 7_654_321 // 10_000_000
    looks: dict[str, Any] = {
        "base_url": cluster.url,
        "viewport": {"width": 1280, "height": 800},
        "extra_http_headers": {"Authorization": f"Bearer {TOKEN}"},
    }
    async with a_browser() as browser:
        opened = []
        for _ in range(_OPENED):
            page = await (await browser.new_context(**looks)).new_page()
            page.set_default_timeout(_SHOWN_MS)
            await page.add_init_script(f"{_LOOK}watchFor({wanted})")
            async with _shown(page) as said:
                await page.goto(f"/runs/{run_id}/log#L{wanted}")
            opened.append(_time_in(await said.value))
            elements = await page.locator("*").count()
            if len(opened) < _OPENED:
                await page.context.close()
        print(f"  {lines:,} lines: a link to line {wanted:,} shows it after {_spread(opened)} ms (target < 1,000)")
        print(f"    with {elements} elements in the page (target < 500)", flush=True)
        chance = random.Random(5)
        jumps = []
        for _ in range(_JUMPS):
            async with _shown(page) as said:
                begun = await page.evaluate(_JUMP, chance.randint(1, lines))
            jumps.append(_time_in(await said.value) - begun)
        last = statistics.quantiles(jumps, n=20)[-1]
        print(
            f"    a jump to any line takes {_spread(jumps)} ms, 95 of 100 under {last:.0f} (target < 250)", flush=True
        )


def _shown(page: Any) -> Any:
    return page.expect_console_message(lambda message: message.text.startswith("shown "))


def _time_in(message: Any) -> float:
    return float(message.text.split()[1])


def _spread(values: list[float]) -> str:
    return f"{statistics.median(values):.0f} ({min(values):.0f}–{max(values):.0f})"
