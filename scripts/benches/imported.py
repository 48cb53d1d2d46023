"""A warm job that `pistage import` wrote, against one that installs the runner's programs as 0.6.0 did.

Needs `scripts/engine real-images DIR buildpack`, and mirrors of Debian, npm and conda-forge.
"""

from __future__ import annotations

import argparse
import json
from functools import partial
from pathlib import Path
from typing import Any

import yaml

from benches.contestants import CONTAINER, a_pistage
from benches.groups import TOKEN
from benches.load import ask, request
from benches.rounds import in_turn, show, timed
from pistage.importers.crontab import CronMachine
from pistage.importers.importing import import_foreign_file

_RELEASED = Path(__file__).parents[2] / "tests/released/imported-6541a423f.yaml"
_SCRIPT = "type jq psql nc rsync yarn cmake; node -v"
_WORKFLOW = f"on: push\njobs: {{test: {{runs-on: ubuntu-latest, steps: [{{run: '{_SCRIPT}'}}]}}}}"


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--image", default="pistage-real-buildpack:1", help="an image like buildpack-deps")


async def measure(directory: Path, arguments: argparse.Namespace) -> None:
    """Measure whole runs on Docker, from the submission to the result."""

    async def run(task: dict[str, Any]) -> None:
        tasks = {"test": task | {"image": arguments.image}}
        body = json.dumps({"name": "Imported", "compat": "github", "tasks": tasks})
        answer = await ask(served.url, request("POST", "/api/v1/runs", body.encode(), token=TOKEN), 600.0)
        await served.succeeded(CONTAINER, served.id_in(answer))

    (imported,) = import_foreign_file(_WORKFLOW, "ci.yml", read=lambda _: None, machine=CronMachine())
    current = yaml.safe_load(imported.text)["tasks"]["test"]
    released_set_up = yaml.safe_load(_RELEASED.read_text())["x-runner"]
    released = {"tools": current["tools"], "steps": [{"run": released_set_up}, {"run": _SCRIPT}]}
    tasks = {"installs every time": released, "cached": current}
    async with a_pistage(directory / "docker", "docker") as served:
        ways = {name: partial(timed, partial(run, task)) for name, task in tasks.items()}
        print(f"the first run took {await ways['cached']():.1f} s")
        await ways["cached"]()  # the second use unpacks the tools for mounting
        # The pause lets the engine remove the previous container.
        show("a warm run (target: a ratio of 0.25)", "s", await in_turn(ways, arguments.n, pause_s=5.0), digits=2)
