"""Overlapping pushes on two agents, which share the cached build directory of a real build tool."""

from pathlib import Path
from random import Random

import pytest

from tests.support.engine import REAL_TOOLS, require_engine
from tests.support.master.reuse import Ended, a_real_agent, a_site

pytestmark = [
    pytest.mark.real_images,
    pytest.mark.engine,
    pytest.mark.nightly("tests/system/master/test_overlapping_caches.py"),
]

PUSHES = 20
PIPELINE = """\
name: CI
on: push
image: {image}
tasks:
  test:
    retry: 0
    artifacts: {{said: said}}
    steps:
      - run: sleep $(cat delay)
      - {{run: {build}, cache: {{paths: [target], key: objects}}}}
      - run: target/debug/app >said
"""
TOOLS = {
    "make": (
        {"Makefile": "target/debug/app: main.c\n\tmkdir -p target/debug; cc -o $@ $<\n"},
        "main.c",
        '#include <stdio.h>\nint main(void) { puts("%02d"); return 0; }\n',
    ),
    "cargo build --offline": (
        {"Cargo.toml": '[package]\nname = "app"\nversion = "0.1.0"\nedition = "2021"\n'},
        "src/main.rs",
        'fn main() { println!("%02d"); }\n',
    ),
}


@pytest.mark.parametrize("build", TOOLS)
async def test_each_push_tests_its_own_program(tmp_path: Path, build: str) -> None:
    settings = {"runtime": "docker", "engine": require_engine(REAL_TOOLS), "pull": "never", "slots": 3}
    files, source, text = TOOLS[build]
    rng = Random(1)
    async with (
        a_site(tmp_path, PIPELINE.format(image=REAL_TOOLS, build=build), **settings) as site,
        a_real_agent([site.watched.api.url], tmp_path / "second", name="second", **settings),
    ):
        watched, expected = site.watched, {}
        for number in range(PUSHES):
            commit = watched.tree.commit({**files, source: text % number, "delay": str(rng.choice([0, 0, 3, 6]))})
            expected[commit] = f"{number:02}\n"
            await watched.look()
        rows = await watched.rows("SELECT id FROM run ORDER BY number")
        # The timeout of `ended` is meant for one run, so wait for the runs in the order in which they start.
        runs = [Ended(watched.api, await watched.api.ended(id)) for (id,) in rows]
        assert {run.shown["git"]["commit"]: await run.file("test/said/said") for run in runs} == expected
        assert len(await watched.rows("SELECT DISTINCT agent_id FROM attempt")) == 2
        alone = await site.push({source: text % PUSHES, "delay": "0"})  # all earlier runs may have skipped the cache
        assert await alone.file("test/said/said") == f"{PUSHES}\n"
        assert alone.tasks["test"]["attempts"][0]["steps"][1]["note"].startswith("cache objects: hit")
