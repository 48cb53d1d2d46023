"""Finds lines in the console's log viewer, and reads what was copied from it."""

from playwright.async_api import Locator, Page


def line(page: Page, number: int) -> Locator:
    return page.locator(f'.row[data-line="{number - 1}"]')


async def pasted(page: Page) -> str:
    """Return the clipboard's contents by pasting them into a temporary text area."""
    await page.evaluate("""() => {
      const field = document.createElement('textarea')
      field.id = 'pasted'
      document.body.append(field)
      field.focus()
    }""")
    await page.keyboard.press("Control+V")
    text = str(await page.locator("#pasted").input_value())
    await page.evaluate("document.getElementById('pasted').remove()")
    return text
