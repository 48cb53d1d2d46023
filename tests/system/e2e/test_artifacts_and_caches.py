"""End-to-end tests of artifacts, checkpoints and caches across agents, agent failures and runs."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.e2e.fleets import Fleet, a_fleet, all_ended, attempts_of, connected
from tests.support.e2e.processes import output_of, until
from tests.support.engine import require_engine
from tests.support.master.fakes import Api

HANDED_ON = """
name: Handed On
image: alpine
retry: 0
uses:
  build:
    agent: side=left
    matrix: {kind: [a, b/c]}
    artifacts: {app: {paths: [dist], exclude: ['**/*.tmp']}}
    steps:
      - run: |
          mkdir -p dist/lib && head -c 9000000 /dev/urandom >dist/lib/data && echo no >dist/x.tmp
          echo "$PISTAGE_MATRIX_KIND" >'dist/the kind'; (cd dist && sha256sum lib/data >sums)
          printf '#!/bin/sh\\necho runs\\n' >dist/tool && chmod +x dist/tool && ln -s lib/data dist/link
  use:
    agent: side=right
    needs: [build]
    files: {in/: build.app}
    steps:
      - run: |
          for leg in in/*; do
            (cd "$leg"; cat 'the kind'; ./tool; sha256sum -c sums; cmp link lib/data; [ ! -e x.tmp ])
          done
"""
TRAINED = """
name: Trained
image: alpine
uses:
  train:
    retry: {limit: 3, on: [lost]}
    artifacts: {state: {paths: state/, every: 10s, resume: true}}
    steps:
      - run: |
          [ -e state/epoch ] && { echo "goes on after $(cat state/epoch)"; exit; }
          mkdir -p state; echo 7 >state/new; mv state/new state/epoch; echo saved; sleep 3000
"""
INSTALLED = """
name: Installed
image: alpine
retry: 0
uses:
  test:
    steps:
      - run: echo 1.2.3 >packages.lock
      - run: |
          [ -e packages/one ] && { echo hit; exit; }
          mkdir packages && head -c 5000000 /dev/zero >packages/one && echo installed
        cache: {paths: [packages], key: packages, files: [packages.lock]}
      - run: test "$PISTAGE_RUN_NUMBER" -gt 1
"""


@pytest.fixture(params=["host", pytest.param("docker", marks=pytest.mark.engine)])
async def fleet(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[tuple[Fleet, Api, str]]:
    socket = require_engine().removeprefix("unix://") if request.param == "docker" else ""
    flags = ("--lease", "6s", "--heartbeat", "500ms")
    async with a_fleet(tmp_path, master_flags=flags, socket=socket) as (fleet, api):
        yield fleet, api, request.param


@pytest.mark.by_day("docker")
async def test_artifact_reaches_a_task_on_another_agent(fleet: tuple[Fleet, Api, str]) -> None:
    agents, api, runtime = fleet
    for side in ("left", "right"):
        agents.start_agent("--labels", f"side={side}", name=side, runtime=runtime)
    await connected(api, "left", "right")
    (run,) = await all_ended(api, [(await api.submit(HANDED_ON))["id"]])
    assert run["state"] == "succeeded", run
    assert {attempt["agent_name"] for attempt in attempts_of(run)} == {"left", "right"}
    assert (await output_of(api, run["id"], task="use")).decode().splitlines() == [
        "a",
        "runs",
        "lib/data: OK",
        "b/c",
        "runs",
        "lib/data: OK",
    ]


@pytest.mark.nightly("tests/system/e2e/test_whole_pipelines.py")
async def test_next_attempt_resumes_from_the_checkpoint_of_a_killed_agent(fleet: tuple[Fleet, Api, str]) -> None:
    agents, api, runtime = fleet
    agents.start_agent(name="first", runtime=runtime)
    await connected(api, "first")
    run_id = (await api.submit(TRAINED))["id"]

    async def is_stored() -> bool:
        status, found = await api.call("GET", f"/api/v1/runs/{run_id}/artifacts")
        return status == 200 and bool(found["items"])

    await until(is_stored)
    agents.kill("first")
    agents.start_agent(name="second", runtime=runtime)
    (run,) = await all_ended(api, [run_id])
    assert [(one["state"], one["agent_name"]) for one in attempts_of(run)] == [
        ("lost", "first"),
        ("succeeded", "second"),
    ]
    assert b"goes on after 7" in await output_of(api, run_id)


async def test_cache_from_a_failed_run_is_restored_in_the_next_run(fleet: tuple[Fleet, Api, str]) -> None:
    agents, api, runtime = fleet
    agents.start_agent(name="agent", runtime=runtime)
    await connected(api, "agent")
    ends = []
    for said, note in ((b"installed\n", "cache packages: miss"), (b"hit\n", "cache packages: hit, 1 file, 4.8 MiB")):
        (run,) = await all_ended(api, [(await api.submit(INSTALLED))["id"]])
        ends.append(run["state"])
        assert await output_of(api, run["id"]) == said
        assert not run["notes"] or runtime == "host"
        notes = [step["note"] for step in attempts_of(run)[0]["steps"]]
        assert [one and one.rpartition(", ")[0] for one in notes] == [None, note, None]  # without the duration
    assert ends == ["failed", "succeeded"]
    for verb in ("watch", "logs", "show") if runtime == "host" else ():
        told = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-m", "pistage", verb, run["id"], "--server", api.url],
            env=agents.environ,
            capture_output=True,
            text=True,
            check=True,
        )
        assert note in (told.stdout if verb == "show" else told.stderr), verb
