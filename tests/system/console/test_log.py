"""Browser tests for the console's log viewer: scrolling, colors, links, copying, searching and following."""

import asyncio
import json
import re
from pathlib import Path

import pytest
from playwright.async_api import Browser, Page, Route, expect

from tests.support.console.accessibility import barriers_of
from tests.support.console.log_viewer import line, pasted
from tests.support.console.pages import PATIENCE_MS, Served, a_page
from tests.support.e2e.processes import TOKEN, a_cluster, until

pytestmark = [pytest.mark.browser]

#: Returns the number and text of each visible line, without the other columns.
SEEN = """() => {
  const frame = document.querySelector('.lines').getBoundingClientRect()
  const isSeen = ({ top, bottom }) => bottom > frame.top + 2 && top < frame.bottom - 2
  return [...document.querySelectorAll('.row[data-line]')].filter((row) => isSeen(row.getBoundingClientRect()))
    .map((row) => [Number(row.dataset.line) + 1, row.querySelector('.text').textContent])
}"""


async def seen(page: Page) -> list[tuple[int, str]]:
    return [(number, text) for number, text in await page.evaluate(SEEN)]


async def seen_numbers(page: Page) -> list[int]:
    """Return the visible line numbers once their text has loaded. Each line must contain its own number."""
    async with asyncio.timeout(PATIENCE_MS / 1000):
        while not (shown := await seen(page)) or any(str(number) != text for number, text in shown):
            await page.evaluate("() => new Promise(requestAnimationFrame)")
    return [number for number, _ in shown]


#: Prints ten million lines within a second. The lines that the test inspects contain their numbers; the rest are empty.
LONG = """
blank() { head -c $1 /dev/zero | tr '\\0' '\\n'; }
seq 1 200
blank 4999600; seq 4999801 5000200
blank 2654000; seq 7654201 7654400
blank 2345400; seq 9999801 10000000
"""


async def test_ten_million_lines_are_searchable_but_rendered_lazily(cluster: Served, page: Page) -> None:
    run = await cluster.ended(json.dumps({"name": "Long", "run": LONG}))
    await page.goto(f"/runs/{run['id']}/log#L7654321")
    await expect(line(page, 7_654_321)).to_be_in_viewport()
    await expect(line(page, 7_654_321).locator(".text")).to_have_text("7654321")
    assert await page.locator("*").count() < 500
    await page.keyboard.press("End")
    await expect(line(page, 10_000_000)).to_be_in_viewport()
    await page.keyboard.press("PageUp")
    await expect(line(page, 10_000_000)).not_to_be_in_viewport()
    await page.keyboard.press("Home")
    await expect(line(page, 1)).to_be_in_viewport()
    await page.locator(".lines").evaluate(
        "lines => { lines.scrollTop = (lines.scrollHeight - lines.clientHeight) / 2 }"
    )
    await expect(line(page, 5_000_000)).to_be_in_viewport()
    assert len(await seen_numbers(page)) > 20
    assert await page.locator("*").count() < 500
    await page.keyboard.press("/")
    await page.keyboard.type("765432")
    await page.keyboard.press("Enter")
    await expect(page.locator(".count")).to_have_text("1 of 10 lines")
    await expect(line(page, 7_654_320).locator("mark")).to_be_in_viewport()


async def test_ansi_color_continues_until_it_is_reset(cluster: Served, page: Page) -> None:
    printed = r"\033[31mred\nstill red\n\033[1mbold, too\033[0m\nplain\n"
    run = await cluster.ended(json.dumps({"name": "Coloured", "run": f"printf '{printed}'; echo other >&2"}))
    await page.goto(f"/runs/{run['id']}/log?stream=stdout")
    for number, name in ((1, "fg-1"), (2, "fg-1"), (3, "fg-1 bold")):
        await expect(line(page, number).locator(".text > span")).to_have_class(name)
    await expect(line(page, 4).locator(".text")).to_have_text("plain")
    await expect(line(page, 4).locator(".text > span")).to_have_count(0)


async def test_line_links_highlight_the_selected_lines(cluster: Served, page: Page) -> None:
    run = await cluster.ended("name: Links\nrun: seq 1 500\n")
    await page.goto(f"/runs/{run['id']}/log#L99999")
    await expect(line(page, 500)).to_be_in_viewport()
    await page.goto(f"/runs/{run['id']}/log#L120-L122")
    await expect(page.locator(".row.is-marked")).to_have_count(3)
    await expect(line(page, 120)).to_be_in_viewport()
    await line(page, 125).get_by_role("link").click()
    await expect(page).to_have_url(f"{cluster.url}/runs/{run['id']}/log#L125")
    await line(page, 128).get_by_role("link").click(modifiers=["Shift"])
    await expect(page).to_have_url(f"{cluster.url}/runs/{run['id']}/log#L125-L128")
    await expect(page.locator(".row.is-marked")).to_have_count(4)


async def test_the_download_has_the_exact_bytes(cluster: Served, browser: Browser, tmp_path: Path) -> None:
    run = await cluster.ended(r"""{"name": "Raw", "run": "printf 'a\\033[31mb\\r\\n\\377\\000end'"}""")
    context = await browser.new_context()
    context.set_default_timeout(PATIENCE_MS)
    page = await context.new_page()
    await page.goto((await cluster.client.make_login_link(f"/runs/{run['id']}/log"))["url"])
    async with page.expect_download() as download:
        await page.get_by_role("link", name="Download").click()
    await (await download.value).save_as(tmp_path / "raw")
    assert (tmp_path / "raw").read_bytes() == b"a\x1b[31mb\r\n\xff\x00end"
    assert (await download.value).suggested_filename == "Raw-1.log"
    await context.close()


async def point(page: Page, number: int, right: int = 1) -> tuple[float, float]:
    """Return the coordinates of a point on the text of a line."""
    box = await line(page, number).locator(".text").bounding_box()
    assert box is not None
    return box["x"] + right, box["y"] + 10


async def test_selection_survives_scrolling_and_copies_exactly(cluster: Served, page: Page) -> None:
    run = await cluster.ended("name: Copied\nrun: seq 1 500\n")
    await page.goto(f"/runs/{run['id']}/log")
    await expect(line(page, 20)).to_be_in_viewport()
    await page.mouse.move(*await point(page, 3, -1))
    await page.mouse.down()
    await page.mouse.move(*await point(page, 5, 200), steps=3)
    for _ in range(4):
        first = (await seen(page))[0][0]
        await page.mouse.wheel(0, 700)
        await expect(line(page, first)).not_to_be_in_viewport()
    last = (await seen(page))[9][0]
    await page.mouse.move(*await point(page, last, 200), steps=3)
    await page.mouse.up()
    await page.keyboard.press("Control+C")
    assert last > 100
    assert await pasted(page) == "\n".join(map(str, range(3, last + 1)))


async def test_copying_a_range_includes_unrendered_lines(cluster: Served, page: Page) -> None:
    run = await cluster.ended("name: Copied\nrun: seq 1 5000\n")
    await page.goto(f"/runs/{run['id']}/log#L120-L4120")
    await page.get_by_role("button", name="Copy").click()
    await expect(page.get_by_text("4001 lines copied")).to_be_visible()
    assert await pasted(page) == "\n".join(map(str, range(120, 4121)))
    await page.locator(".lines").focus()
    await page.keyboard.press("Control+A")
    await page.keyboard.press("Control+C")
    await expect(page.get_by_text("5000 lines copied")).to_be_visible()
    assert await pasted(page) == "\n".join(map(str, range(1, 5001)))


async def test_a_line_of_a_megabyte_is_shown_in_parts(cluster: Served, page: Page) -> None:
    text = "echo before; head -c 1000000 /dev/zero | tr '\\0' x; echo; echo after"
    run = await cluster.ended(json.dumps({"name": "Wide", "run": text}))
    await page.goto(f"/runs/{run['id']}/log")
    await expect(line(page, 2).first).to_be_in_viewport()
    assert await page.evaluate("document.body.textContent.length") < 100_000
    await page.keyboard.press("End")
    await expect(line(page, 3)).to_be_in_viewport()
    await page.keyboard.press("PageUp")
    await expect(line(page, 3)).not_to_be_in_viewport()
    assert {number for number, _ in await seen(page)} == {2}


async def test_markup_in_a_log_is_shown_as_colored_text(cluster: Served, page: Page) -> None:
    printed = r"\033[1;31m<b>red</b>\033[0m &amp; \033]0;title\007\033[2Jplain \342\200\256back\n"
    run = await cluster.ended(json.dumps({"name": "Marked", "run": f"printf '{printed}'"}))
    await page.goto(f"/runs/{run['id']}/log")
    await expect(line(page, 1).locator(".text")).to_have_text("<b>red</b> &amp; plain back")
    await expect(line(page, 1).locator(".fg-1.bold")).to_have_text("<b>red</b>")
    assert await page.locator(".log b").count() == 0


async def test_ansi_colors_have_sufficient_contrast(cluster: Served, browser: Browser) -> None:
    codes = [*range(30, 38), *range(40, 48), *range(90, 98), *range(100, 108), 2, 7, "38;5;52", "48;5;196"]
    printed = "\\n".join(f"\\033[{code}mcolour {code}\\033[0m" for code in codes)
    run = await cluster.ended(json.dumps({"name": "Palette", "run": f"printf '{printed}'"}))
    async with a_page(browser, cluster, viewport={"width": 1280, "height": 1200}) as page:
        await page.goto(f"/runs/{run['id']}/log?grep=colour+3#L2-L20")
        await expect(line(page, len(codes))).to_be_in_viewport()
        await expect(page.locator("mark").first).to_be_visible()
        assert await barriers_of(page, ".log") == []


async def test_stream_filter_and_timestamps_apply_to_the_log(cluster: Served, page: Page) -> None:
    run = await cluster.ended("name: Two\nrun: echo out; echo err >&2\n")
    await page.goto(f"/runs/{run['id']}/log")
    await expect(page.locator(".row")).to_have_count(2)
    await page.get_by_role("button", name="stderr").click()
    await expect(page.locator(".row .text")).to_have_text(["err"])
    await page.evaluate("localStorage.setItem('pistage.zone', 'utc')")
    await page.get_by_role("button", name="Timestamps").click()
    await page.reload()
    lines = await page.request.get(f"/api/v1/runs/{run['id']}/logs?by=line&stream=stderr", headers={"Accept": "json"})
    at = json.loads(await lines.text())["at"]
    await expect(page.locator(".row .at")).to_have_text([at[11:23]])


async def test_log_gap_is_shown_as_a_row_with_its_reason(cluster: Served, page: Page) -> None:
    run = await cluster.ended("name: Gap\nrun: echo one; echo two\n")

    async def with_gap(route: Route) -> None:
        answer = await route.fetch()
        first, *others = (await answer.text()).splitlines()
        gap = json.dumps({"kind": "gap", "number": 1, "text": "4,321 bytes were left out", "reason": "limit"})
        await route.fulfill(response=answer, body="\n".join([first, gap, *others]))

    await page.route("**/logs?by=line&offset=0*", with_gap)
    await page.goto(f"/runs/{run['id']}/log")
    await expect(page.locator(".row .text")).to_have_text(["one", "4,321 bytes were left out", "two"])
    await expect(page.locator(".is-gap .number")).to_have_count(0)


async def test_search_counts_matches_and_keys_step_through_them(cluster: Served, page: Page) -> None:
    run = await cluster.ended("name: Found\nrun: seq 1 30000; echo The END\n")
    await page.goto(f"/runs/{run['id']}/log")
    await expect(line(page, 1)).to_be_in_viewport()
    await page.keyboard.press("/")
    await page.keyboard.type("999")
    await page.keyboard.press("Enter")
    await expect(page.locator(".count")).to_have_text("1 of 57 lines")
    await expect(line(page, 999)).to_be_in_viewport()
    await expect(line(page, 999).locator("mark")).to_have_text("999")
    await page.keyboard.press("n")
    await expect(line(page, 1999)).to_be_in_viewport()
    await page.keyboard.press("Enter")
    await expect(line(page, 2999)).to_be_in_viewport()
    await page.keyboard.press("N")
    await expect(line(page, 1999)).to_be_in_viewport()
    await page.keyboard.press("N")
    await expect(line(page, 999)).to_be_in_viewport()
    await page.goto(f"/runs/{run['id']}/log?grep=the+end%24&regex=1")
    await expect(line(page, 30_001).locator("mark")).to_have_text("The END")
    await page.get_by_role("button", name="Match case").click()
    await expect(page.locator(".count")).to_have_text("0 lines")


@pytest.mark.nightly("tests/system/console/test_log.py")
async def test_keys_step_through_any_number_of_matches(cluster: Served, page: Page) -> None:
    run = await cluster.ended("name: Frequent\nrun: seq 1 250000\n")
    await page.goto(f"/runs/{run['id']}/log?grep=[02468]$&regex=1")
    await expect(page.locator(".count")).to_have_text("1 of 125,000 lines")
    await page.goto(f"/runs/{run['id']}/log?grep=.&regex=1#L240000")
    await expect(page.locator(".count")).to_have_text("250,000 lines")
    await expect(line(page, 240_000)).to_be_in_viewport()
    for key, there in (("n", 240_001), ("n", 240_002), ("N", 240_001), ("N", 240_000), ("N", 239_999)):
        await page.keyboard.press(key)
        await expect(page).to_have_url(re.compile(f"#L{there}$"))


async def test_f_key_jumps_to_the_end_of_each_failed_step(cluster: Served, page: Page) -> None:
    uses = {
        "good": [{"run": "seq 1 100"}],
        "bad": [{"run": "seq 1 300; exit 3"}],
        "worse": [{"run": "seq 1 400; exit 4"}],
    }
    run = await cluster.ended(json.dumps({"name": "Failing", "retry": 0, "uses": uses}))
    await page.goto(f"/runs/{run['id']}/log")
    steps = page.get_by_role("navigation", name="Tasks and steps")
    await expect(steps.get_by_role("link", name="bad failed")).to_be_visible()
    for name, last in (("bad", 300), ("worse", 400), ("bad", 300)):
        await page.keyboard.press("f")
        await expect(page).to_have_url(f"{cluster.url}/runs/{run['id']}/log?task={name}&step=1&attempt=1#end")
        await expect(line(page, last)).to_be_in_viewport()
    await steps.get_by_role("link", name="good succeeded").click()
    await expect(line(page, 1)).to_be_in_viewport()


async def has_printed(page: Page, run_id: str, last: str) -> bool:
    printed = await page.request.get(f"/api/v1/runs/{run_id}/logs")
    return (await printed.text()).endswith(f"\n{last}\n")


#: Enlarges a list that is scrolled to its end and adds lines within one frame, as when a master returns and the
#: connection notice disappears.
FOLLOWS_WHILE_GROWING = """async () => {
  const { lineList } = await import('/console/log/list.js')
  const frames = async () => { for (let left = 4; left; left -= 1) await new Promise(requestAnimationFrame) }
  const log = document.body.appendChild(Object.assign(document.createElement('div'), { className: 'log' }))
  const scroller = log.appendChild(Object.assign(document.createElement('div'), { className: 'lines' }))
  let count = 100
  log.style.height = '300px'
  const list = lineList(scroller, {
    count: () => count, rows: (line) => (line < count ? 1 : 0), want() {}, changed() {},
    view: (line) => ({ tag: 'div', props: {}, children: [line] }),
  })
  list.toEnd()
  await frames()
  log.style.height = '340px'
  scroller.getBoundingClientRect()
  count += 50
  await frames()
  return list.seen.last === count - 1
}"""


async def test_log_follows_new_lines_only_when_scrolled_to_the_end(cluster: Served, page: Page, tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    wait = f"until test -e {gate}; do sleep 0.05; done"
    script = f"seq 1 100; {wait}; seq 101 300; until test -e {gate}2; do sleep 0.05; done; seq 301 400"
    run = await cluster.run(json.dumps({"name": "Live", "run": script}))
    await until(lambda: has_printed(page, run["id"], "100"))
    await page.goto(f"/runs/{run['id']}/log")
    await expect(line(page, 100)).to_be_in_viewport()
    gate.touch()
    await expect(line(page, 300)).to_be_in_viewport()
    await page.keyboard.press("PageUp")
    await expect(line(page, 300)).not_to_be_in_viewport()
    before = await seen(page)
    (tmp_path / "gate2").touch()
    news = page.get_by_role("button", name="100 new lines ↓")
    await expect(news).to_be_visible()
    assert await seen(page) == before
    await news.click()
    await expect(line(page, 400)).to_be_in_viewport()
    assert await page.evaluate(FOLLOWS_WHILE_GROWING)


async def test_deleted_logs_are_reported_as_deleted(cluster: Served, page: Page) -> None:
    run = await cluster.ended("name: Gone\nrun: echo one\n")
    await cluster.ended("name: Gone\nrun: echo two\n")
    await cluster.client.put_retention("Gone", age_s=None, bytes_max=None, runs_max=1)
    await page.goto(f"/runs/{run['id']}/log")
    await expect(page.locator(".log")).to_contain_text("the logs of Gone#1 were deleted at")


async def test_load_error_is_shown_until_the_log_is_readable(cluster: Served, page: Page) -> None:
    run = await cluster.ended("name: Archived\nrun: echo one\n")
    await page.route("**/logs?by=line&offset=0*", lambda route: route.abort())
    await page.goto(f"/runs/{run['id']}/log")
    note = page.get_by_text("Cannot load these lines")
    await expect(note).to_be_visible()
    await page.unroute("**/logs?by=line&offset=0*")
    await expect(line(page, 1).locator(".text")).to_have_text("one")
    await expect(note).not_to_be_visible()


async def test_log_continues_after_the_master_restarts(browser: Browser, tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    flags = ("--allow-host-runtime", "--ignore-images")
    async with a_cluster(tmp_path, "host", flags) as (processes, api):
        script = f"seq 1 200; until test -e {gate}; do sleep 0.05; done; seq 201 400"
        run = await api.submit(json.dumps({"name": "Live", "run": script}))
        context = await browser.new_context(base_url=api.url, extra_http_headers={"Authorization": f"Bearer {TOKEN}"})
        context.set_default_timeout(PATIENCE_MS)
        page = await context.new_page()
        await page.goto(f"/runs/{run['id']}/log")
        await expect(line(page, 200)).to_be_in_viewport()
        processes.kill("master")
        gate.touch()
        processes.start_master()
        await expect(line(page, 400)).to_be_in_viewport()
        first = 400
        while first > 1:
            first = (await seen_numbers(page))[0]
            await page.keyboard.press("PageUp")
            await expect(line(page, max(1, first - 1))).to_be_in_viewport()
        await context.close()
