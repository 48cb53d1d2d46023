"""A task with cached Node.js and Go from `tools`, against an image that has them. Needs `scripts/engine real-images`."""

from __future__ import annotations

import argparse
import json
from functools import partial
from pathlib import Path

from benches.contestants import CONTAINER, a_pistage
from benches.groups import TOKEN
from benches.load import ask, request
from benches.rounds import in_turn, show, timed


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--image", default="pistage-real-debian:1", help="an image with Node.js and Go")


async def measure(directory: Path, arguments: argparse.Namespace) -> None:
    """Measure whole runs on Docker, from the submission to the result."""

    async def run(**tools: str) -> None:
        body = json.dumps({"name": "Tools", "image": arguments.image, "tools": tools, "run": "node -v; go version"})
        answer = await ask(served.url, request("POST", "/api/v1/runs", body.encode(), token=TOKEN), 600.0)
        await served.succeeded(CONTAINER, served.id_in(answer))

    async with a_pistage(directory / "docker", "docker") as served:
        ways = {"the image's": partial(timed, run), "tools": partial(timed, partial(run, node="22", go="1.26"))}
        print(f"the first installation took {await ways['tools']():.1f} s")
        # The pause lets the engine remove the previous container.
        show("a warm run (target: at most 3 s more)", "s", await in_turn(ways, arguments.n, pause_s=5.0), digits=2)
