"""The `graph` part of `scripts/bench console`: how fast a browser lays out and draws tasks of which none can be folded."""

from __future__ import annotations

import json
from pathlib import Path
from random import Random
from typing import Any

from benches.browser import a_browser
from benches.groups import TOKEN, Pistage, free_ports, running
from benches.load import spread

_TASKS, _NEAR, _OPENED = 5_000, 120, 9
_DRAW = """async (text) => {
  const tasks = JSON.parse(text)
  const { graphView } = await import('/console/graph/view.js')
  const graph = graphView({ choose() {} })
  const element = document.createElement('div')
  document.body.prepend(element)
  graph.mount(element)
  const begun = performance.now()
  graph.show(tasks, tasks[tasks.length / 2].name)
  await new Promise((done) => requestAnimationFrame(() => setTimeout(done)))
  return [performance.now() - begun, element.querySelectorAll('.cell').length]
}"""


async def graph(directory: Path) -> None:
    """Each time in a browser context of its own, which has compiled nothing yet."""
    masters, tasks = Pistage(directory, free_ports(1), nodes=1), json.dumps(_tangled())
    taken = []
    async with running(masters), a_browser() as browser:
        for _ in range(_OPENED):
            async with await browser.new_context(extra_http_headers={"Authorization": f"Bearer {TOKEN}"}) as context:
                page = await context.new_page()
                await page.goto(f"{masters.urls[0]}/runs")
                await page.locator("h1").wait_for()
                took_ms, drawn = await page.evaluate(_DRAW, tasks)
            assert drawn, "no task is seen"
            taken.append(took_ms)
    print(f"{_TASKS:,} tasks are laid out and drawn in {spread(taken, 0)} ms (target < 1,000)", flush=True)


def _tangled() -> list[dict[str, Any]]:
    """Each needs up to three of those shortly before it."""
    chance = Random(1)
    names = ["".join(chance.choices("abcdefghiklmnoprstuw", k=10)) for _ in range(_TASKS)]
    tasks = []
    for at, name in enumerate(names):
        needs = chance.sample(names[max(0, at - _NEAR) : at], min(at, chance.choice((1, 1, 2, 3))))
        tasks.append({"name": name, "needs": needs, "state": "pending", "attempts": [], "steps": []})
    return tasks
