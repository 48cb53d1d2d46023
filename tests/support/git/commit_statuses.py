"""A watched repository with a scripted agent, for testing the commit statuses that its runs produce."""

from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pistage import wire
from pistage.core.commands import ArtifactStored
from pistage.core.features import Feature
from pistage.core.machine.deployments.conditions import PAUSES
from tests.support.chaos.cluster import until
from tests.support.git.watched import Watched, a_watched
from tests.support.master.fakes import FakeAgent, an_agent
from tests.support.master.files.bundles import store_bundle
from tests.support.master.holds import mark_debugged

_BUSY = f"""
SELECT (SELECT COUNT(*) FROM task WHERE state = 'running'), (SELECT COUNT(*) FROM run WHERE finished_at IS NULL
  AND NOT EXISTS (SELECT 1 FROM approval WHERE run_id = run.id AND approval.state = 'waiting')
  AND NOT EXISTS (SELECT 1 FROM deployment WHERE run_id = run.id AND state = 'queued' AND NOT is_stale
    AND {PAUSES} != ''))
"""
_UNPOSTED = """
SELECT COUNT(*) FROM commit_status JOIN run ON run.id = run_id WHERE NOT is_final AND (finished_at OR posted = '')
"""


@dataclass
class Checked:
    watched: Watched
    agent: FakeAgent

    async def push(self, files: Mapping[str, str | None], *, message: str = "Change", **how: Any) -> list[str]:
        """Commit the files, then call `work`."""
        self.watched.tree.commit(files, message)
        return await self.work(**how)

    async def work(self, *, fails: Collection[str] = (), has_shell: bool = False) -> list[str]:
        """Poll, finish all runs and return the names of the tasks that ran. The tasks in `fails` fail."""
        await self.watched.look()
        ran = []
        while (await until(self._busy, 60, is_there=lambda busy: busy[0] or not busy[1]))[0]:
            await self.agent.accept(assign := await self.agent.receive(wire.Assign))
            if has_shell:
                await mark_debugged(self.watched.api, self.agent, assign)
            if assign.task.name not in fails:
                await self._store_artifacts(assign)
            await self.agent.finish(assign, exit_code=int(assign.task.name in fails))
            await self.agent.send(wire.AgentHeartbeat(number=0))
            ran.append(assign.task.name)
        return sorted(ran)

    async def status(self, commit: str = "HEAD", context: str = "Pistage/ci") -> str:
        """Wait until all statuses are posted, and return the state and description of a commit's last one."""
        await until(lambda: self.watched.rows(_UNPOSTED), 60, is_there=lambda rows: rows == [(0,)])
        wanted = (self.watched.tree.git("rev-parse", commit), context)
        found = [one for one in self.watched.forge.statuses if (one.commit, one.context) == wanted]
        return f"{found[-1].state} {found[-1].description}" if found else ""

    async def on_run(self, method: str, number: int, below: str = "", **body: object) -> Any:
        """Send an API request for the run with this number."""
        ((run_id,),) = await self.watched.rows(f"SELECT id FROM run WHERE number = {number}")
        status, said = await self.watched.api.call(method, f"/api/v1/runs/{run_id}{below}", json=body or None)
        assert status < 300, said
        return said

    async def head(self, branch: str = "main") -> Any:
        return (await self.watched.api.call("GET", f"/api/v1/repositories/shop%2Fprices?branch={branch}"))[1]["head"]

    async def _store_artifacts(self, assign: wire.Assign) -> None:
        for artifact in assign.task.artifacts:
            bundle, root = await store_bundle(self.watched.api, {"made-by": assign.attempt_id.encode()})
            about = {"at": wire.now_ms(), "attempt_id": assign.attempt_id, "fence": assign.fence}
            await self.agent.report(ArtifactStored(**about, name=artifact.name, bundle=bundle, files=1, size=root.size))

    async def _busy(self) -> tuple[int, int]:
        return (await self.watched.rows(_BUSY))[0]


@asynccontextmanager
async def a_checked(directory: Path, text: str, **given: Any) -> AsyncIterator[Checked]:
    async with (
        a_watched(directory, text, **given) as watched,
        an_agent(watched.api, features=tuple(Feature)) as (agent, _),
    ):
        yield Checked(watched, agent)
