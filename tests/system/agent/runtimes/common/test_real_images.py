"""Tests that the toolchain images from `scripts/engine real-images` build and run programs on `docker` and `oci`."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from pistage.agent.service import AgentService
from pistage.core.model import State
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent
from tests.support.agent.runtimes.oci import an_agent_on
from tests.support.engine import REAL, require_engine

pytestmark = [
    pytest.mark.real_images,
    pytest.mark.engine,
    pytest.mark.nightly("tests/system/agent/runtimes/common/test_containers.py"),
]

ANSWERS = {
    "python": "python -m venv v; v/bin/pip -V >&2; v/bin/python -c 'import ssl, sqlite3; print(6 * 7)'",
    "node": """echo '{"scripts": {"test": "node -p 6*7"}}' >package.json; npm test --silent""",
    "go": """echo 'package main; import "fmt"; func main() { fmt.Println(6 * 7) }' >a.go; go run a.go""",
    "gcc": """printf '#include <stdio.h>\\nint main() { printf("%%d\\\\n", 6 * 7); }' >a.c; make -s a; ./a""",
    "debian": "git init -q; bash -c 'echo $((6 * 7))'",
}


@pytest.fixture(params=["docker", "oci"], autouse=True)
async def agent(
    request: pytest.FixtureRequest, start_agent: StartAgent, engine: str, tmp_path: Path
) -> AsyncIterator[AgentService]:
    require_engine(*REAL)
    async with an_agent_on(request.param, start_agent, engine, tmp_path, *REAL) as agent:
        yield agent


async def test_each_toolchain_builds_and_runs_a_program(master: FakeMaster) -> None:
    for name, text in ANSWERS.items():
        end = await master.run(task(script(text), image=f"pistage-real-{name}:1"))
        assert end.result.state is State.SUCCEEDED, (name, end.result.reason, master.stderr(end.attempt_id))
        assert master.stdout(end.attempt_id) == b"42\n", name
