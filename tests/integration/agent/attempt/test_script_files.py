"""Tests of how a script reaches its shell on the host. They use a real agent and a fake master."""

import pytest

from pistage.core.model import State
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent

pytestmark = pytest.mark.real_clock("the agent runs steps as real processes")


async def test_script_runs_with_a_python_that_lacks_memfd_create(
    master: FakeMaster, start_agent: StartAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The single executable has such a Python."""
    monkeypatch.delattr("os.memfd_create", raising=False)
    await start_agent("host")
    end = await master.run(task(script("echo ran")))
    assert (end.result.state, master.stdout(end.attempt_id)) == (State.SUCCEEDED, b"ran\n")
