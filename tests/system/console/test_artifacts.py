"""Browser tests for the artifacts and test reports on a run page."""

import re

import pytest
from playwright.async_api import Page, expect

from tests.support.console.pages import Served

pytestmark = [pytest.mark.browser]

TESTED = r"""
name: Tested
retry: 0
uses:
  build:
    artifacts: {site: {paths: site/, keep: forever}, data: data.bin}
    steps:
      - run: mkdir site; echo '<h1>All is well</h1>' >site/index.html; echo 1 >data.bin
  unit:
    reports: {junit: junit.xml, coverage: lines.info}
    steps:
      - run: |
          cat >junit.xml <<'END'
          <testsuite>
            <testcase name="adds" time="0.5"/>
            <testcase name="fetches" time="2"><flakyFailure message="no answer"/></testcase>
            <testcase name="divides &lt;b&gt;" time="0.1">
              <failure message="expected &lt;i&gt;2&lt;/i&gt;">at line 7</failure>
            </testcase>
            <testcase name="later"><skipped/></testcase>
          </testsuite>
          END
          printf 'SF:a.c\nDA:1,1\nDA:2,0\nend_of_record\n' >lines.info
          exit 1
"""


async def test_run_page_shows_artifacts_and_test_results(cluster: Served, page: Page) -> None:
    run = await cluster.ended(TESTED)
    await page.goto(f"/runs/{run['id']}")
    await page.get_by_role("link", name="1 test failed").click()
    tests = page.locator(".about")
    for text in ("1 failed", "2 passed", "1 skipped", "in 2.6s", "50% line coverage"):
        await expect(tests).to_contain_text(text)
    await expect(tests.get_by_text("divides <b>").first).to_be_visible()
    await expect(tests.get_by_text("at line 7")).to_be_visible()
    await expect(message := tests.get_by_text("expected <i>2</i>")).to_be_visible()
    await expect(message).to_have_css("font-family", re.compile("monospace"))  # it may contain a diff
    await expect(message).to_have_css("white-space", "pre-wrap")
    await tests.get_by_text("1 flaky (failed, then passed on retry)").click()
    await expect(tests.get_by_text("fetches").first).to_be_visible()

    await page.get_by_role("link", name="Artifacts 2").click()
    site = page.get_by_role("row").filter(has_text="site")
    await expect(site).to_contain_text("never")
    async with page.expect_popup() as opened:
        await site.get_by_role("link", name="Open").click()
    await expect((await opened.value).get_by_role("heading", name="All is well")).to_be_visible()
    data = page.get_by_role("row").filter(has_text="data")
    await expect(data.get_by_role("link", name="Open")).to_have_count(0)
    async with page.expect_download() as begun:
        await data.get_by_role("link", name="Download").click()
    assert re.search(r"data\.tar$", (await begun.value).suggested_filename)
    await data.get_by_role("button", name="Remove").click()
    await page.get_by_role("dialog").get_by_role("button", name="Remove artifact").click()
    await expect(data).to_have_count(0)
    await expect(site).to_be_visible()


async def test_truncated_report_is_not_shown_as_a_success(cluster: Served, page: Page) -> None:
    text = """{name: Cut, retry: 0, reports: {junit: a.xml}, run: "echo '<testsuite><testcase/><testca' >a.xml"}"""
    await page.goto(f"/runs/{(await cluster.ended(text))['id']}?view=tests")
    tests = page.locator(".report")
    for said in ("incomplete", "1 passed", "is truncated at line 1"):
        await expect(tests).to_contain_text(said)
    await expect(tests.locator(".is-succeeded")).to_have_count(0)


async def test_the_jobs_of_a_split_task_are_shown_as_one_report(cluster: Served, page: Page) -> None:
    text = """{name: Parts, tasks: {test: {matrix: {n: [1, 2]}, reports: {junit: a.xml},
      run: "echo '<testsuite><testcase/></testsuite>' >a.xml"}}}"""
    run = await cluster.ended(text)
    reports = await cluster.client.fetch_test_reports(run["id"])
    for report in reports["items"]:  # `split` itself needs a repository
        report["summary"]["split"] = {"title": "test", "jobs": 2}
    await page.route("**/api/v1/runs/*/tests*", lambda route: route.fulfill(json=reports))
    await page.goto(f"/runs/{run['id']}?view=tests")
    await expect(page.locator(".report .counts")).to_contain_text("2 passed")
    await expect(page.locator(".report").get_by_role("link")).to_have_text(["test:1", "test:2"])
