"""Tests of the example autoscaler, which starts machines for a pool of agents when tasks are waiting.

They check how many machines it starts. The master is real, and each machine is a fake agent.
"""

import runpy
from argparse import Namespace
from contextlib import AsyncExitStack, asynccontextmanager

from pistage import wire
from pistage.client import Client
from tests.support.e2e.processes import until
from tests.support.master.fakes import a_master
from tests.support.master.join_tokens import a_line, connected, join, shown
from tests.support.master.users import a_scoped_token
from tests.support.paths import ROOT

Pool = runpy.run_path(str(ROOT / "conf/deploy/autoscale.py"))["Pool"]
HEAD = "name: X\nimage: busybox\n"
SHARING = "volumes: ['data:/data'], run: x"


class FakePool(Pool):
    """A pool of fake machines that boot only when the test boots them, and never exit."""

    async def start_machine(self):
        name = f"machine-{len(self.machines)}"
        self.machines[name], self.awaited[name] = Namespace(poll=lambda: None), float("inf")

    async def settled(self):
        """Run several scaling polls and return the number of machines."""
        for _ in range(4):
            await self.scale()
        return len(self.machines)

    async def run_one_task(self, api, stack):
        """Boot the newest machine, and return the name of the task that it ran."""
        agent_id = wire.new_id()
        await join(api, await a_line(api, is_once=True, name=[*self.machines][-1]), agent_id)
        own = await stack.enter_async_context(shown(api, agent_id))
        agent, _ = await stack.enter_async_context(connected(own, agent_id))
        await agent.finish(assign := await agent.receive(wire.Assign))
        return assign.task.name


@asynccontextmanager
async def a_pool(directory, most):
    options = Namespace(label=[], assign=[], cpus=64, memory=64, gpus=0, max=most)
    async with a_master(directory, lease=600) as api, AsyncExitStack() as stack:
        client = await stack.enter_async_context(Client([api.url], (await a_scoped_token(api, "autoscaler")).token))

        async def is_loaded():
            return (await api.call("GET", "/api/v1/demand"))[0] == 200

        await until(is_loaded)
        yield FakePool(client, options), api, stack


async def test_tasks_that_share_volumes_start_one_machine(tmp_path):
    async with a_pool(tmp_path, 20) as (pool, api, _):
        for _ in range(2):
            legs, large = f"{{matrix: {{n: [1, 2, 3]}}, {SHARING}}}", f"{{resources: {{cpus: 2}}, {SHARING}}}"
            await api.submit(HEAD + f"tasks: {{legs: {legs}, large: {large}, alone: {{run: x}}}}")

        async def has_all_tasks():  # the jobs of a matrix can appear after the submission returns
            return (await api.call("GET", "/api/v1/demand"))[1]["tasks"] >= 10

        await until(has_all_tasks)
        assert await pool.settled() == 4
        assert (await api.call("GET", "/api/v1/demand"))[1]["tasks"] == 10


async def test_full_pool_grows_if_its_agents_are_reserved_for_later_tasks(tmp_path):
    text = HEAD + f"tasks: {{a: {{{SHARING}}}, between: {{needs: a, run: x}}, b: {{needs: between, {SHARING}}}}}"
    async with a_pool(tmp_path, 1) as (pool, api, stack):
        for _ in range(3):
            await api.submit(text)
        assert await pool.settled() == 1
        assert await pool.run_one_task(api, stack) == "a"
        assert await pool.settled() == 2
        assert await pool.run_one_task(api, stack) == "between"
        assert await pool.settled() == 2


async def test_full_pool_does_not_grow_while_runs_wait_for_approval(tmp_path):
    async with a_pool(tmp_path, 1) as (pool, api, stack):
        for _ in range(2):
            await api.submit(HEAD + f"tasks: {{a: {{{SHARING}}}, b: {{needs: a, approve: true, {SHARING}}}}}")
        assert await pool.settled() == 1
        await pool.run_one_task(api, stack)
        assert await pool.settled() == 1
