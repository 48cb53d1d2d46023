"""Tests of the built documentation site: `llms.txt`, the pipeline schema, and accessibility in a browser."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from aiohttp import web
from aiohttp.test_utils import TestServer
from playwright.async_api import Browser

from pistage.core.definition.keys.json_schema import definition_schema
from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import PATIENCE_MS
from tests.support.paths import ROOT

pytestmark = pytest.mark.nightly("tests/integration/test_manual.py")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("site")
    words = [sys.executable, "-m", "mkdocs", "build", "--strict", "--quiet", "--site-dir", str(directory)]
    subprocess.run(words, cwd=ROOT, env=os.environ | {"NO_MKDOCS_2_WARNING": "1"}, check=True)
    return directory


def test_llms_txt_lists_the_markdown_of_each_page_in_the_navigation(site: Path) -> None:
    head, *sections = (site / "llms.txt").read_text(encoding="utf-8").split("\n## ")
    assert re.fullmatch(r"# Pistage\n\n> .+\n\n[^#]+\n", head)
    entries = [line for section in sections for line in section.splitlines()[2:]]
    links = [re.fullmatch(r"- \[[^]]+\]\((\S+)\)(?:: .+)?", line)[1] for line in entries]
    navigation = yaml.safe_load((ROOT / "mkdocs.yml").read_bytes())["nav"]
    assert links == re.findall(r'"([^"]+\.md)"', json.dumps(navigation))
    for link in links:
        assert (site / link).read_text(encoding="utf-8").startswith("# "), link


def test_links_in_the_published_markdown_resolve(site: Path) -> None:
    for page in site.rglob("*.md"):
        for link in re.findall(r"\]\((?!\w+:)([^)#\s]+)", page.read_text(encoding="utf-8")):
            assert (page.parent / link).exists(), f"{page}: {link}"


def test_the_site_has_the_pipeline_schema(site: Path) -> None:
    assert json.loads((site / "pistage.schema.json").read_bytes()) == definition_schema()


@pytest.mark.browser
async def test_former_addresses_are_redirected(site: Path, browser: Browser) -> None:
    app = web.Application()
    app.router.add_static("/manual", site)
    async with TestServer(app) as server, await browser.new_context() as context:
        page = await context.new_page()
        page.set_default_timeout(PATIENCE_MS)
        for old, new in {
            "guides/caching.html#cache-eviction": "reference/caching.html#cache-eviction",
            "guides/deployments.html#freeze": "guides/deployments.html#pause-or-freeze-deployments",
            "guides/deployments.html#limits": "reference/environments.html#limits",  # while the page is open
            "guides/reuse.html": "guides/actions.html",
            "oci.html#cgroups": "reference/oci.html#cgroups",  # the page moved, and then its section
        }.items():
            await page.goto(str(server.make_url(f"/manual/{old}")), wait_until="commit")
            await page.wait_for_url(str(server.make_url(f"/manual/{new}")))
            assert await page.locator("article h1").count() == 1


#: Removes all but the first sections of a long page. They have the same markup, and axe needs minutes for all of them.
SHORTEN = "document.querySelectorAll('article > :nth-child(n + 60)').forEach((part) => part.remove())"


@pytest.mark.browser
@pytest.mark.parametrize(("width", "scheme"), [(1280, "light"), (1280, "dark"), (390, "light")])
@pytest.mark.parametrize("path", ["index.html", "reference/pipeline-keys.html"])
async def test_pages_are_accessible_and_fit_the_screen(
    site: Path, browser: Browser, path: str, width: int, scheme: str
) -> None:
    app = web.Application()
    app.router.add_static("/", site)
    async with (
        TestServer(app) as server,
        await browser.new_context(viewport={"width": width, "height": 900}, color_scheme=scheme) as context,
    ):
        page = await context.new_page()
        page.set_default_timeout(PATIENCE_MS)
        await page.goto(str(server.make_url(f"/{path}")))
        assert await page.evaluate("document.documentElement.scrollWidth") <= width
        assert await page.evaluate("[...document.images].every((image) => image.naturalWidth > 0)")
        await page.evaluate(SHORTEN)
        if shots := os.environ.get("PISTAGE_TEST_SHOTS"):
            await page.screenshot(path=Path(shots) / f"site-{Path(path).stem}-{scheme}-{width}.png")
        assert await barriers_of(page) == []
