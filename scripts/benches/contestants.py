"""The same work for Pistage, Dagu and Woodpecker: how each is started and asked, and how its success is known."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benches.commands import time_command
from benches.engine import docker
from benches.groups import ON_HOST, TOKEN, Pistage, Servers, an_agent, free_ports, process_cpu_s, running
from benches.load import Connection, RefusedError, ask, request
from benches.logs_cluster import IMAGE
from benches.pipeline import realistic_pipeline
from benches.programs import own_program
from benches.rounds import AT_ONCE

_WAIT_S = 300.0


@dataclass(frozen=True, slots=True)
class Work:
    """So many steps of one script, one after the other: on the host, or in one container of `image`."""

    name: str
    image: str | None = None
    steps: int = 1
    script: str = "true"  # with `{{ .n }}` each submission to Pistage has another number


SHELL, CONTAINER, TEN = Work("shell"), Work("container", IMAGE), Work("ten", IMAGE, 10)
NUMBERED = Work("numbered", script="true {{ .n }}")
_NUMBERS = itertools.count()


class Served(ABC):
    """A contestant with an API. What is measured is in seconds."""

    url: str

    @abstractmethod
    def submission(self, work: Work) -> bytes:
        """The request that starts a run."""

    @abstractmethod
    def id_in(self, answer: bytes) -> str:
        """The id of the run, from the answer to that."""

    @abstractmethod
    async def succeeded(self, work: Work, run_id: str) -> None:
        """Wait for the end of a run; SystemExit unless it succeeded."""

    async def drained(self, work: Work, run_ids: Sequence[str]) -> None:
        """Wait for the end of runs that start in this order."""
        for run_id in run_ids[-AT_ONCE:]:
            await self.succeeded(work, run_id)

    @abstractmethod
    async def successes(self) -> set[str]:
        """The ids of all runs that have succeeded."""

    async def by_api(self, work: Work) -> float:
        """One run, from its submission until its success is known."""
        raw, started = self.submission(work), time.perf_counter()
        await self.succeeded(work, self.id_in(await ask(self.url, raw, _WAIT_S)))
        return time.perf_counter() - started

    async def many(self, work: Work, count: int) -> float:
        """A request for each run, over eight connections, until all runs have ended."""
        run_ids, seconds = await self.submit_singly(work, count)
        return seconds + await self.check(work, run_ids)

    async def submit_singly(self, work: Work, count: int) -> tuple[list[str], float]:
        """The same with the ids of the runs, which are still to be checked."""
        left, run_ids = iter([self.submission(work) for _ in range(count)]), []

        async def submit() -> None:
            with closing(await Connection.to(self.url)) as connection:
                for raw in left:
                    status, answer = await connection.ask(raw)
                    if status >= 300:
                        raise RefusedError(self.url, status, answer)
                    run_ids.append(self.id_in(answer))

        started = time.perf_counter()
        async with asyncio.timeout(_WAIT_S), asyncio.TaskGroup() as group:
            for _ in range(AT_ONCE):
                group.create_task(submit())
        await self.drained(work, run_ids)
        return run_ids, time.perf_counter() - started

    async def check(self, work: Work, run_ids: Sequence[str]) -> float:
        """See that all succeeded. Returns 0, or the seconds of the check if one had not ended yet."""
        started = time.perf_counter()
        late = set(run_ids) - await self.successes()
        for run_id in late:
            await self.succeeded(work, run_id)
        return time.perf_counter() - started if late else 0.0

    async def _get(self, path: str, token: str = "") -> Any:
        return json.loads(await ask(self.url, request("GET", f"/api/v1{path}", token=token), _WAIT_S))


# --- Pistage ----------------------------------------------------------------------------------------------------------


class ServedPistage(Served):
    """One master, and one agent of one runtime."""

    def __init__(self, master: Pistage, runtime: str, agent_pid: int) -> None:
        self.master, self.url, self.agent_pid = master, master.urls[0], agent_pid
        self._runtime = runtime

    def submission(self, work: Work) -> bytes:
        return submission_of(work)

    def id_in(self, answer: bytes) -> str:
        return str(json.loads(answer)["id"])

    async def succeeded(self, work: Work, run_id: str) -> None:
        events = request("GET", f"/api/v1/runs/{run_id}/events", token=TOKEN, accept="text/event-stream")
        await ask(self.url, events, _WAIT_S)
        if (run := await self._get(f"/runs/{run_id}", TOKEN))["state"] != "succeeded":
            raise SystemExit(f"a run on the runtime {self._runtime} is {run['state']}: {run['reason']}")

    async def drained(self, work: Work, run_ids: Sequence[str]) -> None:
        await self.succeeded(work, run_ids[-1])
        async with asyncio.timeout(_WAIT_S):
            while (await self._get("/runs?state=queued,running&limit=1", TOKEN))["items"]:
                await asyncio.sleep(0.01)

    async def successes(self) -> set[str]:
        pages = [await self._get(path := "/runs?state=succeeded&limit=500", TOKEN)]
        while cursor := pages[-1]["next"]:
            pages.append(await self._get(f"{path}&cursor={cursor}", TOKEN))
        return {run["id"] for page in pages for run in page["items"]}

    async def batch(self, work: Work, count: int) -> float:
        """One request for all runs, until they have ended."""
        raw, started = self.master.submit_many(count, definition_of(work)), time.perf_counter()
        run_ids = [run["id"] for run in json.loads(await ask(self.url, raw, _WAIT_S))["items"]]
        await self.drained(work, run_ids)
        return time.perf_counter() - started + await self.check(work, run_ids)

    async def realistic_run(self) -> tuple[float, float, float]:
        """Run the realistic pipeline. Return its seconds, and the CPU seconds of the master and of the agent."""
        raw = request("POST", "/api/v1/runs", json.dumps(realistic_pipeline()).encode(), token=TOKEN)
        master_s, agent_s, started = self.master.cpu_s(), process_cpu_s(self.agent_pid), time.perf_counter()
        await self.succeeded(SHELL, self.id_in(await ask(self.url, raw, _WAIT_S)))
        return time.perf_counter() - started, self.master.cpu_s() - master_s, process_cpu_s(self.agent_pid) - agent_s

    async def by_command(self, work: Work) -> float:
        """`pistage run` with this master."""
        return self._run(work, [], self.master.environ() | {"PISTAGE_SERVER": self.url})

    async def without_server(self, work: Work) -> float:
        """`pistage run` by itself."""
        directory = self.master.directory
        environ = {key: value for key, value in self.master.environ().items() if key != "PISTAGE_TOKEN"}
        environ["PISTAGE_DATA_DIR"] = str(directory / "alone")
        if self._runtime == "oci":
            environ["PISTAGE_IMAGE_ARCHIVES"] = str(directory / "image.tar")
        return self._run(work, ["--runtime", self._runtime], environ)

    def _run(self, work: Work, flags: Sequence[str], environ: dict[str, str]) -> float:
        file = self.master.directory / f"{work.name}.yaml"
        file.write_text(definition_of(work))
        return time_command([*self.master.program, "run", *flags, str(file)], environ, file.parent)[0]


def definition_of(work: Work) -> str:
    """As Pistage reads it."""
    steps = [{"run": work.script} | ({"image": work.image} if work.image and not n else {}) for n in range(work.steps)]
    return json.dumps({"name": work.name, "retry": 0, "uses": {"main": steps}})


def submission_of(work: Work) -> bytes:
    """The request that submits it to Pistage."""
    body = definition_of(work)
    if "{{ .n }}" in work.script:
        body = json.dumps({"definition": body, "with": {"n": next(_NUMBERS)}})
    return request("POST", "/api/v1/runs", body.encode(), token=TOKEN)


def a_master(directory: Path, program: Path) -> Pistage:
    """A single one, not yet started."""
    return Pistage(directory, free_ports(1), nodes=1, program=program)


@asynccontextmanager
async def a_pistage(
    directory: Path, runtime: str, program: Path | None = None, flags: Sequence[str] = ()
) -> AsyncIterator[ServedPistage]:
    """With the defaults of that runtime, after a first run. `oci` has the engine's image, from an archive."""
    master = a_master(directory, program or own_program())
    how = ON_HOST if runtime == "host" else ("--runtime", runtime)
    if runtime != "host" and b"--pull " in subprocess.check_output([*master.program, "serve", "--help"]):
        how += ("--pull", "missing")  # the baselines do not resolve tags either, and nor did 0.4.0
    if runtime == "oci":
        await docker("save", "-o", str(directory / "image.tar"), IMAGE)
        how += ("--image-archives", str(directory / "image.tar"))
    async with running(master), an_agent(master, directory / "agent", (*how, *flags)) as pid:
        served = ServedPistage(master, runtime, pid)
        await served.by_api(SHELL if runtime == "host" else CONTAINER)
        yield served


# --- the peers --------------------------------------------------------------------------------------------------------


def at_home(directory: Path) -> dict[str, str]:
    """The environment of a peer: none of this user's settings, and no file outside `directory`."""
    kept = {key: os.environ[key] for key in ("PATH", "DOCKER_HOST") if key in os.environ}
    return kept | {"HOME": str(directory), "TMPDIR": str(directory), "SHELL": "/bin/sh"}


class Dagu(Servers, Served):
    """`dagu start-all`: server, scheduler and coordinator in one process, without logins."""

    name = "Dagu"
    _ON_THE_WAY, _SUCCESS = (0, 1, 5), 4  # its numbers for not started, running and queued, and for success

    def __init__(self, directory: Path, program: Path) -> None:
        super().__init__(directory, free_ports(2), nodes=1)
        self.url, self._program = self.urls[0], str(program)
        (directory / "dags").mkdir()

    def environ(self) -> dict[str, str]:
        settings = {"HOME": self.directory, "CHECK_UPDATES": "false", "AUTH_MODE": "none", "SKIP_EXAMPLES": "true"}
        settings |= {"HOST": "127.0.0.1", "PORT": self.ports[0], "COORDINATOR_PORT": self.ports[1]}
        settings |= {"COORDINATOR_HOST": "127.0.0.1", "COORDINATOR_ADVERTISE": "127.0.0.1"}
        settings |= {"SCHEDULER_PORT": 0, "COORDINATOR_HEALTH_PORT": 0}  # none: they would listen on all addresses
        return at_home(self.directory) | {f"DAGU_{key}": str(value) for key, value in settings.items()}

    def command(self, node: int) -> list[str]:
        return [self._program, "start-all"]

    async def leads(self, node: int) -> bool:
        return bool((await self._get("/health"))["status"] == "healthy")

    def submission(self, work: Work) -> bytes:
        return request("POST", f"/api/v1/dags/{self._file_of(work).stem}/start", b"{}")

    def id_in(self, answer: bytes) -> str:
        return str(json.loads(answer)["dagRunId"])

    async def succeeded(self, work: Work, run_id: str) -> None:
        # `start-sync` would wait for it, but looks only after 100, 250, 475 ms and so on.
        async with asyncio.timeout(_WAIT_S):
            while (run := await self._run(work, run_id)) is None or run["status"] in self._ON_THE_WAY:
                await asyncio.sleep(0.02)
        if run["status"] != self._SUCCESS:
            raise SystemExit(f"a run of Dagu is {run['statusLabel']}: {[node.get('error') for node in run['nodes']]}")

    async def successes(self) -> set[str]:
        pages = [await self._get(path := f"/dag-runs?status={self._SUCCESS}&fromDate=1&limit=500")]
        while cursor := pages[-1].get("nextCursor"):
            pages.append(await self._get(f"{path}&cursor={cursor}"))
        return {run["dagRunId"] for page in pages for run in page["dagRuns"]}

    async def by_command(self, work: Work) -> float:
        """`dagu start`, which does the work itself, with a server or without."""
        return time_command([self._program, "start", str(self._file_of(work))], self.environ(), self.directory)[0]

    async def _run(self, work: Work, run_id: str) -> Any:
        """None if it cannot be read: a run that is being written may be answered with 404."""
        with closing(await Connection.to(self.url)) as connection:
            status, answer = await connection.ask(request("GET", f"/api/v1/dag-runs/{work.name}/{run_id}"))
        if status not in {200, 404}:
            raise RefusedError(self.url, status, answer)
        return json.loads(answer).get("dagRunDetails")

    def _file_of(self, work: Work) -> Path:
        steps: list[dict[str, Any]] = [{"name": f"s{n}", "command": work.script} for n in range(work.steps)]
        dag: dict[str, Any] = {"type": "chain", "steps": steps}
        if work.image:  # the container of a step is the quicker way, but steps cannot share it
            (dag if work.steps > 1 else steps[0])["container"] = {"image": work.image, "shell": ["/bin/sh", "-c"]}
        file = self.directory / "dags" / f"{work.name}.yaml"
        if not file.exists():
            file.write_text(json.dumps(dag))
        return file


@asynccontextmanager
async def a_dagu(directory: Path, program: Path) -> AsyncIterator[Dagu]:
    """After a first run."""
    dagu = Dagu(directory, program)
    async with running(dagu):
        await dagu.by_api(SHELL)
        yield dagu


class Woodpecker:
    """`woodpecker-cli exec`. Its server needs a forge, and is left out."""

    def __init__(self, directory: Path, program: Path) -> None:
        self._directory, self._program = directory, str(program)
        directory.mkdir()

    async def by_command(self, work: Work, *, is_one_step: bool = False) -> float:
        """Each of its steps has a container of its own, but may have several commands."""
        commands = [[work.script] * work.steps] if is_one_step else [[work.script]] * work.steps
        steps = [{"name": f"s{n}", "image": work.image or "sh", "commands": own} for n, own in enumerate(commands)]
        file = self._directory / "work.yaml"
        file.write_text(json.dumps({"when": [{"event": "manual"}], "steps": steps}))
        how = ["--backend-engine", "docker" if work.image else "local", "--pipeline-event", "manual"]
        environ = at_home(self._directory) | {"WOODPECKER_DISABLE_UPDATE_CHECK": "true"}
        return time_command([self._program, "exec", *how, str(file)], environ, self._directory)[0]
