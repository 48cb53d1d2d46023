"""Browser tests for groups, annotations and links in the console's log viewer."""

import json
import statistics
from collections import Counter
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from urllib.parse import parse_qs, urlsplit

import pytest
from playwright.async_api import Locator, Page, expect

from tests.support import nightly
from tests.support.console.accessibility import barriers_of
from tests.support.console.log_viewer import line, pasted
from tests.support.console.pages import Served

pytestmark = [pytest.mark.browser]

SECTIONS = r"""
start() { printf '\033[0Ksection_start:%s:%s\r\033[0K%s\n' "$@"; }
end() { printf '\033[0Ksection_end:%s:%s\r\033[0K\n' "$@"; }
"""
HOSTILE = "<img src=x onerror=alert(1)> javascript:alert(1)"


def fold(page: Page, title: str) -> Locator:
    return page.locator(".log").get_by_role("button", name=title, exact=True)


async def expect_open(page: Page, **states: bool) -> None:
    for title, is_open in states.items():
        await expect(fold(page, title)).to_have_attribute("aria-expanded", json.dumps(is_open))


async def test_groups_fold_and_open_for_failures_keys_links_and_search(cluster: Served, page: Page) -> None:
    script = f"""{SECTIONS}
    echo ::group::Install; seq 2 2999; echo ::endgroup::
    start 100 build Build; start 101 'deps[collapsed=true]' Deps; echo fetched; end 103 deps; end 165 build
    echo '##[group]{HOSTILE}'; echo quiet; echo '##[endgroup]'
    echo ::group::Lint; echo '::error file=a%2Cb.py,line=3,title=E1::<b>100%25</b>%0Awrong'; echo ::endgroup::
    echo ::group::Test; echo 'see (https://docs.example.org/a_(b)?c=1).'; seq 16; echo ::endgroup::
    exit 1"""
    run = await cluster.ended(json.dumps({"name": "Grouped", "retry": 0, "run": script}))
    await page.goto(f"/runs/{run['id']}")
    await expect_open(page, Install=False, Build=True, Deps=False, Lint=True, Test=True, **{HOSTILE: False})
    error, see = "Error: a,b.py:3: E1: <b>100%</b>\nwrong", "see (https://docs.example.org/a_(b)?c=1)."
    shown = ["Install", "Build", "Deps", "", HOSTILE, "Lint", error, "", "Test", see, *map(str, range(1, 17)), ""]
    await expect(page.locator(".row .text")).to_have_text(shown)
    await expect(line(page, 3001).locator(".extent")).to_have_text("4 lines, 1m 5s")
    await expect(page.locator(".log :is(img, b)")).to_have_count(0)
    link = page.locator(".log .text a")
    await expect(link).to_have_attribute("href", "https://docs.example.org/a_(b)?c=1")
    await expect(link).to_have_attribute("rel", "noopener noreferrer")
    assert await barriers_of(page, ".log") == []

    await page.locator(".lines").focus()
    for key in ("Tab", "Enter"):
        await page.keyboard.press(key)
    await expect(line(page, 2)).to_be_in_viewport()
    await expect(fold(page, "Install")).to_be_focused()
    await page.keyboard.press("Space")
    await expect_open(page, Install=False, Deps=False)

    await page.keyboard.press("/")
    await page.keyboard.type("1500")
    await page.keyboard.press("Enter")
    await expect(line(page, 1500).locator("mark")).to_be_in_viewport()

    await page.goto(f"/runs/{run['id']}/log#L3003")
    await expect(line(page, 3003)).to_be_in_viewport()
    await expect_open(page, Deps=True, **{HOSTILE: False})
    await page.goto(f"/runs/{run['id']}/log#L3006-L3009")
    await expect_open(page, **{HOSTILE: False})
    await page.get_by_role("button", name="Copy").click()
    await expect(page.get_by_text("4 lines copied")).to_be_visible()
    assert await pasted(page) == f"{HOSTILE}\nquiet\n\nLint"
    await page.keyboard.press("e")
    await expect_open(page, Install=True)


async def test_folding_hides_no_error_after_a_progress_bar_or_before_a_cleanup(cluster: Served, page: Page) -> None:
    script = r"""
    group() { echo "::group::$1"; printf "$2"; echo ::endgroup::; }
    group Lint '50%%\r::error::unused import\n'; group Build 'built\n'; seq 14
    group Test 'assertion failed\n'; group Cleanup 'removed\n'; exit 1"""
    run = await cluster.ended(json.dumps({"name": "Hidden", "retry": 0, "run": script}))
    await page.goto(f"/runs/{run['id']}/log")
    await expect_open(page, Build=False, Lint=True, Test=True, Cleanup=True)
    await expect(page.locator(".row.is-error")).to_contain_text("unused import")


async def test_group_is_open_while_it_is_written(cluster: Served, page: Page, tmp_path: Path) -> None:
    wait = f"until test -e {tmp_path}/$1; do sleep 0.05; done"
    script = f"gate() {{ {wait}; }}; echo ::group::One; seq 5; printf ::end; gate a; echo group::; echo ::group::Two"
    run = await cluster.run(json.dumps({"name": "Live", "run": f"{script}; echo last; gate b; echo ::endgroup::"}))
    await page.goto(f"/runs/{run['id']}")
    await expect(line(page, 7)).to_contain_text("::end")
    await expect_open(page, One=True)
    (tmp_path / "a").touch()
    await expect_open(page, One=False, Two=True)
    await expect(page.locator(".row .text")).to_have_text(["One", "Two", "last"])
    (tmp_path / "b").touch()
    await expect(page.locator(".row .text")).to_have_text(["One", "Two"])


async def test_log_of_several_steps_is_not_folded(cluster: Served, page: Page) -> None:
    steps = [{"run": "echo ::group::One; echo a"}, {"run": "echo b; echo ::endgroup::"}]
    run = await cluster.ended(json.dumps({"name": "Two", "uses": {"task": steps}}))
    await page.goto(f"/runs/{run['id']}/log")
    await expect(page.get_by_role("heading", level=1)).to_contain_text("Two#1")
    await expect(page.locator(".row .text")).to_have_text(["One", "a", "b", ""])


LINKS = {
    "at http://a.test/x, https://b.test/y!": ["http://a.test/x", "https://b.test/y"],
    "[docs](https://a.test/p_(q)) <https://b.test> 'https://c.test'": [
        f"https://{it}" for it in ("a.test/p_(q)", "b.test", "c.test")
    ],
    "http://[::1]:80/ü... xhttp://a.test": ["http://[::1]:80/ü"],
    "javascript:alert(1) data:text/html,x ftp://a.test https:// https://. https://bank.test@evil.test/": [],
    f"https://a.test/{')' * 50_000}": ["https://a.test/"],
}


class Line(NamedTuple):
    """A generated log line, with its meaning for the model."""

    kind: str  # start, end, error, gap or text
    name: str = ""  # of a section; empty for a GitHub group
    is_collapsed: bool = True
    text: str = "text"


def some_lines(chance: Random) -> list[Line]:
    """Generate a log with unbalanced, crossing and nested markers, from very sparse to denser than a page allows."""
    lines, density = [], chance.choice([0.003, 0.03, 0.3, 0.95])
    for _ in range(chance.choice([30, 700, 3000])):
        name, is_collapsed = chance.choice("abc"), chance.random() < 0.7
        option = "[collapsed=true]" if is_collapsed else ""
        choices = {
            Line("start", text=chance.choice(["::group::T", " ##[group]T", "::group::"])): 5,
            Line("end", text=chance.choice(["::endgroup::", "##[endgroup]\r"])): 5,
            Line("start", name, is_collapsed, f"\x1b[0Ksection_start:1:{name}{option}\r\x1b[0KT"): 4,
            Line("end", name, text=f"\x1b[0Ksection_end:2:{name}\r\x1b[0K"): 4,
            Line("error", text=chance.choice(["::error::x", "::error file=a::x", "##[error]x", "::ERROR::x"])): 1,
            Line("error", text="50%\r::error::x"): 0.3,
            Line("gap"): 0.3,
            Line("text", text=chance.choice(["echo ::group::x", "::groups::", "::warning::x", "section_end:2:a"])): 2,
        }
        lines += chance.choices([*choices], [*choices.values()]) if chance.random() < density else [Line("text")]
    return lines


def model_folds(lines: list[Line], *, is_failed: bool) -> dict[int, int]:
    """Return the last line of each group that starts folded, by its first line. The model reads the whole log."""
    folds = {}
    starts = [number for number, one in enumerate(lines) if one.kind == "start"]
    for start in starts:
        same = (n for n in range(start + 1, len(lines)) if lines[n].kind in {"start", "end"})
        end = next((n for n in same if lines[n].name == lines[start].name), None)
        if end is None or lines[end].kind == "start" or not lines[start].is_collapsed:
            continue
        has_problem = any(one.kind in {"error", "gap"} for one in lines[start:end])
        if not has_problem and not (is_failed and (end > starts[-1] or end >= len(lines) - 20)):
            folds[start] = end
    return folds


def model_visible(folds: dict[int, int], first: int, end: int) -> list[int]:
    visible = []
    while first < end:
        visible.append(first)
        first = folds.get(first, first) + 1
    return visible


#: Loads what a screen of 40 rows needs at each of `tops`, then scrolls through the whole log. Returns the outline's
#: range and the visible lines after each move.
FOLD = """async (text) => {
  const { lines, tops, isFailed } = JSON.parse(text)
  const { Folds } = await import('/console/log/folds.js')
  const total = lines.length
  const folds = new Folds(async function* ({ grep, offset, before, limit }) {
    const pattern = new RegExp(grep, 'i')
    for (let line = offset; line < before && limit; line += 1) {
      const [kind, , , text] = lines[line]
      if (kind === 'gap') yield { kind, text: 'missing' }
      else if (pattern.test(text)) { limit -= 1; yield { kind: 'line', line, text } }
    }
  })
  folds.setFailed(isFailed)
  async function show(screenOf) {
    for (let page, left = 100; (page = folds.nextPage(screenOf(), total)); left -= 1) {
      if (!left) throw new Error('the outline never settles')
      await folds.outline.load(page, total)
      folds.update()
    }
    const visible = Array.from({ length: folds.positionOf(total) }, (_, position) => folds.lineAt(position))
    if (visible.some((line, position) => folds.positionOf(line) !== position)) throw new Error('not inverse')
    return [folds.outline.from, folds.outline.to, visible]
  }
  const seen = []
  for (const top of tops) seen.push(await show(() => ({ first: top, end: folds.lineAt(folds.positionOf(top) + 40) })))
  return JSON.stringify([...seen, await show(() => ({ first: 0, end: total }))])
}"""


async def test_folding_agrees_with_a_model_of_the_whole_log(page: Page) -> None:
    await page.goto("/runs")
    reached: Counter[str] = Counter()
    for seed in range(nightly.seeds(30, 1000)):
        chance = Random(seed)
        lines, is_failed = some_lines(chance), chance.random() < 0.5
        folds = model_folds(lines, is_failed=is_failed)
        # An outline starts 100 lines above the screen, so these start at the end of a group, and far apart.
        ends = [last for last in folds.values() if last + 512 < len(lines)]
        tops = [last + 100 for last in ends[:1] + ends[-1:] + ends[:1]]
        case = {"lines": lines, "tops": tops + chance.sample(range(len(lines)), 2), "isFailed": is_failed}
        *windows, (_, _, whole) = json.loads(await page.evaluate(FOLD, json.dumps(case)))
        assert whole == model_visible(folds, 0, len(lines)), seed
        for first, end, visible in windows:
            # Each hidden run is exactly one of the model's folds, directly below its visible title.
            for title, following in zip(visible, [*visible[1:], len(lines)], strict=True):
                assert following == title + 1 or folds.get(title) == following - 1, seed
            if not is_failed:
                known = {start: last for start, last in folds.items() if first <= start and last < end}
                assert visible == model_visible(known, 0, len(lines)), seed
            reached["folded"] += len(visible) < len(lines)
            reached["starts inside a group"] += any(start < first <= last for start, last in folds.items())
    assert min(reached.values()) >= 10, reached


async def test_paging_backward_past_an_oversized_marker_repeats_few_requests(page: Page) -> None:
    """A response ends at a line of several megabytes, and is then discarded unless that line is its last."""
    await page.goto("/runs")
    count_responses = """async () => {
      const { Outline } = await import('/console/log/outline.js')
      const [total, huge] = [100_000, 99_360]
      let responses = 0
      const outline = new Outline(async function* ({ offset, before }) {
        if (offset > huge || huge >= before) return
        responses += 1
        yield { kind: 'line', line: huge, text: '::error::'.padEnd(4 << 20), is_cut: true }
      })
      for (let page; (page = outline.nextPage({ first: total - 40, end: total }, total, [], [total - 1]));) {
        await outline.load(page, total)
      }
      return [responses, outline.from, outline.markers.map(({ line }) => line)]
    }"""
    responses, first, markers = await page.evaluate(count_responses)
    assert first < 80_000 and markers == [99_360]
    assert responses <= 30  # two bisections of the largest page


async def test_links_are_web_addresses_without_surrounding_punctuation(page: Page) -> None:
    await page.goto("/runs")
    find = """async (texts) => {
      const { linksIn } = await import('/console/log/links.js')
      return texts.map((text) => linksIn(text).map((range) => text.slice(...range)))
    }"""
    assert await page.evaluate(find, [*LINKS]) == [*LINKS.values()]


def repeated(size: int) -> str:
    """Return a command that endlessly prints groups of short lines, each followed by one line, in blocks of `size`."""
    return f'yes "$(echo ::group::Title; yes x | head -n {size - 3}; echo ::endgroup::; echo between)"'


async def ten_million_lines(cluster: Served, page: Page, command: str) -> str:
    """Run `command` for ten million lines, and return the path of the log's page."""
    run = await cluster.ended(json.dumps({"name": "Long", "run": f"set +o pipefail; {command} | head -n 10000000"}))
    answer = await page.request.head(f"/api/v1/runs/{run['id']}/logs?by=line&limit=1")
    assert answer.headers["pistage-lines"] == "10000000"
    return f"/runs/{run['id']}/log"


#: Resolves when the screen is filled and no log request has been pending for ten frames. Returns the times of the first
#: text and of the finished screen, and the URL and size of each response.
OPENED = """
const pending = new Set()
const original = fetch
globalThis.fetch = (url, options) => {
  if (String(url).includes('by=line')) pending.add(new URL(url, location).href)
  return original(url, options)
}
const responses = []
new PerformanceObserver((list) => {
  for (const entry of list.getEntries()) if (pending.delete(entry.name)) responses.push(entry)
}).observe({ type: 'resource' })
globalThis.opened = (async () => {
  let [first, settled] = [null, null]
  for (let quiet = 0; quiet < 10;) {
    await new Promise(requestAnimationFrame)
    first ??= document.querySelector('.row .text') && performance.now()
    quiet = first && !pending.size && !document.querySelector('.is-loading') ? quiet + 1 : 0
    if (quiet === 1) settled = performance.now()
  }
  return { first, settled, responses: responses.map(({ name, decodedBodySize }) => [name, decodedBodySize]) }
})()
"""


async def open_log(page: Page, path: str) -> dict[str, Any]:
    """Open a log, and return the time that this took and the requests, bytes and searched lines that it cost."""
    await page.goto("about:blank")
    await page.goto(path)
    opened: dict[str, Any] = await page.evaluate("opened")
    responses = opened.pop("responses")
    searches = [query for url, _ in responses if "grep" in (query := parse_qs(urlsplit(url).query))]
    searched = sum(int(query["before"][0]) - int(query["offset"][0]) for query in searches)
    return opened | {"requests": len(responses), "bytes": sum(size for _, size in responses), "searched": searched}


@pytest.mark.nightly("tests/system/console/test_log_groups.py")
@pytest.mark.parametrize(
    ("command", "folds_min"),
    [(repeated(10), 10), (repeated(1000), 10), ("{ echo ::group::Title; yes x; }", 0)],
    ids=["short", "long", "unclosed"],
)
async def test_opening_ten_million_lines_with_groups_has_a_bounded_cost(
    cluster: Served, page: Page, command: str, folds_min: int
) -> None:
    """The counts are the gate. With `pytest -s`, the test also prints paired timings against a log without groups."""
    await page.add_init_script(OPENED)
    plain = await ten_million_lines(cluster, page, command.replace("::", ".."))
    grouped = await ten_million_lines(cluster, page, command)
    for place in ("L1", "end"):
        pairs = []
        for turn in range(5):
            costs = {}
            for path in (grouped, plain) if turn % 2 else (plain, grouped):
                costs[path] = await open_log(page, f"{path}#{place}")
                assert path == plain or await page.locator('.fold[aria-expanded="false"]').count() >= folds_min
            pairs.append((costs[plain], costs[grouped]))
        print(f"\n#{place}, with / without groups: {comparison(pairs)}")
        for flat, folded in pairs:
            assert flat["searched"] == 0
            assert folded["searched"] < 100_000  # one percent of the log
            assert folded["requests"] <= flat["requests"] + 40  # at most one per row of the screen
            assert folded["bytes"] < 500_000


def comparison(pairs: list[tuple[dict[str, Any], dict[str, Any]]]) -> str:
    """Describe the counts of the last pair, and the median and range of the time ratios."""
    parts = [f"{name} {pairs[-1][1][name]} / {pairs[-1][0][name]}" for name in ("requests", "bytes", "searched")]
    for name in ("first", "settled"):
        ratios = sorted(folded[name] / flat[name] for flat, folded in pairs)
        base = statistics.median(flat[name] for flat, _ in pairs)
        parts.append(f"{name} {statistics.median(ratios):.2f} ({ratios[0]:.2f}-{ratios[-1]:.2f}) of {base:.0f} ms")
    return ", ".join(parts)
