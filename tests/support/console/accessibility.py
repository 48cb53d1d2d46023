"""Finds accessibility violations on a page with axe-core, in both color schemes."""

from __future__ import annotations

from axe_playwright_python.async_playwright import Axe
from playwright.async_api import Page

#: The schemes differ only in colors, so the second is checked only against the color rules.
_RULES = {"light": {}, "dark": {"runOnly": ["color-contrast", "link-in-text-block"]}}
_FIND = """async ([within, rules]) => {
  const { violations } = await axe.run(within, { resultTypes: ['violations'], ...rules })
  return violations.flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html}: ${node.failureSummary}`))
}"""


async def barriers_of(page: Page, within: str = "html") -> list[str]:
    """Return one line for each element of the current page that violates an accessibility rule."""
    await page.evaluate(Axe().axe_script)
    found = []
    for scheme, rules in _RULES.items():
        await page.emulate_media(color_scheme=scheme)
        found += [f"{scheme}: {one}" for one in await page.evaluate(_FIND, [within, rules])]
    return found
