"""Pistage as a contestant of `scripts/bench push`, and the critical path of its runs."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import datetime
from functools import partial
from typing import Any

from benches.engine import docker, output_of
from benches.groups import TOKEN, Pistage, an_agent, free_ports, running
from benches.images import ENGINE, remove_layer_caches
from benches.load import ask, request
from benches.push_contestants import SLOTS, Contestant, Delivery, Pushed, Site
from benches.push_project import INSTALL, MANIFESTS, PACKAGES, SCRIPTS, Project, command_of, inputs_of
from pistage.master.secrets.cluster_key import make_key_file


class PushedPistage(Pushed):
    """Installs once, as the caching guide teaches. Each script is a matrix with `reuse`."""

    def __init__(self, site: Site, project: Project, master: Pistage) -> None:
        super().__init__(site, project)
        self._master, name = master, "{{ .matrix.name }}"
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
            "build": {"tags": self.repository + ":{{ .git.commit }}", "push": True},
            # As by default, FROM gets the registry's compressed layers instead of the agent's copy.
            "pull": "always",
        }
        project.write(".pistage/ci.yaml", {"name": "CI", "on": {"push": "main", "pull_request": True}, "tasks": tasks})

    async def wait_for(self, commit: str) -> Delivery:
        green_at, url = await self.until_green(commit)
        path = f"/api/v1/runs/{url.rpartition('/')[2]}"
        run = json.loads(await ask(self._master.urls[0], request("GET", path, token=TOKEN), 60))
        jobs = [one for one in run["tasks"] if one["attempts"] and not (one["reuse"] or {}).get("is_hit")]
        created_at, finished_at = _time_of(run, "created_at"), _time_of(run, "finished_at")
        # A poll can find the commit before its webhook arrives, which must not give Pistage a head start.
        began_at = min(await self.site.receiver.time_of(commit), created_at)
        parts = {"until the run is created": created_at - began_at} | _critical_path(jobs, finished_at)
        parts["between jobs"] = finished_at - began_at - sum(parts.values())
        parts["until the status is green"] = green_at - finished_at
        count = sum(_group_of(job) == "packages" for job in jobs)
        return Delivery(tag=commit, seconds=green_at - began_at, jobs=count, parts=parts)


@asynccontextmanager
async def pushed_pistage(site: Site, project: Project, runtime: str = "docker") -> AsyncIterator[Contestant]:
    home = project.directory.parent
    make_key_file(home / "key")
    (home / "token").write_text(site.token)
    master = Pistage(home / "master", free_ports(1), nodes=1, cluster_key=home / "key")
    how = ["--runtime", runtime, "--pull", "missing", "--allow-build"]  # the others do not resolve tags either
    if runtime == "oci":  # its cold round also unpacks the images, which Docker already has
        await docker("save", "--output", str(home / "images.tar"), ENGINE)
        how += ["--image-archives", str(home / "images.tar")]
    try:
        async with running(master), an_agent(master, home / "agent", how, slots=SLOTS):
            await (contestant := PushedPistage(site, project, master)).create_repository()
            environ = master.environ() | {"PISTAGE_SERVER": master.urls[0]}
            forge = ("forge", "add", "git", "--gitea", site.gitea.url, "--token-file", str(home / "token"))
            for words in (forge, ("repo", "add", f"git/{contestant.path}", "--reuse-merged")):
                await output_of(*master.program, *words, env=environ)
            yield contestant
    finally:
        await remove_layer_caches(home / "agent")


def _critical_path(jobs: Sequence[dict[str, Any]], until: float) -> dict[str, float]:
    """Return the seconds of each phase. The path leads back through the job that freed each job's slot."""
    left = list(jobs)
    path = []
    while earlier := [job for job in left if _time_of(job, "finished_at") <= until]:
        left.remove(job := max(earlier, key=partial(_time_of, key="finished_at")))
        path.append(job)
        until = _time_of(job["attempts"][0], "started_at")
    parts: defaultdict[str, float] = defaultdict(float)
    for job in reversed(path):
        for phase in job["phases"]:
            if phase["name"] != "waiting":
                parts[f"{_group_of(job)}: {phase['name']}"] += phase["duration_s"]
    return parts


def _group_of(job: dict[str, Any]) -> str:
    return str(job["name"]) if job["name"] in {"install", "image"} else "packages"


def _time_of(record: dict[str, Any], key: str) -> float:
    return datetime.fromisoformat(record[key]).timestamp()
