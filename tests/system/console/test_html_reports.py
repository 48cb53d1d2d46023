"""Browser test that an HTML report artifact works in a logged-in browser, but cannot use the session."""

import pytest
from playwright.async_api import Page, expect

from tests.support.console.pages import Served

pytestmark = [pytest.mark.browser]

REPORT = r"""
name: Report
artifacts: {report: report/}
run: |
  mkdir -p report/pages
  cd report
  echo '<link rel=stylesheet href=style.css><h1>Report</h1><a href="pages/two.html">More</a><p></p>' >index.html
  echo '<script type=module src=main.js></script>' >>index.html
  echo 'h1 { color: rgb(1, 2, 3) }' >style.css
  echo '{"title": "All tests passed"}' >data.json
  echo '<h1>Page two</h1><a href="../">Back</a>' >pages/two.html
  cat >main.js <<'END'
  document.querySelector('h1').textContent = (await (await fetch('./data.json')).json()).title
  const asked = await fetch('/api/v1/runs', {credentials: 'include'}).then(answer => answer.status, () => 'nothing')
  document.querySelector('p').textContent = `It got ${asked}`
  END
"""


async def test_html_report_works_but_cannot_reach_the_api(cluster: Served, page: Page) -> None:
    run = await cluster.ended(REPORT)
    assert run["state"] == "succeeded", run
    await page.goto(f"/api/v1/runs/{run['id']}/artifacts/main/report?view=1")
    await expect(page.get_by_role("heading", name="All tests passed")).to_have_css("color", "rgb(1, 2, 3)")
    await expect(page.get_by_text("It got nothing")).to_be_visible()
    await page.get_by_role("link", name="More").click()
    await expect(page.get_by_role("heading", name="Page two")).to_be_visible()
    await page.get_by_role("link", name="Back").click()
    await expect(page.get_by_role("heading", name="All tests passed")).to_be_visible()
    assert await page.evaluate("origin") == "null"
