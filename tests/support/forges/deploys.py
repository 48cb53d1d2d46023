"""A master with a repository at a fake Git provider, whose pushes deploy with a bound secret."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pistage import wire
from pistage.wire.secrets import SECRETS_PATH, GivenSecrets, SecretsRequest
from pistage.wire.stored_files import pack_fields, unpack_fields
from tests.support.chaos.cluster import until
from tests.support.forges.github import FakeGitHub
from tests.support.forges.servers import a_forge, a_master_of, add_repository, route_of
from tests.support.forges.site import FakeForge
from tests.support.master.fakes import Api, FakeAgent, an_agent
from tests.support.master.secrets.secret_requests import FEATURES

PATH, FILE, VALUE = "shop/prices", ".pistage/ci.yaml", "the deploy key"
DEPLOY = "on: push\nimage: busybox\ncheckout: false\nrun: x\nretry: 0\nsecrets: {KEY: key}\n"
RULE = {"repositories": [PATH], "branches": ["main"]}


@dataclass
class Deploys:
    api: Api
    forge: FakeForge
    agent: FakeAgent
    id: str = ""
    _pushes: int = 0

    async def push(self, branch: str = "main", by: str = "ada", files: dict[str, str] | None = None) -> str:
        self._pushes += 1
        return await self.forge.push(PATH, files or {"count": str(self._pushes)}, branch, by)

    async def look(self) -> None:
        await self.api.master.context.watcher.look_now(self.id)

    async def run_of(self, commit: str) -> dict[str, Any]:
        async def runs() -> Any:
            return (await self.api.call("GET", f"/api/v1/runs?commit={commit}"))[1]["items"]

        await self.look()
        return dict((await until(runs, 120))[0])

    async def set_secret(self, by: Api | None = None, **body: Any) -> Any:
        status, shown = await (by or self.api).call("PUT", "/api/v1/secrets/key", json=body)
        assert status == 200, shown
        return shown

    async def shown(self) -> Any:
        return (await self.api.call("GET", route_of(PATH)))[1]

    async def given(self) -> str:
        """Execute the next task, and return the secret that it receives or the rejection."""
        assign = await self.agent.receive(wire.Assign)
        asked = pack_fields(SecretsRequest(attempt_id=assign.attempt_id, fence=assign.fence, incarnation="i1"))
        async with self.api.session.post(self.api.url + SECRETS_PATH, data=asked) as answer:
            body = await answer.read()
        await self.agent.accept(assign)
        await self.agent.finish(assign)
        return next(iter(unpack_fields(GivenSecrets, body).values.values())) if answer.ok else body.decode()

    async def deploy(self, branch: str = "main") -> str:
        """Push, and return the secret or rejection that the task receives."""
        await self.run_of(await self.push(branch))
        return await self.given()


@asynccontextmanager
async def some_deploys(
    directory: Path, kind: type[FakeForge] = FakeGitHub, text: str = DEPLOY, *, is_polled: bool = False
) -> AsyncIterator[Deploys]:
    async with (
        a_forge(kind, directory / "forge") as forge,
        a_master_of(forge, directory, issuer="https://ci.example.org") as api,
        an_agent(api, **FEATURES) as (agent, _),
    ):
        await forge.add_repository(PATH)
        await forge.push(PATH, {FILE: text})
        await add_repository(api, PATH, **({"poll_s": 3600} if is_polled else {}))
        async with api.master.context.replica.reader.single() as snapshot:
            deploys = Deploys(api, forge, agent, await snapshot.value("SELECT id FROM repository"))
        await deploys.set_secret(value=VALUE, **RULE)
        yield deploys
