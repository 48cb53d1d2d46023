"""Builds of a large image after a change of one source file, against an earlier release. Needs root and an engine.

Also reports what such a build adds on the master, what a second agent repeats, and the peak memory of the servers.
"""

from __future__ import annotations

import argparse
import json
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

from benches.contestants import SHELL, ServedPistage, a_master
from benches.engine import docker
from benches.groups import TOKEN, an_agent, free_ports, process_memory_mib, running
from benches.images import ENGINE, a_registry
from benches.load import ask, request
from benches.logs_cluster import IMAGE
from benches.programs import add_earlier_options, earlier_program, own_program
from benches.rounds import in_turn, show, timed

_SOURCE_BYTES = 2_000_000
#: The files are random, so compression does not shrink a layer. /id changes with each installation.
_PROJECT = f"""
mkdir src; head -c {_SOURCE_BYTES} /dev/urandom >src/changed
cat >Dockerfile <<END
FROM {IMAGE}
RUN mkdir /vendor && seq $((MB * 2)) | xargs -I N dd if=/dev/urandom of=/vendor/N bs=500000 count=1 status=none
RUN date +%s >/id
COPY src /src
END
"""
_PAUSE_S = 3.0  # for the agent to remove the previous engine


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--mb", type=int, default=500, help="size of the dependencies (default: 500)")
    add_earlier_options(parser)


async def measure(directory: Path, arguments: argparse.Namespace) -> None:
    await docker("save", "--output", archive := str(directory / "images.tar"), IMAGE, ENGINE)
    how = ("--runtime", "oci", "--no-oci-outbound", "--pull", "missing", "--allow-build", "--engine-image", ENGINE)
    how += ("--image-archives", archive)
    servers, port = dict[str, ServedPistage](), free_ports(1)[0]
    async with AsyncExitStack() as stack:
        stack.enter_context(a_registry(directory / "registry", port))
        for name, program in (("earlier", earlier_program(arguments)), ("current", own_program())):
            await stack.enter_async_context(running(master := a_master(directory / name, program)))
            pid = await stack.enter_async_context(an_agent(master, directory / f"{name}-a", (*how, "--labels", "at=a")))
            servers[name] = ServedPistage(master, "oci", pid)
        run = partial(_run, megabytes=arguments.mb)
        first = {name: partial(timed, partial(run, one)) for name, one in servers.items()}
        show("the first build, and a task that runs the image", "s", await in_turn(first, 1))
        for title, build in (("unpushed", True), ("pushed", {"tags": f"127.0.0.1:{port}/shop", "push": True})):
            calls = {name: partial(timed, partial(run, one, build)) for name, one in servers.items()}
            await in_turn(calls, 1)
            show(f"a warm build, {title} (target ≤ 1)", "s", await in_turn(calls, arguments.n, pause_s=_PAUSE_S))
        layer, before = await run(servers["current"]), _block_bytes(directory / "current")
        other = await stack.enter_async_context(an_agent(master, directory / "b", (*how, "--labels", "at=b")))
        print(f"a second agent installs the dependencies again: {await run(servers['current'], agent='b') != layer}")
        print(f"new bytes on the master: {_block_bytes(directory / 'current') - before:,} for {_SOURCE_BYTES:,}")
        for name, one in (("master", master.pid_of(0)), ("first agent", pid), ("second agent", other)):
            print(f"peak memory of the {name}: {max(process_memory_mib(one)):.0f} MiB")


async def _run(served: ServedPistage, build: Any = True, *, megabytes: int, agent: str = "a") -> str:
    """Build the image and run it. Return the id of its dependencies."""
    look = {"needs": "image", "image": "{{ .needs.image.outputs.image }}", "outputs": ["id"]}
    tasks = {
        "image": [{"run": _PROJECT, "env": {"MB": megabytes}}, {"build": build}],
        "look": look | {"run": 'cat /id >"$PISTAGE_OUTPUTS/id"'},
    }
    text = json.dumps({"name": "layers", "image": IMAGE, "agent": f"at={agent}", "retry": 0, "tasks": tasks})
    run_id = served.id_in(await ask(served.url, request("POST", "/api/v1/runs", text.encode(), token=TOKEN), 60))
    await served.succeeded(SHELL, run_id)
    run = json.loads(await ask(served.url, request("GET", f"/api/v1/runs/{run_id}", token=TOKEN), 60))
    return str(run["tasks"][1]["outputs"]["id"])


def _block_bytes(directory: Path) -> int:
    return sum(one.stat().st_size for one in directory.glob("**/files/??/*"))
