"""A cached image build and a first `docker run`, both in a private engine. Needs root and `scripts/engine start`.

The baseline of the build is `docker buildx build --push` in an engine of the same image that is already running.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import subprocess
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

from benches.contestants import SHELL, ServedPistage, a_master
from benches.engine import docker, output_of
from benches.groups import TOKEN, an_agent, free_ports, running
from benches.load import ask, request, spread
from benches.logs_cluster import IMAGE
from benches.programs import own_program
from benches.rounds import add_parts, in_turn, show, timed

ENGINE = "docker:29-dind"
#: A service with two stages, 40 MB of dependencies and 500 source files. The files are the same every time.
_PROJECT = f"""
mkdir -p /workspace/src; cd /workspace; seq 300 >packages.lock
awk 'BEGIN {{ for (n = 0; n < 500; n++) {{ f = "src/" n; for (i = 0; i < 400; i++) print "line", n, i >f; close(f) }} }}'
cat >Dockerfile <<'END'
FROM {IMAGE} AS build
WORKDIR /app
COPY packages.lock .
RUN mkdir vendor && head -c 40000000 /dev/urandom >vendor/packages
COPY src src
RUN tar -czf app.tgz src
FROM {IMAGE}
RUN mkdir /data
COPY --from=build /app/vendor /app/vendor
COPY --from=build /app/app.tgz /app/
ARG VERSION
ENV VERSION=$VERSION
USER 1000
CMD ["httpd", "-f"]
END
"""
#: What `--privileged` gives, without the capability that nested machines often lack.
_RIGHTS = ("--cap-add=ALL", "--cap-drop=SYS_RESOURCE")
_UNCONFINED = tuple(f"--security-opt={one}=unconfined" for one in ("seccomp", "apparmor", "systempaths"))
_DAEMON = """
mount -o remount,rw /sys/fs/cgroup; for one in /sys/fs/cgroup/*/; do mount -o remount,bind,rw "$one"; done
exec $(command -v dockerd-entrypoint.sh) dockerd --feature containerd-snapshotter
"""
#: The pause between two turns, in which the agent removes the previous engine.
_PAUSE_S = 3.0


def add_options(parser: argparse.ArgumentParser) -> None:
    add_parts(parser, ("build", "docker"))


async def measure(directory: Path, arguments: argparse.Namespace) -> None:
    """Measure both after a first round, which fills the caches."""
    master = a_master(directory / "pistage", own_program())
    how = ("--runtime", "docker", "--pull", "missing", "--allow-build", "--allow-docker")
    try:
        async with running(master), an_agent(master, directory / "agent", how) as pid:
            served = ServedPistage(master, "docker", pid)
            if "build" in arguments.parts:
                await _measure_build(directory, served, arguments.n)
            if "docker" in arguments.parts:
                await _measure_docker(served, arguments.n)
    finally:
        await remove_layer_caches(directory / "agent")


async def remove_layer_caches(agent_directory: Path) -> None:
    for agent_id in agent_directory.glob("id"):
        label = f"label=pistage.layers={agent_id.read_text().strip()}"
        for volume in (await output_of("docker", "volume", "ls", "--quiet", "--filter", label)).split():
            await docker("volume", "rm", volume)


async def _measure_build(directory: Path, served: ServedPistage, rounds: int) -> None:
    port = free_ports(1)[0]
    tags = [f"127.0.0.1:{port}/shop:{tag}" for tag in ("1", "dev")]
    build = {"build": {"tags": tags, "args": {"VERSION": "1"}, "push": True}}
    words = ["buildx", "build", "--push", "--provenance=false", "--build-arg=VERSION=1", "--quiet"]
    steps_s: list[float] = []

    async def with_build() -> float:
        seconds, attempt = await _run(served, {"steps": [{"run": _PROJECT}, build]})
        began, ended = (datetime.fromisoformat(attempt["steps"][1][key]) for key in ("started_at", "finished_at"))
        steps_s.append((ended - began).total_seconds())
        return seconds

    async with _an_engine(directory) as (name, pid):
        inside = ("nsenter", "--net", f"--target={pid}")
        with a_registry(directory / "own", port, *inside), a_registry(directory / "agents", port):
            own = partial(docker, "exec", name, "docker", *words, *(f"--tag={tag}" for tag in tags), "/workspace")
            calls = {"own": partial(timed, own), "with": with_build}
            calls["without"] = partial(_seconds, served, {"steps": [{"run": _PROJECT}]})
            await in_turn(calls, 1)
            times = await in_turn(calls, rounds, pause_s=_PAUSE_S)
    added = [one - other for one, other in zip(times["with"], times["without"], strict=True)]
    results = {"docker buildx build": times["own"], "the step": steps_s[1:], "the step with its engine": added}
    show("a fully cached build and push (target ≤ 1.3)", "ms", results, scale=1000)


async def _measure_docker(served: ServedPistage, rounds: int) -> None:
    calls = {
        "without": partial(_seconds, served, {"image": ENGINE, "run": "true"}),
        "docker: true": partial(_seconds, served, {"image": ENGINE, "docker": True, "run": f"docker run {IMAGE} true"}),
    }
    await in_turn(calls, 1)
    times = await in_turn(calls, rounds, pause_s=_PAUSE_S)
    show("a task until its first `docker run` has ended", "s", times, digits=2)
    added = (one - other for one, other in zip(times["docker: true"], times["without"], strict=True))
    print(f"  difference {spread(added, 2)} s (target ≤ 5)")


async def _run(served: ServedPistage, task: dict[str, Any]) -> tuple[float, Any]:
    """Run a task. Return the seconds from its submission to its result, and its attempt."""
    definition = json.dumps({"name": "images", "image": IMAGE, "retry": 0, "tasks": {"main": task}}).encode()
    started = time.perf_counter()
    run_id = served.id_in(await ask(served.url, request("POST", "/api/v1/runs", definition, token=TOKEN), 60))
    await served.succeeded(SHELL, run_id)
    seconds = time.perf_counter() - started
    run = json.loads(await ask(served.url, request("GET", f"/api/v1/runs/{run_id}", token=TOKEN), 60))
    return seconds, run["tasks"][0]["attempts"][0]


async def _seconds(served: ServedPistage, task: dict[str, Any]) -> float:
    return (await _run(served, task))[0]


@asynccontextmanager
async def _an_engine(directory: Path) -> AsyncIterator[tuple[str, str]]:
    """Start an engine that has the project and its base image. Yield the container's id and process id."""
    await docker("save", "--output", archive := str(directory / "base.tar"), IMAGE)
    start = ("docker", "run", "--detach", "--pull=never", "--network=none", *_RIGHTS, *_UNCONFINED)
    name = await output_of(*start, f"--volume={archive}:/base.tar:ro", "--entrypoint=sh", ENGINE, "-c", _DAEMON)
    try:
        wait = "until docker version >/dev/null 2>&1; do sleep 0.1; done"
        async with asyncio.timeout(120):
            await docker("exec", name, "sh", "-ec", f"{wait}; docker load --input /base.tar; {_PROJECT}")
        yield name, await output_of("docker", "inspect", "--format={{.State.Pid}}", name)
    finally:
        await docker("rm", "--force", "--volumes", name)


@contextmanager
def a_registry(home: Path, port: int, *prefix: str) -> Iterator[None]:
    """Run an open registry on loopback. It starts long before a first build pushes to it."""
    home.mkdir()
    storage = {"filesystem": {"rootdirectory": str(home)}}
    (home / "config.yml").write_text(
        json.dumps({"version": 0.1, "storage": storage, "http": {"addr": f"127.0.0.1:{port}"}})
    )
    command = [*prefix, "docker-registry", "serve", str(home / "config.yml")]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()
