"""Takes the manual's picture of the console: a pull request on a real Gitea, whose tests fail on a real agent."""

import asyncio
import os
import sys
import tempfile
from base64 import b64encode
from pathlib import Path

import pytest
from playwright.async_api import async_playwright, expect

from pistage.client import Client
from pistage.core.access import Role
from pistage.core.commands import PutMember
from tests.support import program
from tests.support.console.pages import PATIENCE_MS, Served, a_page
from tests.support.forges.gitea import GiteaSite
from tests.support.forges.servers import a_master_of, add_repository, be_patient
from tests.support.gitea.server import PASSWORD, a_gitea
from tests.support.master.fakes import TOKEN
from tests.support.master.users import propose

PATH = "shop/prices"
TITLE = "Add the reduced tax rate"
PROJECT = {
    ".pistage/ci.yaml": """\
name: CI
on: pull_request
env: {PYTEST_DISABLE_PLUGIN_AUTOLOAD: 1}
tasks:
  lint:
    - {name: ruff, run: ruff check}
    - {name: format, run: ruff format --check}
  test:
    matrix: {suite: [cart, tax]}
    reports: {junit: junit.xml}
    steps:
      - name: pytest
        run: python -m pytest -q --color=yes --tb=short --junitxml=junit.xml "tests/test_$PISTAGE_MATRIX_SUITE.py"
  package: {needs: [lint, test], run: tar cf prices.tar prices.py}
  deploy: {needs: package, run: ./deploy}
""",
    "prices.py": "def with_tax(cents, percent):\n    return cents * (100 + percent) // 100\n",
    "tests/test_cart.py": "from prices import with_tax\n\n\ndef test_empty_cart():\n    assert with_tax(0, 19) == 0\n",
}
CHANGE = """\
from prices import with_tax


def test_standard_rate():
    assert with_tax(100, 19) == 119


def test_reduced_rate():
    assert with_tax(250, 7) == 268
"""


async def open_pull_request(site: GiteaSite) -> None:
    await site.gitea.call("PUT", f"/repos/{PATH}/collaborators/bob", {"permission": "write"})
    file = {"operation": "create", "path": "tests/test_tax.py", "content": b64encode(CHANGE.encode()).decode()}
    change = {"files": [file], "message": TITLE, "branch": "main", "new_branch": "reduced-tax"}
    await site.gitea.call("POST", f"/repos/{PATH}/contents?sudo=bob", change)
    pull = {"head": "reduced-tax", "base": "main", "title": TITLE}
    await site.gitea.call("POST", f"/repos/{PATH}/pulls?sudo=bob", pull)


async def photograph(served: Served, file: Path) -> None:
    async with asyncio.timeout(PATIENCE_MS / 1000):
        while not (runs := (await served.client.fetch_runs())["items"]):  # noqa: ASYNC110 - polls another process
            await asyncio.sleep(0.5)
        async for _ in served.client.follow_events(runs[0]["id"]):
            pass
    async with async_playwright() as playwright:
        path = os.environ["PISTAGE_TEST_BROWSER"]
        browser = await playwright.chromium.launch(executable_path=path, args=["--no-sandbox"])
        looks = {"viewport": {"width": 1280, "height": 560}, "reduced_motion": "no-preference"}
        async with a_page(browser, served, login={"user": "ada", "password": PASSWORD}, **looks) as page:
            await page.goto(f"/runs/{runs[0]['id']}")
            await expect(page.get_by_text("short test summary info").first).to_be_attached(timeout=PATIENCE_MS)
            await page.screenshot(path=file, animations="disabled")


async def main(directory: Path, file: Path) -> None:
    async with (
        a_gitea(directory / "gitea") as gitea,
        a_master_of(site := await GiteaSite.at(gitea), directory) as api,
        Client((api.url,), TOKEN) as client,
    ):
        await site.add_repository(PATH)
        await site.push(PATH, PROJECT)
        await add_repository(api, PATH)
        await api.call("PUT", "/api/v1/users/ada", json={"password": PASSWORD})
        await propose(api, PutMember(project="default", user="ada", role=Role.RUNNER, owner="cluster"))
        words = ("serve", "--role", "agent", "--runtime", "host", "--allow-host-runtime", "--masters", api.url)
        environ = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "PISTAGE_TOKEN": TOKEN}
        agent = program.start((*words, "--name", "agent-1", "--data-dir", str(directory / "agent")), environ)
        try:
            await open_pull_request(site)
            await photograph(Served(api.url, TOKEN, client), file)
        finally:
            agent.terminate()
            await asyncio.to_thread(agent.wait)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, pytest.MonkeyPatch.context() as patch:
        be_patient(patch)
        asyncio.run(main(Path(scratch), Path(sys.argv[1])))
