"""A repository with comments at a fake provider, and an agent whose results the test chooses."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pistage import wire
from pistage.core import commands as c
from pistage.core.attempt_events import WrittenSummary
from pistage.core.features import Feature
from pistage.core.model import Result, State
from pistage.core.plans.plan import FailureClass
from tests.support.chaos.cluster import until
from tests.support.forges.github import FakeGitHub
from tests.support.forges.servers import a_forge, a_master_of, add_repository, route_of
from tests.support.forges.site import FakeForge
from tests.support.master.fakes import Api, FakeAgent, an_agent

PATH, FILE = "shop/prices", ".pistage/ci.yaml"
CI = "on: {push: [main], pull_request: true}\nimage: busybox\nretry: 0\ntasks: {unit: {run: x, checkout: false}}\n"


@dataclass
class Scene:
    forge: FakeForge
    api: Api
    agent: FakeAgent

    @property
    def comments(self) -> dict[int, dict[str, Any]]:
        return self.forge.repositories[PATH].comments

    async def says(self, commit: str, outcome: str) -> tuple[int, str]:
        """Wait for a comment with this headline, and return its id and text."""
        headline = f"commit `{commit[:10]}` {outcome}"
        found = await until(lambda: [one for one in self.comments.items() if headline in one[1]["body"]], 60)
        return found[0][0], found[0][1]["body"]

    async def finish(self, report: dict[str, Any], summary: str = "") -> None:
        """Run the next task, which fails if `report` has failures."""
        await self.agent.accept(assign := await self.agent.receive(wire.Assign))
        failed = Result(state=State.FAILED, exit_code=1, failure=FailureClass.FAILURE)
        result = failed if "failures" in report else Result(state=State.SUCCEEDED, exit_code=0)
        key = {"at": wire.now_ms(), "attempt_id": assign.attempt_id, "fence": assign.fence}
        written = WrittenSummary(markdown=summary) if summary else None
        await self.agent.report(c.Finished(**key, result=result, reports=json.dumps(report), summary=written))

    async def rows(self, sql: str) -> list[tuple[Any, ...]]:
        async with self.api.master.context.replica.reader.single() as snapshot:
            return [tuple(row) for row in await snapshot.rows(sql)]

    async def settled(self) -> None:
        await until(lambda: self.rows("SELECT 1 FROM pull_comment WHERE NOT is_final"), 60, is_there=lambda x: not x)

    async def unposted(self) -> Any:
        return (await self.api.call("GET", route_of(PATH)))[1]["unposted_comments"]


@asynccontextmanager
async def a_scene(directory: Path, kind: type[FakeForge] = FakeGitHub, text: str = CI) -> AsyncIterator[Scene]:
    async with (
        a_forge(kind, directory / "forge") as forge,
        a_master_of(forge, directory) as api,
        an_agent(api, features=tuple(Feature)) as (agent, _),
    ):
        await forge.add_repository(PATH)
        await forge.push(PATH, {FILE: text})
        await add_repository(api, PATH, comments=True, forks="run")
        yield Scene(forge, api, agent)
