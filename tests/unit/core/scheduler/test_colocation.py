"""Test of scheduling co-located tasks, which must all run on the same agent.

The agent must be large enough for each of them, also after a retry raises the memory of one.
"""

from dataclasses import replace

from pistage.core import changes as ch
from pistage.core import demand as demands
from pistage.core.limits import GIB
from pistage.core.model import Result, State
from pistage.core.plans.plan import FailureClass, MemoryGrowth, Resources
from tests.support.core.machine.cluster import Cluster
from tests.support.core.plans import a_plan, a_task, retrying

OOM = Result(state=State.FAILED, failure=FailureClass.OOM, exit_code=137, reason="out of memory")


def test_raising_the_memory_of_one_task_raises_the_agent_size_needed_by_all() -> None:
    """Found by tests.support.scheduler_simulator: a task went to an agent too small for its grown partner."""
    cluster = Cluster()
    growing = replace(retrying(oom=1), memory=MemoryGrowth(factor=4.0))
    big = a_task("big", retry=growing, resources=Resources(memory_bytes=GIB), gang="g")
    small = a_task("small", resources=Resources(memory_bytes=GIB // 2), gang="g")
    cluster.submit(a_plan(big, small))
    cluster.register(memory_bytes=8 * GIB)
    ended = cluster.run_to("big", OOM)
    queued = {change.task.name: change.task for change in ended.changes if isinstance(change, ch.TaskQueued)}
    asked = {name: demands.from_json(task.demand) for name, task in queued.items()}
    assert {name: demand.whole.memory_bytes for name, demand in asked.items()} == {"big": 4 * GIB, "small": 4 * GIB}
    assert {name: demand.resources.memory_bytes for name, demand in asked.items()} == {
        "big": 4 * GIB,
        "small": GIB // 2,
    }
