"""A master and a real agent whose pull requests deploy previews, as files in a directory."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote

from tests.support.chaos.cluster import until
from tests.support.forges.servers import a_master_of, add_repository, route_of
from tests.support.forges.site import Site
from tests.support.master.fakes import Api
from tests.support.master.reuse import a_real_agent

PATH, FILE, CLOSED = "shop/prices", ".pistage/preview.yaml", "pull_request_closed"
PREVIEW = """\
on: {pull_request: true, pull_request_closed: true}
env: {SITE: DIRECTORY}
tasks:
  deploy:
    when: .git.event == 'pull_request' and not .git.pull_request.is_fork
    deploys: review/{{ .git.pull_request.branch }}
    run: echo "$PISTAGE_GIT_COMMIT" >"$SITE/$PISTAGE_GIT_PULL_REQUEST_BRANCH"
  remove:
    when: .git.event == 'pull_request_closed'
    retires: review/{{ .git.pull_request.branch }}
    run: |
      rm -f "$SITE/$PISTAGE_GIT_PULL_REQUEST_BRANCH"
      echo "$PISTAGE_GIT_PULL_REQUEST $PISTAGE_GIT_PULL_REQUEST_IS_MERGED" $(ls) >"$SITE/../removed"
"""


@dataclass
class Previews:
    site: Site
    api: Api
    directory: Path
    id: str

    @property
    def deployed(self) -> dict[str, str]:
        """Return the commit of each preview that exists."""
        return {one.name: one.read_text().strip() for one in self.directory.iterdir()}

    @property
    def removed(self) -> str:
        """Return what the last removal saw: its pull request, whether that was merged, and the checked-out files."""
        return (self.directory.parent / "removed").read_text().strip()

    async def look(self) -> None:
        await self.api.master.context.watcher.look_now(self.id)

    async def runs(self, number: int, event: str) -> Any:
        """Return the runs of a pull request for an event, newest first."""
        return (await self.api.call("GET", f"/api/v1/runs?pull_request={number}&event={event}"))[1]["items"]

    async def ended(self, number: int, event: str = "pull_request", count: int = 1) -> Any:
        """Wait until a pull request has `count` runs for an event, and return the newest once it has ended."""
        runs = await until(lambda: self.runs(number, event), 120, is_there=lambda runs: len(runs) == count)
        return await self.api.ended(runs[0]["id"])

    async def open(self, branch: str) -> int:
        """Open a pull request, and wait for its preview."""
        number, commit = await self.site.open_pull_request(PATH, branch)
        assert (await self.ended(number))["state"] == "succeeded"
        assert self.deployed[branch] == commit
        return number

    async def environment(self, name: str, method: str = "GET", below: str = "", **body: Any) -> Any:
        path = f"/api/v1/environments/{quote(name, safe='')}{below}"
        return (await self.api.call(method, path, **({"json": body} if body else {})))[1]

    async def reasons(self) -> list[str]:
        """Return why the repository's events started no run, newest first."""
        return [one["reason"] for one in (await self.api.call("GET", f"{route_of(PATH)}/deliveries"))[1]["items"]]


@asynccontextmanager
async def some_previews(site: Site, directory: Path, text: str = PREVIEW, **settings: Any) -> AsyncIterator[Previews]:
    (deployed := directory / "previews").mkdir()
    await site.add_repository(PATH)
    await site.push(PATH, {FILE: text.replace("DIRECTORY", str(deployed))})
    async with a_master_of(site, directory) as api, a_real_agent([api.url], directory):
        await add_repository(api, PATH, **settings)
        async with api.master.context.replica.reader.single() as snapshot:
            previews = Previews(site, api, deployed, await snapshot.value("SELECT id FROM repository"))
        await previews.look()
        yield previews


async def check_life_cycle(previews: Previews) -> None:
    """Close, reopen and merge a pull request, while a fork closes one with the same branch name."""
    site = previews.site
    fork, _ = await site.open_pull_request(PATH, "fix", is_fork=True)
    await until(lambda: previews.runs(fork, "pull_request"), 120)
    number = await previews.open("fix")
    await site.set_open(PATH, fork, is_open=False)
    await until(previews.reasons, 120, is_there=lambda reasons: "has no environment to retire" in reasons[0])
    assert (await previews.runs(fork, CLOSED), list(previews.deployed)) == ([], ["fix"])

    main = await site.push(PATH, {"later.txt": "later"})
    await site.set_open(PATH, number, is_open=False)
    run = await previews.ended(number, CLOSED)
    assert (run["state"], run["git"]["commit"], run["git"]["ref"]) == ("succeeded", main, f"refs/pull/{number}")
    assert (previews.deployed, previews.removed) == ({}, f"{number} false later.txt")
    shown = await previews.environment("review/fix")
    assert (shown["is_retired"], shown["current"]["started_by"]) == (True, f"pull request {number}")

    await site.set_open(PATH, number, is_open=True)
    assert (await previews.ended(number, count=2))["state"] == "succeeded"
    assert (list(previews.deployed), (await previews.environment("review/fix"))["is_retired"]) == (["fix"], False)
    assert await site.statuses(PATH, main) == {}

    await site.merge(PATH, number)
    run = await previews.ended(number, CLOSED, count=2)
    assert (previews.deployed, previews.removed) == ({}, f"{number} true fix.txt later.txt")
    assert run["git"]["pull_request"]["is_merged"]
    shown = await previews.environment("review/fix")
    assert shown["is_retired"] and [one["is_retirement"] for one in shown["history"]] == [True, False, True, False]
