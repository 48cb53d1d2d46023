"""Tests that the build cache of a task can store a file with an unusual modification time without failing the step.

They use a real agent and a fake master.
"""

import tempfile

from pistage.core.model import State
from pistage.core.plans.artifacts_and_caches import Cache
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent


async def test_a_cache_may_hold_a_file_from_the_distant_future(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("host")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:  # tmpfs accepts any modification time
        text = f"echo text >{directory}/file; touch -d @100000000000 {directory}/file"
        for _ in ("nothing is put back", "the file is"):
            end = await master.run(task(script(text, cache=Cache(paths=(directory,), key="k"))))
            assert (end.result.state, end.notes) == (State.SUCCEEDED, ()), end
        [bundle] = master.files.caches.values()
        assert master.files.contents(bundle) == {f"{directory.strip('/')}/file": b"text\n"}
