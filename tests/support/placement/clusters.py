"""Real clusters whose agents have separate storage, and the results that users can observe in them."""

import asyncio
import itertools
import json
import re
import shutil
import subprocess
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from pistage.client import Client
from pistage.core.plans.builds import ENGINE_IMAGE
from pistage.master.secrets.cluster_key import make_key_file
from tests.support import program
from tests.support.agent.agent_process import flags_of
from tests.support.agent.runtimes.oci import oci_settings
from tests.support.e2e.fleets import agents_of
from tests.support.e2e.processes import TOKEN, Processes, output_of, processes, until
from tests.support.engine import remove_packages, require_engine
from tests.support.master.fakes import Api
from tests.support.ports import no_registry

_IMAGES = (ENGINE_IMAGE, "python:3.12-slim")
_PERMISSIONS = dict.fromkeys(("allow_build", "allow_docker", "allow_untrusted_build"), True)
_BUILT = re.compile(r"pistage-build:[0-9a-f]+")
#: The digest of an image covers the time of its build. Generated pipelines output the image's files instead.
_DIGEST = re.compile(rf"{_BUILT.pattern}|sha256:[0-9a-f]+")
_CLOCK = re.compile(rb"\w{3} \w{3} +\d+ \d\d:\d\d:\d\d UTC \d{4}")  # what `date` prints
_RUN_S = 900


class PlacementCluster:
    """A master. With `runtimes`, each task gets a one-task agent of the next runtime; otherwise call `add_agent`."""

    def __init__(self, owned: Processes, api: Api, client: Client, runtimes: Sequence[str]) -> None:
        self.owned, self.api, self.client = owned, api, client
        self._next = enumerate(itertools.cycle(runtimes)) if runtimes else None
        self._oci, self._engine = oci_settings(*_IMAGES), require_engine()
        self._agents: set[str] = set()
        self._built: set[str] = set()

    async def start_master(self, *flags: str) -> None:
        key = ("--cluster-key-file", str(self.owned.directory / "key"))
        self.owned.start_master(*key, "--public-url", self.owned.url, "--default-image", "alpine", *flags)

        async def is_ready() -> bool:
            return (await self.api.call("GET", "/api/v1/agents"))[0] == 200

        await until(is_ready)

    async def add_agent(self, name: str, runtime: str, *, is_once: bool = False) -> None:
        """Start an agent that joins with a join token, and has the label `machine=NAME`."""
        token = await self.client.make_agent_token(name=name, labels={"machine": name}, is_once=is_once)
        own = {key: value for key, value in self._oci.items() if key != "images_dir"} if runtime == "oci" else {}
        own |= {"runtime": runtime, "name": name, "data_dir": self.owned.directory / name, "pull": "missing"}
        environ = {key: value for key, value in self.owned.environ.items() if not key.startswith("PISTAGE_")}
        environ |= no_registry() | {"PISTAGE_JOIN": token["line"], "PISTAGE_DRAIN_TIMEOUT": "0s"}
        words = ["serve", "--role", "agent", *flags_of(own | _PERMISSIONS | {"engine_image": ENGINE_IMAGE})]
        with (self.owned.directory / f"{name}.log").open("ab") as log:
            self.owned.running[name] = program.start(words, environ, log, program=self.owned.program)
        self._agents.add(name)

    async def pistage(self, *words: str, stdin: str = "") -> str:
        code, out, err = await self.owned.cli(*words, stdin=stdin.encode())
        assert code == 0, err.decode()
        return out.decode()

    async def run(self, pipeline: Any, **options: Any) -> dict[str, Any]:
        """Submit a pipeline, and return what `ended` does."""
        text = pipeline if isinstance(pipeline, str) else json.dumps(pipeline)
        return await self.ended((await self.client.submit_run({"definition": text} | options))["id"])

    async def ended(self, run_id: str) -> dict[str, Any]:
        """Provide agents until a run has finished. Return it with its `log`, and its `outputs` by task."""

        async def advance() -> Any:
            run = await self.api.run(run_id)
            self._built.update(_BUILT.findall(json.dumps([task["outputs"] for task in run["tasks"]])))
            if self._next is not None and any(task["state"] == "queued" for task in run["tasks"]):
                await self._replace_agents()
            return run["finished_at"] and run

        run = await until(advance, _RUN_S)
        log = b"".join([await output_of(self.api, run_id, stream=stream) for stream in ("stderr", "stdout")])
        return run | {"log": log.decode(), "outputs": {task["name"]: task["outputs"] for task in run["tasks"]}}

    async def result_of(self, run: dict[str, Any]) -> dict[str, Any]:
        """Return the verdicts of a run's tasks, attempts and steps, its outputs, and the files of its artifacts."""
        print(run["state"], [task["reason"] for task in run["tasks"]], run["log"][-2000:])  # for a failure
        result = {"state": run["state"]}
        for task in run["tasks"]:
            attempts = [[one["state"], *(step["state"] for step in one["steps"])] for one in task["attempts"]]
            outputs = _DIGEST.sub("DIGEST", json.dumps(task["outputs"], sort_keys=True))
            result[f"task {task['name']}"] = (task["state"], attempts, outputs)
        if (await self.api.call("GET", f"/api/v1/runs/{run['id']}/artifacts"))[1]["items"]:
            await self.pistage("artifact", "get", run["id"], "-o", str(top := self.owned.directory / run["id"]))
            result |= {
                f"file {one.relative_to(top)}": _CLOCK.sub(b"TIME", one.read_bytes())
                for one in top.rglob("*")
                if one.is_file()
            }
        return result

    async def _replace_agents(self) -> None:
        """Start an agent if all others have had their task, and none is working."""
        await self.clear_storage()
        parked = {
            one["name"] for one in await agents_of(self.api) if one["once"] == "spent" and not one["used"]["slots"]
        }
        if self._agents <= parked:
            number, runtime = next(self._next)
            await self.add_agent(f"{runtime}-{number}", runtime, is_once=True)

    async def clear_storage(self) -> None:
        """Remove all that the exited agents have left, also in the Docker engine that they share."""
        for name in [one for one in self._agents if self.owned.running[one].poll() is not None]:
            self._agents.remove(name)
            if (id_file := self.owned.directory / name / "id").exists():
                await remove_packages(self._engine, id_file.read_text().strip())
            shutil.rmtree(self.owned.directory / name, ignore_errors=True)
            if self._built and not self._agents:
                await asyncio.to_thread(subprocess.run, ["docker", "rmi", *self._built], capture_output=True)


@asynccontextmanager
async def a_placement_cluster(
    directory: Path, *runtimes: str, command: Sequence[str] = program.PISTAGE, flags: Sequence[str] = ()
) -> AsyncIterator[PlacementCluster]:
    """Yield a cluster without agents. `command` runs its servers, and `flags` are for the master."""
    directory.mkdir(exist_ok=True)
    make_key_file(directory / "key")
    async with processes(directory) as (owned, api), Client([owned.url], TOKEN) as client:
        owned.program, cluster = tuple(command), PlacementCluster(owned, api, client, runtimes)
        await cluster.start_master(*flags)
        try:
            yield cluster
        finally:
            owned.stop_all()
            await cluster.clear_storage()
