"""A task with cached Node.js and Go from `tools`, against an image that has them. Needs `scripts/engine real-images`."""

from __future__ import annotations

import argparse
import json
from functools import partial
from pathlib import Path

from benches.contestants import CONTAINER, a_pistage
from benches.engine import docker
from benches.groups import TOKEN
from benches.load import ask, request
from benches.logs_cluster import IMAGE
from benches.rounds import add_parts, in_turn, show, timed

_TWO = {"node": "22", "go": "1.26"}
_TEN = _TWO | dict.fromkeys(("gh", "go-yq", "jq", "make", "ninja", "shellcheck", "zstd"), "*") | {"python": "3.12"}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--image", default="pistage-real-debian:1", help="an image with Node.js and Go")
    add_parts(parser, ("docker", "oci"))


async def measure(directory: Path, arguments: argparse.Namespace) -> None:
    """Measure whole runs, from the submission to the result."""
    for runtime in arguments.parts:
        flags: tuple[str, ...] = ("--pull", "never")
        if runtime == "oci":
            await docker("save", "-o", str(directory / "tools.tar"), IMAGE, arguments.image)
            flags += ("--image-archives", str(directory / "tools.tar"))
        await _measure(directory / runtime, runtime, flags, arguments)


async def _measure(directory: Path, runtime: str, flags: tuple[str, ...], arguments: argparse.Namespace) -> None:
    async def run(tools: dict[str, str]) -> None:
        body = json.dumps({"name": "Tools", "image": arguments.image, "tools": tools, "run": "node -v; go version"})
        answer = await ask(served.url, request("POST", "/api/v1/runs", body.encode(), token=TOKEN), 600.0)
        await served.succeeded(CONTAINER, served.id_in(answer))

    sets = {"the image's": {}, "Node.js and Go": _TWO, "ten tools": _TEN}
    ways = {name: partial(timed, partial(run, tools)) for name, tools in sets.items()}
    async with a_pistage(directory, runtime, flags=flags) as served:
        # The first round installs the tools, and the second unpacks them.
        show(f"{runtime}: the first run", "s", await in_turn(ways, 1))
        show(f"{runtime}: the second run", "s", await in_turn(ways, 1))
        # The pause lets the runtime remove the previous container.
        results = await in_turn(ways, arguments.n, pause_s=1.0)
        show(f"{runtime}: a warm run (target for Node.js and Go ≤ 1.3)", "s", results, digits=3)
