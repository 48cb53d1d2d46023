"""`scripts/bench tags`: what resolving a tag adds to a one-step task on Docker, with a warm image."""

from __future__ import annotations

import json
import sys
import time
from functools import partial
from pathlib import Path

from benches.contestants import CONTAINER, ServedPistage, a_pistage
from benches.engine import docker
from benches.groups import TOKEN
from benches.load import ask, request
from benches.logs_cluster import IMAGE
from benches.rounds import in_turn, show


async def tags(directory: Path, rounds: int) -> None:
    """Measure both policies in turn, with the same agent, and with the registry program on loopback."""
    sys.path.append(str(Path(__file__).parents[2]))
    from tests.support.agent.runtimes.registries import a_registry  # noqa: PLC0415 - the tests' own

    with a_registry(directory) as address:
        await docker("tag", IMAGE, image := f"{address}/bench:1")
        try:
            await docker("push", image)
            async with a_pistage(directory / "pistage", "docker") as served:
                calls = {
                    "pull: missing": partial(_run, served, {"image": image, "pull": "missing"}),
                    "the tag is resolved": partial(_run, served, {"image": image}),
                }
                await in_turn(calls, 1)
                show("one step by API (target: ratio ≤ 1.1)", "ms", await in_turn(calls, rounds), scale=1000)
        finally:
            await docker("rmi", image)


async def _run(served: ServedPistage, keys: dict[str, str]) -> float:
    """Return the seconds that a run takes. Exit if it got no digest, or fell back to the local copy."""
    body = json.dumps({"name": "Tag", "run": "true", **keys}).encode()
    started = time.perf_counter()
    run_id = served.id_in(await ask(served.url, request("POST", "/api/v1/runs", body, token=TOKEN), 60))
    await served.succeeded(CONTAINER, run_id)
    took_s = time.perf_counter() - started
    run = json.loads(await ask(served.url, request("GET", f"/api/v1/runs/{run_id}", token=TOKEN), 60))
    if not run["tasks"][0]["attempts"][0]["images"][0]["digest"] or any("outdated" in one for one in run["notes"]):
        raise SystemExit(f"the tag was not resolved: {run['notes']}")
    return took_s
