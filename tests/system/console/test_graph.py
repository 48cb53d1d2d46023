"""Browser tests for the web console's graph of task dependencies: layout, rendering and navigation.

Folding collapses repeated tasks or a chain of tasks into one box. Layout and folding are checked on many random graphs.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Any

import pytest
from playwright.async_api import Locator, Page, expect

from tests.support.console.synthetic_runs import made_run, made_task, show_run, tangled, warehouse

pytestmark = [pytest.mark.browser]

Tasks = Sequence[dict[str, Any]]

_LAYOUT = """async (graphs, isDown) => {
  const { fold } = await import('/console/graph/fold.js')
  const { layout } = await import('/console/graph/layout.js')
  return graphs.map((tasks) => {
    const { boxes, edges } = fold(tasks)
    const sizes = boxes.map((_, at) => ({ width: 100 + 30 * (at % 5), height: 28 * (1 + at % 3) }))
    return { sizes, edges, ...layout(sizes, edges, { isDown }) }
  })
}"""
_FOLD = """async (graphs) => {
  const { fold } = await import('/console/graph/fold.js')
  return graphs.map((tasks) => fold(tasks))
}"""


async def _made_of(page: Page, function: str, *given: Any) -> Any:
    """Call a JavaScript function in the page. Values are passed as JSON, because Playwright is slow with large ones."""
    call = f"async (given) => JSON.stringify(await ({function})(...JSON.parse(given)))"
    return json.loads(await page.evaluate(call, json.dumps(given)))


def _graphs() -> list[Tasks]:
    sizes = [(0, 1), (1, 1), (5, 2), (30, 3), (60, 10), (200, 10)]
    return [tangled(count, width, seed) for count, width in sizes for seed in range(6)] + [
        warehouse(),
        [made_task(f"lone{at}") for at in range(40)],
        [made_task(f"turn{at}", [f"turn{(at + 1) % 20}"]) for at in range(20)],  # a cycle, which no real plan has
    ]


@pytest.mark.parametrize("is_down", [False, True])
async def test_boxes_follow_their_dependencies_without_overlap(page: Page, is_down: bool) -> None:
    await page.goto("/runs")
    graphs = _graphs()
    for tasks, made in zip(graphs, await _made_of(page, _LAYOUT, graphs, is_down), strict=True):
        places = [(*_corner(at), *_size(size)) for at, size in zip(made["boxes"], made["sizes"], strict=True)]
        for at, one in enumerate(places):
            assert one[0] >= -0.01 and one[1] >= -0.01
            assert one[0] + one[2] <= made["width"] + 0.01 and one[1] + one[3] <= made["height"] + 0.01
            assert not any(_overlap(one, other) for other in places[:at])
        if tasks and tasks[0]["name"] == "turn0":
            continue
        axis = 1 if is_down else 0
        for before, after in made["edges"]:
            assert places[before][axis] + places[before][axis + 2] < places[after][axis]


async def test_folding_preserves_every_task_and_dependency(page: Page) -> None:
    await page.goto("/runs")
    graphs = _graphs()
    for tasks, made in zip(graphs, await _made_of(page, _FOLD, graphs), strict=True):
        assert sorted(at for box in made["boxes"] for at in box["tasks"]) == list(range(len(tasks)))
        assert len({box["id"] for box in made["boxes"]}) == len(made["boxes"])
        box_of = {tasks[at]["name"]: number for number, box in enumerate(made["boxes"]) for at in box["tasks"]}
        after: dict[int, set[int]] = {}
        for before, then in made["edges"]:
            after.setdefault(before, set()).add(then)
        for task in tasks:
            for need in task["needs"]:
                assert box_of[need] == box_of[task["name"]] or _leads(after, box_of[need], box_of[task["name"]])


async def test_repeated_tasks_and_chains_fold_into_single_boxes(page: Page) -> None:
    await page.goto("/runs")
    legs = [made_task(f"load:{at}", ["fetch"]) for at in range(500)]
    matrix = [made_task("fetch"), *legs, made_task("report", [leg["name"] for leg in legs])]
    tables = ["orders", "items", "users", "visits", "costs"]
    alike = [made_task("fetch")]
    for table in tables:
        alike += [made_task(f"extract_{table}", ["fetch"]), made_task(f"store_{table}", [f"extract_{table}"])]
    alike += [made_task("sales", [f"store_{table}" for table in tables]), made_task("mail", ["sales"])]
    chain = [made_task(f"step{at}", [f"step{at - 1}"] if at else []) for at in range(500)]
    few = [made_task("build:a"), made_task("build:b"), made_task("test", ["build:a", "build:b"])]
    legs = [made_task(f"test:{at}", leg_of="test") for at in range(2)]
    small = [made_task("test"), *legs, made_task("pack", ["test"])]
    folded = await _made_of(page, _FOLD, [matrix, alike, chain, few, small])
    names = [[(box["name"], len(box["tasks"])) for box in made["boxes"]] for made in folded]
    assert names[0] == [("fetch", 1), ("load", 500), ("report", 1)]
    assert names[1] == [("fetch", 1), ("extract_…", 5), ("store_…", 5), ("sales", 1), ("mail", 1)]
    assert names[2] == [("step0 … step499", 500)]
    assert names[3] == [("build:a", 1), ("build:b", 1), ("test", 1)]
    assert (names[4], folded[4]["edges"]) == ([("test", 2), ("pack", 1)], [[0, 1]])


async def test_expanded_fold_lists_failed_tasks_first(page: Page) -> None:
    states = {17: "failed", 250: "failed", 400: "lost"} | dict.fromkeys(range(490, 500), "running")
    legs = [made_task(f"load:<b>{at}</b>", ["fetch"], states.get(at, "succeeded")) for at in range(500)]
    tasks = [made_task("fetch"), *legs, made_task("report", ["load:<b>1</b>"], "pending")]
    await show_run(page, made_run(tasks, "running"), "graph")
    fold = page.get_by_role("button", name="load 487/500, 3 failed, 10 running")
    await expect(fold).to_have_attribute("aria-expanded", "false")
    shown = page.locator(".cell")
    await expect(shown).to_have_count(5)  # the two neighboring tasks and the three failures in the fold
    await fold.click()
    await expect(fold).to_have_attribute("aria-expanded", "true")
    names = await shown.evaluate_all("(cells) => cells.map((cell) => cell.title)")
    assert [name.split(": ")[1] for name in names if name.startswith("load:")][:4] == [
        "failed",
        "failed",
        "lost",
        "running",
    ]
    await expect(page.get_by_role("list", name="Tasks in the graph")).to_contain_text(
        "load: 487/500, 3 failed, 10 running; after fetch"
    )


async def test_two_hundred_tasks_are_readable_on_a_laptop(page: Page) -> None:
    cut = "(names) => names.filter((name) => name.scrollWidth > name.clientWidth).map((name) => name.textContent)"
    for joint in (":", "_"):
        tasks = warehouse(joint=joint)
        assert len(tasks) == 200
        await show_run(page, made_run(tasks), "graph")
        await _is_readable(page)
        assert joint == "_" or await page.locator(".cell bdi, .head bdi").evaluate_all(cut) == []
        for name in ("prepare", "tell"):  # the first and last tasks, so the whole graph is visible
            await expect(page.locator(".cell").filter(has_text=name)).to_be_in_viewport(ratio=0.99)
    await show_run(page, made_run(tangled(200, 10, seed=3)), "graph")
    await _is_readable(page)
    assert await page.locator(".cell bdi").evaluate_all(cut) == []


async def _is_readable(page: Page) -> None:
    """Assert that the selected task is in view, along with several task names that are at least 8 px high."""
    await expect(page.locator(".cell[aria-current]")).to_be_in_viewport()
    heights = await page.locator(".cell bdi, .head bdi").evaluate_all("""(names) => names
      .map((name) => name.getBoundingClientRect())
      .filter(({ x, y }) => x > 0 && x < innerWidth && y > 0 && y < innerHeight)
      .map(({ height }) => height)""")
    assert len(heights) >= 5
    assert min(heights) >= 8


async def test_graph_of_five_thousand_tasks_renders_only_some(page: Page) -> None:
    await show_run(page, made_run([made_task("one")]))
    drawn = await page.evaluate(
        """async (text) => {
      const tasks = JSON.parse(text)
      const { graphView } = await import('/console/graph/view.js')
      const element = document.createElement('div')
      document.querySelector('main').prepend(element)
      const graph = graphView({ choose() {} })
      graph.mount(element)
      graph.show(tasks, tasks[2500].name)
      await new Promise((done) => requestAnimationFrame(() => setTimeout(done)))
      return element.querySelectorAll('.cell').length
    }""",
        json.dumps(tangled(5000, 60, seed=1)),  # Playwright takes ten seconds to pass this many values
    )
    assert 0 < drawn < 1000


async def test_arrow_keys_follow_dependencies(page: Page) -> None:
    needs = {"build": [], "unit": ["build"], "docs": ["build"], "publish": ["unit", "docs"]}
    await show_run(page, made_run(made_task(name, before) for name, before in needs.items()), "graph")
    cell = page.locator(".cell")
    await cell.filter(has_text="build").focus()
    for key, name in [
        ("ArrowRight", "unit"),
        ("ArrowDown", "docs"),
        ("ArrowRight", "publish"),
        ("Home", "build"),
        ("End", "publish"),
    ]:
        await page.keyboard.press(key)
        await expect(cell.filter(has_text=name)).to_be_focused()
    await page.keyboard.press("Enter")
    await expect(page).to_have_url("/runs/made?task=publish")


async def test_graph_zooms_with_buttons_and_on_click(page: Page) -> None:
    await show_run(page, made_run(tangled(200, 10, seed=3)), "graph")
    cells = page.locator(".cell")
    await expect(cells.nth(20)).to_be_attached()
    await page.get_by_role("button", name="Fit", exact=True).click()
    await expect(cells).to_have_count(1)  # the others are drawn as patches of color
    await page.locator(".graph-sheet").click()
    await expect(cells.nth(5)).to_be_attached()
    before = await _width(cells.first)
    await page.get_by_role("button", name="Zoom in").click()
    assert await _width(cells.first) > before


async def _width(locator: Locator) -> float:
    box = await locator.bounding_box()
    assert box is not None
    return box["width"]


def _corner(place: dict[str, float]) -> tuple[float, float]:
    return place["x"], place["y"]


def _size(size: dict[str, float]) -> tuple[float, float]:
    return size["width"], size["height"]


def _overlap(one: tuple[float, ...], other: tuple[float, ...]) -> bool:
    return all(one[at] < other[at] + other[at + 2] and other[at] < one[at] + one[at + 2] for at in (0, 1))


def _leads(after: dict[int, set[int]], begin: int, end: int) -> bool:
    seen, todo = {begin}, [begin]
    while todo:
        for then in after.get(todo.pop(), set()) - seen:
            seen.add(then)
            todo.append(then)
    return end in seen


async def test_a_call_is_one_group_that_opens(page: Page) -> None:
    tasks = [made_task("list"), made_task("each", ["list"], "failed", attempts=[]), made_task("merge", ["each"])]
    for at in range(30):
        item, state = f"each:{at}", "failed" if at == 7 else "succeeded"
        tasks += [
            made_task(item, ["list", f"{item}/get", f"{item}/put"], state, called_by="each", attempts=[]),
            made_task(f"{item}/get", ["list"], called_by=item),
            made_task(f"{item}/put", [f"{item}/get"], state, called_by=item),
        ]
    await show_run(page, made_run(tasks, "failed"), "graph")
    await expect(page.locator(".graph .count")).to_have_text(["59/60, 1 failed"])
    await expect(page.locator(".graph .cell bdi")).to_have_text(["list", "7/put", "merge"])
    await page.locator(".graph .head").click()
    await expect(page.get_by_role("button", name=re.compile(r"^each:0\/get, (.+, )?succeeded$"))).to_be_visible()
    await page.goto("/runs/made")
    rows = page.locator(".log-steps .entry > a bdi")
    await expect(rows).to_have_text(["list", "each (60 tasks)", "7 (2 tasks)", "get", "put", "merge"])
    await rows.nth(1).click()
    await expect(rows.nth(2)).to_have_text("0 (2 tasks)")
