"""End-to-end test of `pistage run FILE` on Docker, with no server, no configuration and no leftovers."""

import asyncio
import os
import sys
from pathlib import Path

import pytest

from tests.support import nightly
from tests.support.e2e.watching import Engine
from tests.support.paths import ROOT

pytestmark = [pytest.mark.engine]

EXAMPLES = ROOT / "conf" / "examples"


@pytest.mark.parametrize("name", ["demo.yaml", "etl.yaml", *nightly.only("pipeline.json")])
async def test_an_example_runs_and_leaves_nothing_on_the_engine(tmp_path: Path, engine: Engine, name: str) -> None:
    environ = {"HOME": str(tmp_path), "PATH": os.environ["PATH"], "DOCKER_HOST": f"unix://{engine.socket}"}
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "pistage",
        "run",
        str(EXAMPLES / name),
        env=environ,
        cwd=tmp_path,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    out, _ = await process.communicate()
    assert process.returncode == 0, out.decode()
    assert not await engine.leftovers()
