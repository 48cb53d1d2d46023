"""The `first` part of `scripts/bench console`: how fast a browser that has nothing of the console shows the list of runs."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from benches.browser import a_browser
from benches.groups import TOKEN
from benches.logs_cluster import Text, a_cluster

_RUNS, _OPENED = 60, 25
#: Says when the first run stands in the page, and when it is painted, in milliseconds since the address was opened; and
#: how many requests that took. A question by Playwright would cost as much as the page itself, so it asks for nothing.
_LOOK = """new MutationObserver((_, observer) => {
  if (!document.querySelector('tbody tr')) return
  observer.disconnect()
  const [shown, requests] = [performance.now(), performance.getEntriesByType('resource').length + 1]
  setTimeout(() => console.log(`shown ${shown} ${performance.now()} ${requests}`))
}).observe(document, { childList: true, subtree: true })
"""


async def first(directory: Path) -> None:
    """The page of all runs, each time in a browser context of its own, by somebody who is logged in."""
    text = Text(directory.parent / "small", 1_000)
    text.make()
    async with a_cluster(directory, "host", text) as cluster, a_browser() as browser:
        for run_id in [await cluster.submit("true") for _ in range(_RUNS)]:
            await cluster.ended(run_id)
        with suppress(TimeoutError):  # on a machine with other work
            await cluster.calm()
        times = []
        for _ in range(_OPENED):
            context = await browser.new_context(base_url=cluster.url, viewport={"width": 1280, "height": 800})
            assert (await context.request.post("/api/v1/session", data={"token": TOKEN})).ok
            page = await context.new_page()
            await page.add_init_script(_LOOK)
            async with page.expect_console_message(lambda message: message.text.startswith("shown ")) as said:
                await page.goto("/runs")
            times.append([float(number) for number in (await said.value).text.split()[1:]])
            await context.close()
    shown, painted, requests = zip(*times, strict=True)
    print(
        f"the list of runs stands in the page after {_spread(shown)} ms, and is painted after {_spread(painted)} ms"
        f" (target < 300), with {max(requests):.0f} requests",
        flush=True,
    )


def _spread(numbers: Sequence[float]) -> str:
    return f"{statistics.median(numbers):.0f} ({min(numbers):.0f}–{max(numbers):.0f})"
