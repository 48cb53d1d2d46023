"""Browser tests for the run page: task states and their reasons, its views, and actions such as retry and cancel."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path
from typing import Any

import pytest
from playwright.async_api import Locator, Page, expect

from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import Served, rerun
from tests.support.console.synthetic_runs import made_run, made_task, show_run, tangled

pytestmark = [pytest.mark.browser]

RELEASE = """
name: Release
retry: 0
with: {target: '<b>staging</b>'}
uses:
  build: [{run: echo compile}]
  unit:
    needs: [build]
    steps: [{name: run the tests, run: 'seq 200; echo "boom: <i>expected</i> 3" >&2; test -e /nowhere'}]
  publish: {needs: [unit], steps: [{run: echo publish}]}
"""
WAITS = "name: Train\nagent: {gpu: 'true'}\nrun: echo trained\n"


def side(page: Page) -> Locator:
    return page.get_by_role("navigation", name="Tasks and steps")


async def open_view(page: Page, name: str) -> None:
    tab = page.get_by_role("navigation", name="Run views").get_by_role("link", name=name)
    await tab.click()
    await expect(tab).to_have_attribute("aria-current", "page")


async def test_one_click_on_a_run_shows_the_failing_line(cluster: Served, page: Page) -> None:
    script = "\n".join([*(f"echo part {at}" for at in range(9)), "seq 50000; echo 'boom: <i>3</i>'; exit 3"])
    skipped = {"when": False, "steps": [{"run": "true"}]}  # skipped tasks start no process
    uses: dict[str, Any] = {f"docs_{at}": skipped for at in range(150)}
    uses["build"] = [{"run": "true"}]
    uses["unit"] = {"needs": ["build"], "steps": [{"run": "true"}, {"name": "tests", "run": script}, {"run": "true"}]}
    await cluster.ended(json.dumps({"name": "Wide", "retry": 0, "uses": uses}))
    await page.goto("/runs")
    await page.get_by_role("link", name="Wide#1").first.click()
    await expect(page.locator(".log .row").filter(has_text="boom: <i>3</i>")).to_be_in_viewport(ratio=0.9)
    await expect(page.get_by_role("region", name="Command")).to_have_text("echo part 0\necho part 1\necho part 2")
    for seen in (side(page).locator("[aria-current]"), page.locator(".log .row").last):
        await expect(seen).to_be_in_viewport(ratio=0.9)
    await expect(side(page).locator("[aria-current]")).to_have_text(re.compile(r"tests.*failed.*\ds"))
    assert await page.evaluate("[scrollY, document.documentElement.scrollHeight]") == [0, 800]
    box = await page.locator(".log").bounding_box()
    assert box and box["width"] > 900 and box["height"] > 400
    await page.get_by_role("button", name="Show all 10 lines").click()
    await expect(page.get_by_role("region", name="Command")).to_contain_text("echo 'boom: <i>3</i>'")


async def test_embedded_log_supports_search_and_line_links(cluster: Served, page: Page) -> None:
    run = await cluster.ended(RELEASE)
    await page.goto(f"/runs/{run['id']}?view=steps")  # the view's name in earlier releases
    task = page.get_by_role("region", name="unit", exact=True)
    await expect(task).to_contain_text("the command ended with exit code")
    await expect(side(page).locator(".is-chosen > a")).to_have_accessible_name(re.compile("^unit failed"))
    await expect(page).to_have_title("Release#1 failed · Pistage")
    await expect(task.get_by_role("link", name="Line 201")).to_be_in_viewport()
    await page.keyboard.press("Home")
    await task.get_by_role("link", name="Line 3", exact=True).click()
    await expect(page).to_have_url(f"/runs/{run['id']}?task=unit&step=1&attempt=1#L3")
    await expect(task.locator(".row.is-marked")).to_have_count(1)
    await page.keyboard.press("/")
    await page.keyboard.type("150")
    await page.keyboard.press("Enter")
    await expect(task.locator("mark")).to_be_in_viewport()
    icon = page.locator("link[rel=icon]")
    failed = await icon.get_attribute("href")
    await task.get_by_role("link", name="Full log").click()
    await expect(page).to_have_title("Release#1 failed, logs · Pistage")
    await expect(icon).to_have_attribute("href", failed or "")
    await expect(page).to_have_url(f"/runs/{run['id']}/log?task=unit&step=1&attempt=1#end")
    await expect(page.get_by_role("region", name="Command")).to_contain_text("test -e /nowhere")
    await expect(side(page).locator("[aria-current]")).to_have_text(re.compile(r"run the tests.*\ds"))


async def test_retrying_failed_tasks_opens_the_new_run(cluster: Served, page: Page) -> None:
    run = await cluster.ended(RELEASE)
    await page.goto(f"/runs/{run['id']}")
    await page.get_by_role("button", name="Retry failed tasks").click()
    await expect(page.get_by_role("heading", level=1)).to_contain_text("Release#2")
    await expect(page.get_by_role("link", name=re.compile("retry of #1"))).to_be_visible()
    again = await cluster.client.fetch_run("Release#2")
    assert [task["kept_from"] for task in again["tasks"]] == [run["id"], None, None]


async def test_retry_asks_before_it_repeats_other_tasks(cluster: Served, page: Page) -> None:
    run = await cluster.ended(RELEASE)
    await page.route(re.compile("/retry.*from=unit"), lambda route: route.fulfill(json={"also_repeated": ["build"]}))
    await page.goto(f"/runs/{run['id']}")
    await rerun(page, "Retry from unit")
    await expect(page.get_by_role("dialog")).to_contain_text(re.compile("build.? had succeeded and will run again"))
    await page.get_by_role("button", name="Retry these too").click()
    await expect(page.get_by_role("heading", level=1)).to_contain_text("Release#2")


async def test_a_wait_names_its_runs_and_a_retry_of_a_replaced_run_is_refused(cluster: Served, page: Page) -> None:
    schedule = "schedule: {cron: '0 2 * * *', enabled: false}"
    await cluster.client.submit({"definition": f"name: Orders\n{schedule}\ntasks: {{export: {{wait: 0s}}}}"})
    await cluster.client.submit(
        {"definition": f"name: Revenue\n{schedule}\ntasks: {{w: {{wait: {{runs: Orders, timeout: 1h}}}}}}"}
    )
    runs = []
    for name in ("Orders", "Revenue", "Orders"):
        runs.append(await cluster.client.run_schedule(name, at="2025-03-01"))
        await cluster.client.wait_for_run(runs[-1]["id"], timeout_s=60)
    await page.goto(f"/runs/{runs[1]['id']}?task=w")
    await expect(page.get_by_text("The wait accepted")).to_contain_text("Orders#1 of 2025-03-01 (replaced)")
    await page.get_by_role("link", name="Orders#1").click()
    await expect(page.get_by_role("heading", level=1)).to_contain_text("Orders#1")
    await page.get_by_role("button", name="Retry all").click()
    await expect(page.get_by_text("Orders#2 is a newer run").first).to_be_visible()
    await expect(page.get_by_role("heading", level=1)).to_contain_text("Orders#1")

    await page.goto("/runs")
    for number in (1, 2):
        row = page.get_by_role("row").filter(has_text=re.compile(rf"Orders\s*#{number}"))
        await row.get_by_role("checkbox").check()
    await page.get_by_role("button", name="Retry", exact=True).click()
    await expect(page.get_by_text("Retried: 1 of 2").first).to_be_attached()


async def test_failed_task_can_be_found_and_retried_by_keyboard(cluster: Served, page: Page) -> None:
    run = await cluster.ended(RELEASE)
    await page.goto(f"/runs/{run['id']}?task=build")
    await expect(page.get_by_role("region", name="build", exact=True)).to_be_visible()
    await page.keyboard.press("f")
    await expect(page.get_by_role("region", name="unit", exact=True)).to_be_visible()
    await page.keyboard.press("r")
    await expect(page.get_by_role("dialog").get_by_role("button", name="Retry failed tasks")).to_be_focused()
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("heading", level=1)).to_contain_text("Release#2")


async def test_step_paused_on_failure_can_be_failed_or_resumed(cluster: Served, page: Page, tmp_path: Path) -> None:
    steps = [{"run": "echo made >file"}, {"name": "check", "run": f"cat file; test -e {tmp_path}/mended"}]
    await cluster.client.put_action("Ada's", json.dumps({"name": "Ada's", "retry": 0, "uses": {"unit": steps}}))
    heading, hold = page.get_by_role("heading", level=1), page.get_by_role("region", name="Paused on failure")
    await page.goto("/start?action=Ada's")
    await page.get_by_text("More options", exact=True).click()
    await page.get_by_label("Pause on failure").select_option("for 2h")
    await page.get_by_role("button", name="Start", exact=True).click()
    await expect(hold).to_contain_text(re.compile(r"“check” failed.*is kept for another (2h|1h \d+m)"))
    assert shlex.split(await hold.locator("code").inner_text()) == ["pistage", "debug", "Ada's#1/unit"]
    await expect(heading).to_contain_text("paused")
    assert await barriers_of(page, "main") == []
    await hold.get_by_role("button", name="Fail task").click()
    await page.get_by_role("button", name="Fail now").click()
    await rerun(page, "Retry and pause on failure")
    await expect(hold).to_contain_text("#2/unit")
    (tmp_path / "mended").touch()
    await hold.get_by_role("button", name="Resume").click()
    await expect(heading).to_contain_text("succeeded")
    await expect(page.locator(".why")).to_contain_text(
        "Paused on failure at “check”: resumed by a user with the cluster token."
    )


async def test_states_change_without_a_reload(cluster: Served, page: Page) -> None:
    run = await cluster.run(
        "name: Slow\nuses:\n  first: [{run: sleep 600}]\n  then: {needs: [first], steps: [{run: echo}]}\n"
    )
    await page.goto(f"/runs/{run['id']}")
    heading = page.get_by_role("heading", level=1)
    await expect(heading).to_contain_text("running")
    icon = page.locator("link[rel=icon]")
    running = await icon.get_attribute("href")
    await cluster.client.cancel_run(run["id"])  # as another user would
    await expect(heading).to_contain_text("cancelled")
    await expect(side(page).get_by_role("link", name="first cancelled")).to_be_visible()
    await expect(icon).not_to_have_attribute("href", running or "")
    await page.get_by_role("link", name="Runs", exact=True).click()
    await expect(icon).to_have_attribute("href", re.compile(r"/icon\.svg$"))


async def test_waiting_task_explains_why_it_waits(cluster: Served, page: Page) -> None:
    run = await cluster.run(WAITS)
    await page.goto(f"/runs/{run['id']}")
    task = page.get_by_role("region", name="main", exact=True)
    await expect(task).to_contain_text("label gpu=true is missing")
    await expect(task).to_contain_text("No registered agent meets")
    await page.get_by_role("button", name="Priority 0").click()
    await page.get_by_role("spinbutton").fill("7")
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("button", name="Priority 7")).to_be_visible()
    await page.get_by_role("button", name="Cancel task").click()
    await page.get_by_role("button", name="Cancel this task").click()
    await expect(task).to_contain_text("The task was cancelled by a user with the cluster token")


async def test_details_separate_passed_parameters_from_defaults(cluster: Served, page: Page) -> None:
    run = await cluster.ended(RELEASE.replace("echo publish", "'echo {{ .note | q }}'"), note="<b>&amp;</b>")
    await page.goto(f"/runs/{run['id']}")
    await open_view(page, "Details")
    await expect(page.get_by_role("region", name="Parameters").locator("dl")).to_have_text("note<b>&amp;</b>")
    await page.get_by_text("Plan", exact=True).click()
    await page.locator("details details summary").filter(has_text="unit after").click()
    await expect(page.locator(".planned pre")).to_contain_text("<i>expected</i>")
    row = page.get_by_role("row").filter(has_text="target")
    await expect(row).to_contain_text("<b>staging</b>")
    await expect(row).to_contain_text("with key of the pipeline file")
    assert await page.locator("main b, main i").count() == 0


async def test_slow_cleanup_can_be_stopped(cluster: Served, page: Page) -> None:
    steps = "[{name: work, run: sleep 600}, {name: tidy, when: always, run: echo tidying; sleep 600}]"
    run = await cluster.run(f"name: Tidy\nretry: 0\nuses:\n  all: {steps}\n")
    await page.goto(f"/runs/{run['id']}")
    task = page.get_by_role("region", name="all", exact=True)
    await expect(task).to_contain_text("Running on")
    await page.get_by_role("button", name="Cancel", exact=True).click()
    await page.get_by_role("button", name="Cancel run").click()
    await expect(task.locator(".log")).to_contain_text("tidying")
    await task.get_by_role("button", name="Stop cleanup").click()
    await page.get_by_role("button", name="Stop now").click()
    await expect(page.get_by_role("heading", level=1)).to_contain_text("cancelled")


async def test_run_can_be_pinned_and_unpinned(cluster: Served, page: Page) -> None:
    run = await cluster.ended("name: Kept\nrun: echo kept\n")
    await page.goto(f"/runs/{run['id']}?view=details")
    pin = page.get_by_role("button", name="Pin")
    await pin.click()
    await expect(pin).to_have_attribute("aria-pressed", "true")
    await expect(page.get_by_text("are kept until the run is unpinned")).to_be_visible()
    assert (await cluster.client.fetch_run(run["id"]))["is_pinned"]
    await pin.click()
    await expect(pin).to_have_attribute("aria-pressed", "false")


async def test_timeline_legend_lists_only_the_colors_in_use(page: Page) -> None:
    build = made_task("build", outputs={"tag": "<b>1.2</b>"})
    tasks = [build, made_task("unit", ["build"], "failed"), made_task("publish", ["unit"], "skipped")]
    await show_run(page, made_run(tasks, "failed"), "timeline")
    await expect(page.locator(".timeline .who")).to_have_text(["build", "unit", "publish"])
    await expect(page.locator(".legend > span")).to_have_text(["succeeded", "failed"])
    colours = "(spans) => spans.map((span) => getComputedStyle(span).backgroundColor)"
    named, drawn = [await page.locator(f"{part} .span").evaluate_all(colours) for part in (".legend", ".track")]
    assert named == drawn
    await page.get_by_role("link", name=re.compile(r"^build, .+, succeeded$")).click()
    await page.get_by_role("button", name="About this task").click()
    await expect(page.get_by_role("dialog")).to_contain_text("tag: <b>1.2</b>")
    await page.get_by_role("dialog").get_by_role("link", name="unit").click()
    await expect(page.get_by_role("region", name="unit", exact=True)).to_be_visible()


async def test_timeline_shows_phases_and_the_critical_path(page: Page) -> None:
    seconds = {"waiting": 1, "pull": 10, "cache_restore": 5, "step": 44.95, "unknown": 0.05}
    build = made_task("build", phases=[{"name": name, "duration_s": s} for name, s in seconds.items()])
    await show_run(page, made_run([build, made_task("lint")], critical_path=["build"]), "timeline")
    await expect(page.locator(".critical-path")).to_have_text("Critical path: build 1m 1s")
    await expect(page.locator(".is-critical .who")).to_have_text(["build"])
    await expect(page.locator(".is-critical .span.cache")).to_have_attribute("title", re.compile(r"cache restore.*5s"))
    table = page.get_by_role("region", name="Time by phase")
    await expect(table.locator("thead th")).to_have_text(
        ["task", "waiting", "pull", "cache restore", "steps", "other", "total"]
    )
    await expect(table.locator("td")).to_have_text(["1s", "10s", "5s", "45s", "0.05s", "1m 1s"])
    assert await barriers_of(page) == []
    await page.set_viewport_size({"width": 390, "height": 800})
    await expect(table.locator("thead")).to_have_css("position", "static")
    await expect(table.locator("td").first).to_have_css("display", "table-cell")


async def test_graph_has_a_tab_only_if_there_are_dependencies(page: Page) -> None:
    alone, pair = [made_task("a"), made_task("b")], [made_task("a"), made_task("b", ["a"])]
    for tasks, tabs in ((alone, 0), (pair, 1), (tangled(200, 10, seed=3), 1)):
        await show_run(page, made_run(tasks))
        await expect(side(page)).to_be_visible()
        await expect(page.locator(".graph")).to_have_count(0)
        await expect(page.get_by_role("link", name="Graph", exact=True)).to_have_count(tabs)


async def test_missing_run_is_reported_only_once(cluster: Served, page: Page) -> None:
    await page.goto("/runs/nonsense")
    await expect(page.get_by_text("Run not found.")).to_be_visible()
    await expect(page.get_by_role("alert")).to_be_empty()


async def test_failed_matrix_opens_at_the_failed_job(page: Page) -> None:
    legs = [made_task(f"test:{at}", ["list"], "failed" if at == 2 else "succeeded", leg_of="test") for at in range(4)]
    matrix = made_task("test", ["list"], "failed", attempts=[])
    await show_run(page, made_run([made_task("list"), matrix, made_task("report", ["test"]), *legs], "failed"))
    await expect(page.get_by_role("heading", name="test:2")).to_be_visible()
    names = side(page).locator(".entry > a > bdi")
    await expect(names).to_have_text(["list", "test", "test:0", "test:1", "test:2", "test:3", "report"])
    await names.nth(1).click()
    await expect(page.get_by_role("heading", name="test", exact=True)).to_be_visible()
    await open_view(page, "Graph")
    await expect(page.get_by_role("list", name="Tasks in the graph").get_by_role("listitem")).to_have_text(
        ["list: succeeded", "test: 3/4, 1 failed; after list", "report: succeeded; after test"]
    )
    await page.locator(".graph").get_by_role("button", name=re.compile(r"^test:2, (.+, )?failed$")).click()
    await expect(page.get_by_role("heading", name="test:2")).to_be_visible()


def _twice_failed(name: str) -> dict[str, Any]:
    task = made_task(name, state="failed", leg_of="test")
    return task | {"attempts": [task["attempts"][0] | {"number": number} for number in (1, 2)]}


def _report(task: str, attempt: int, *failed: str) -> dict[str, Any]:
    failures = [{"name": name, "message": "267 is not 268", "text": f"in {name}"} for name in failed]
    tests = {"passed": 4, "failed": len(failed), "skipped": 0, "time_s": 1.5}
    return {"task": task, "attempt": attempt, "summary": {"tests": tests, "failures": failures}}


async def test_failure_repeated_across_jobs_and_attempts_is_listed_once(page: Page) -> None:
    legs = ("test:slim", "test:alpine")
    reports = [one for leg in legs for one in (_report(leg, 1, "tax", "shaky"), _report(leg, 2, "tax"))]
    tasks = [made_task("test", state="failed", attempts=[]), *map(_twice_failed, legs)]
    await show_run(page, made_run(tasks, "failed"), reports=reports)
    await open_view(page, "Tests")
    failed = page.get_by_role("region", name="Failed tests")
    await expect(failed.locator("summary .label")).to_have_text(list(legs))
    await expect(page.locator("main pre:visible")).to_have_text(["in tax"])
    await expect(page.get_by_text("shaky", exact=True)).to_be_hidden()
    await page.get_by_text("Earlier attempts").click()
    await expect(page.get_by_text("shaky", exact=True)).to_be_visible()
    assert await barriers_of(page) == []
    await page.get_by_role("link", name="test:alpine, attempt 1").click()
    await expect(page.get_by_role("region", name="test:alpine", exact=True)).to_contain_text("Attempt 1 of 2")


async def test_run_page_shows_trust_badges_and_resource_usage(page: Page) -> None:
    task = made_task(
        "unit", state="failed", reason="the secret 'k' is not for it (`pistage secret set k` changes that)"
    )
    usage = {"cpu_s": 75, "memory_bytes": 40 << 20, "cpus_reserved": 2, "memory_reserved_bytes": 4 << 30}
    task["attempts"][0]["steps"][0]["usage"] = usage | {"hint": "it used far less than it reserves"}
    debugged = {"by": ["ann"], "at": task["started_at"], "run": "Made#7", "task": "unit"}
    await show_run(page, made_run([task], "failed", is_untrusted=True, debugged=debugged))
    await expect(page.locator(".run-head .badge")).to_have_text(["untrusted", "debugged"])
    await expect(page.locator(".why")).to_contain_text("is not for it (pistage secret set k changes that).")
    await expect(page.locator(".usage p")).to_have_text(
        [
            "Image alpine:3",
            "CPU time 1m 15s, with 2 CPUs reserved",
            "Peak memory 40 MiB of 4.0 GiB reserved",
            "It used far less than it reserves.",
        ]
    )


async def test_nothing_is_wider_than_a_small_screen(page: Page) -> None:
    name = "x" * 190
    tasks = [made_task(name, state="failed", reason="y" * 5000), made_task("unit", [name], "skipped")]
    await page.set_viewport_size({"width": 360, "height": 740})
    await show_run(page, made_run(tasks, "failed", name=name, reason="z" * 5000), reports=[_report(name, 1, name)])
    for view in ("Graph", "Timeline", "Tests", "Details", "Logs"):
        await open_view(page, view)
        assert await page.evaluate("document.documentElement.scrollWidth") <= 360, view


async def test_every_view_of_a_run_is_accessible(page: Page) -> None:
    legs = [made_task(f"load:{at}", ["fetch"], "failed" if at == 7 else "succeeded") for at in range(8)]
    states = ["running", "queued", "pending", "cancelled", "skipped", "lost"]
    run = made_run([made_task("fetch"), *legs, *(made_task(f"{state} one", ["load:1"], state) for state in states)])
    await show_run(page, run)
    for view in ("Graph", "Timeline", "Details", "Logs"):
        await open_view(page, view)
        assert await barriers_of(page) == []


async def test_timeline_separates_waiting_starting_and_running(page: Page) -> None:
    await page.goto("/runs")
    spans: list[dict[str, Any]] = await page.evaluate("""async () => {
      const { spansOf } = await import('/console/run/spans.js')
      const attempt = (assigned_at, started_at, finished_at, state) => ({ assigned_at, started_at, finished_at, state })
      const attempts = [attempt(30, 35, 50, 'failed'), attempt(60, 61, null, 'running')]
      const ends = new Map([['first', 10], ['second', 20]])
      return spansOf({ state: 'running', needs: ['first', 'second'], attempts }, ends, 0, 100)
    }""")
    assert [(span["kind"], span["from"], span["to"]) for span in spans] == [
        ("waiting", 20, 30),
        ("starting", 30, 35),
        ("running", 35, 50),
        ("waiting", 50, 60),
        ("starting", 60, 61),
        ("running", 61, 100),
    ]


async def test_long_list_of_agents_with_one_reason_is_truncated(page: Page) -> None:
    await page.goto("/runs")
    lines = await page.evaluate("""async () => {
      const { explain } = await import('/console/run/words.js')
      const agents = Array.from({ length: 1000 }, (_, at) => ({ name: `m${at}`, reasons: ['has no room'] }))
      const waiting = { since: 0, holds: [], turn: null, agents, is_placeable: true }
      return explain({ state: 'queued', waiting, attempts: [] })
    }""")
    assert lines[-1].startswith("m0, m1, ")
    assert lines[-1].endswith(", m19 and 980 more: has no room.")


async def test_attempt_waiting_for_a_node_shows_the_reason(page: Page) -> None:
    await page.goto("/runs")
    (line,) = await page.evaluate("""async () => {
      const { explain } = await import('/console/run/words.js')
      const running = { agent_name: 'cluster', attempt: 1, is_accepted: true, since: new Date().toISOString() }
      return explain({ state: 'running', running, reason: 'no node can take its pod', attempts: [] })
    }""")
    assert line.startswith("Waiting on ")
    assert line.endswith(". No node can take its pod.")


async def test_attempts_without_a_node_are_shown_as_waiting(page: Page) -> None:
    await page.goto("/runs")
    lines, spans = await page.evaluate("""async () => {
      const { explain } = await import('/console/run/words.js')
      const { spansOf } = await import('/console/run/spans.js')
      const at = (ms) => new Date(ms).toISOString()
      const first = { number: 1, state: 'lost', reason: 'no node', is_returned: true, retried_at: at(20) }
      const attempts = [{ ...first, started_at: at(10), finished_at: at(20) }, { state: 'running', started_at: at(30) }]
      const task = { state: 'queued', needs: [], attempts }
      return [explain(task), spansOf(task, new Map(), 0, 100)]
    }""")
    assert lines == ["Moved after attempt 1: no node."]
    assert spans == [{"kind": "waiting", "state": "queued", "from": 0, "to": 100}]


async def test_a_probe_that_exited_with_75_is_not_shown_as_failed(page: Page) -> None:
    await page.goto("/runs")
    words = await page.evaluate("""async () => {
      const { withProbes, wordOf } = await import('/console/states.js')
      const steps = [{ id: '1', state: 'failed' }, { id: '2', state: 'failed' }]
      const attempts = [true, false].map((is) => ({ state: 'failed', failed_step: '2', steps, is_not_yet: is }))
      return withProbes({ attempts }).attempts.map((one) => [one, ...one.steps].map(({ state }) => wordOf(state)))
    }""")
    assert words == [["not yet", "failed", "not yet"], ["failed", "failed", "failed"]]


async def test_task_is_shown_as_having_no_logs_only_if_no_step_printed(cluster: Served, page: Page) -> None:
    for first, last, shown in (
        ("echo built", "true", "built"),
        ("echo built", "false", "“last” has no logs."),
        ("true", "true", "This task has no logs."),
    ):
        run = await cluster.ended(
            f"name: A\nretry: 0\nuses: {{a: [{{run: '{first}'}}, {{name: last, run: '{last}'}}]}}"
        )
        await page.goto(f"/runs/{run['id']}?task=a")
        await expect(page.locator(".task .log")).to_contain_text(shown)


async def test_service_is_listed_with_its_own_log(cluster: Served, page: Page) -> None:
    task = made_task("test", state="failed")
    (attempt,) = task["attempts"]
    attempt["services"] = [attempt["steps"][0] | {"id": "10001", "name": "db", "state": "succeeded"}]
    await show_run(page, made_run([task], "failed"))
    await expect(side(page).locator("[aria-current]")).to_contain_text("work")
    async with page.expect_request(re.compile(r"/runs/made/logs\?.*step=10001")):
        await side(page).get_by_role("link", name="service db").click()
    await expect(side(page).locator("[aria-current]")).to_contain_text("service db")


async def test_the_run_page_lists_warnings_with_their_lines(cluster: Served, page: Page) -> None:
    run = await cluster.ended("name: Noted\ndescription: {{ <b>gate</b> }}\nrun: echo\n")
    await page.goto(f"/runs/{run['id']}")
    warnings = page.get_by_role("region", name="Warnings")
    await expect(warnings).to_contain_text("Noted:2: YAML reads a value")
    await expect(warnings).to_contain_text("<b>gate</b>")
