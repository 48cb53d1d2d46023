"""Tests that an agent without containers says which tools it ignores."""

from pistage.core.model import State
from tests.support.agent.agent_process import agent_process
from tests.support.agent.fake_master import script, task

TOOLS = (("node", "22"),)
MESSAGE = "`tools: {node: '22'}` is ignored without containers, so the step uses the programs of this machine"
LINE = f"--- pistage: {MESSAGE} ---\n".encode()


async def test_ignored_tools_are_named_once_in_each_log_and_in_the_run(master, tmp_path):
    settings = {"data_dir": tmp_path, "masters": [master.url], "runtime": "host", "ignore_images": True}
    settings["allow_host_runtime"] = True
    with agent_process(settings) as process:
        process.start()
        steps = [script("echo a >&2", tools=TOOLS), script("echo b >&2", id="2"), script("true", id="3", tools=TOOLS)]
        assign = await master.assign(task(*steps))
        end = await master.finished(assign)
        assert end.result.state is State.SUCCEEDED
        assert [master.stderr(assign.attempt_id, step) for step in "123"] == [LINE + b"a\n", b"b\n", LINE]
        assert end.notes == (f"{assign.task.name}: {MESSAGE}",)
        master.check_output(assign.attempt_id)

        interrupted = await master.assign(task(script("echo a >&2; sleep 20", tools=TOOLS)))
        await master.until(lambda: master.stderr(interrupted.attempt_id).endswith(b"a\n"))
        process.kill()
        process.start()
        assert (await master.finished(interrupted)).result.state is State.LOST
        assert master.stderr(interrupted.attempt_id) == LINE + b"a\n"
