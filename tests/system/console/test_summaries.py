"""Browser tests for summaries on the run page and on approval cards."""

import pytest
from playwright.async_api import Page, expect

from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import Served

pytestmark = [pytest.mark.browser]

PLANNED = r"""
name: Planned
tasks:
  plan:
    run: |
      cat >>"$PISTAGE_SUMMARY" <<'END'
      # Terraform plan

      **2** to add, *1* to change: [details](https://example.com/plan)

      | resource | action | cost |
      | --- | --- | --: |
      | `aws_instance.web` | create | 12.50 |
      | `aws_db_instance.orders_replica_in_another_region` | update | 140.00 |

      <details><summary>Hostile</summary>

      - <script>document.title = 'taken'</script> <img src="/taken" onerror="document.title = 'taken'">
      - ![chart](https://example.com/chart.png) [script](javascript:alert(1)) [logout](/logout)

      </details>

      ```diff
      + instance_type = "t3.small"
      ```
      END
  other: {run: 'echo Unrelated >>"$PISTAGE_SUMMARY"'}
  apply: {needs: plan, approve: true, run: echo applied}
"""


async def test_summaries_are_shown_on_the_card_and_the_run_page_and_load_nothing(cluster: Served, page: Page) -> None:
    run = await cluster.run(PLANNED)
    await page.goto(f"/runs/{run['id']}?task=apply")
    card = page.get_by_role("region", name="Approval of")
    await expect(card.get_by_role("cell", name="12.50")).to_be_visible()
    await expect(card).not_to_contain_text("Unrelated")
    assert await barriers_of(page) == []

    await card.get_by_role("button", name="Approve").click()
    dialog = page.get_by_role("dialog")
    await expect(dialog.get_by_role("cell", name="12.50")).to_be_visible()
    assert await dialog.locator(".markdown").evaluate("e => e.offsetWidth === e.closest('form').offsetWidth")
    await page.keyboard.press("Escape")

    await page.get_by_role("link", name="Summary", exact=True).click()
    await expect(page.get_by_text("Unrelated")).to_be_visible()
    shown = page.locator(".markdown").first
    await expect(shown).to_contain_text("<script>document.title = 'taken'</script> <img src=")
    await expect(shown).not_to_contain_text("<details>")
    await expect(shown.locator("script, img")).to_have_count(0)
    links = await shown.get_by_role("link").evaluate_all("links => links.map(link => link.href)")
    assert links == ["https://example.com/plan", "https://example.com/chart.png"]
    assert await barriers_of(page) == []
    await cluster.client.cancel_run(run["id"])
