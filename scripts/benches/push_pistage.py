"""Pistage as a contestant of `scripts/bench push`, and the critical path of its runs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

from benches.groups import an_agent, process_memory_mib
from benches.images import remove_layer_caches
from benches.linked_master import LinkedMaster, a_linked_master, time_of
from benches.push_contestants import SLOTS, Contestant, Delivery, Pushed
from benches.push_project import INSTALL, MANIFESTS, PACKAGES, SCRIPTS, Project, command_of, inputs_of
from benches.push_site import Site


class PushedPistage(Pushed):
    """Installs once, as the caching guide teaches. Each script is a matrix with `reuse`."""

    def __init__(self, site: Site, project: Project, master: LinkedMaster, agent_pid: int) -> None:
        super().__init__(site, project)
        self.master = master
        self._agent_pid = agent_pid
        name = "{{ .matrix.name }}"
        modules = {"paths": ["node_modules"], "touch": False}
        install = {"image": project.image, "reuse": {"paths": MANIFESTS}, "artifacts": {"modules": modules}}
        tasks: dict[str, dict[str, object]] = {"install": {**install, "run": INSTALL}}
        for script in SCRIPTS:
            tasks[script] = {
                "image": project.image,
                "needs": "install",
                "files": ["install.modules"],
                "matrix": {"name": PACKAGES},
                "reuse": {"paths": inputs_of(name)},
                "run": command_of(script, "$PISTAGE_MATRIX_NAME"),
            }
        tasks["build"]["artifacts"] = {"dist": f"packages/{name}/dist/"}
        tasks["image"] = {
            "needs": SCRIPTS,
            "when": ".git.event == 'push'",
            "files": {"out/": "build.dist"},
            "build": {"tags": self.image + ":{{ .git.commit }}", "push": True},
        }
        project.write(".pistage/ci.yaml", {"name": "CI", "on": {"push": "main", "pull_request": True}, "tasks": tasks})

    async def until_quiet(self) -> None:
        await self.master.until_quiet()

    async def wait_for(self, commit: str) -> Delivery:
        began_at, green_at, run = await self.master.until_green(self.repository, commit)
        jobs = executed_jobs(run)
        created_at = time_of(run, "created_at")
        finished_at = time_of(run, "finished_at")
        parts = {"until the run is created": created_at - began_at} | _critical_path(jobs, finished_at)
        parts["between jobs"] = finished_at - began_at - sum(parts.values())
        parts["until the status is green"] = green_at - finished_at
        count = sum(_group_of(job) == "packages" for job in jobs)
        return Delivery(tag=commit, seconds=green_at - began_at, jobs=count, parts=parts)

    def peak_memory_mib(self) -> dict[str, float]:
        return {"master": self.master.memory_mib(0)[1], "agent": process_memory_mib(self._agent_pid)[1]}


@asynccontextmanager
async def pushed_pistage(
    site: Site, project: Project, *, program: Path, engine_image: str, runtime: str = "docker"
) -> AsyncIterator[Contestant]:
    """Start a master and an agent. On `oci`, the cold round also pulls the images, which Docker already has."""
    home = project.directory.parent
    how = ("--runtime", runtime, "--allow-build", "--engine-image", engine_image)
    try:
        async with (
            a_linked_master(site, home, program) as master,
            an_agent(master, home / "agent", how, slots=SLOTS) as agent_pid,
        ):
            contestant = PushedPistage(site, project, master, agent_pid)
            await contestant.repository.create()
            await master.add_repository(contestant.repository, "--reuse-merged")
            yield contestant
    finally:
        await remove_layer_caches(home / "agent")


def executed_jobs(run: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the jobs that were neither skipped nor reused."""
    return [job for job in run["tasks"] if job["attempts"] and not (job["reuse"] or {}).get("is_hit")]


def _critical_path(jobs: Sequence[dict[str, Any]], until: float) -> dict[str, float]:
    """Return the seconds of each phase. The path leads back through the job that freed each job's slot."""
    left = list(jobs)
    path = []
    while earlier := [job for job in left if time_of(job, "finished_at") <= until]:
        left.remove(job := max(earlier, key=partial(time_of, key="finished_at")))
        path.append(job)
        until = time_of(job["attempts"][0], "started_at")
    parts: defaultdict[str, float] = defaultdict(float)
    for job in reversed(path):
        for phase in job["phases"]:
            if phase["name"] != "waiting":
                parts[f"{_group_of(job)}: {phase['name']}"] += phase["duration_s"]
    return parts


def _group_of(job: dict[str, Any]) -> str:
    return str(job["name"]) if job["name"] in {"install", "image"} else "packages"
