"""Tests of `concurrency` on tasks, on the real state machine, scheduler and queries."""

from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import pytest

from pistage.core import commands as c
from pistage.core.machine.runs import matrix, retries, task_slots
from pistage.core.plans.plan import Concurrency
from pistage.core.scheduler import Explainer
from pistage.core.scheduler.demand import shortages
from pistage.core.task_slots import TaskSlots
from pistage.master.planning.runtime_expressions import DueTask, resolution_of
from pistage.master.state.queries import assignment_queries, scheduler_queries
from tests.support import nightly
from tests.support.core.definition.documents import plan_of
from tests.support.core.plans import a_plan, a_task
from tests.support.raft_simulator.import_hook import mutated
from tests.support.scheduler_simulator.placement_model import PlacementModel
from tests.support.scheduler_simulator.slot_model import SlotModel


async def play(seeds: int) -> Counter[str]:
    seen = Counter[str]()
    for seed in range(seeds):
        print("seed", seed)
        model = SlotModel(seed)
        with closing(model.db):
            await model.play(200)
        seen += model.seen
    return seen


async def test_no_limit_is_exceeded_and_no_slot_leaks() -> None:
    reached = {"wait", "refusal", "backfill", "cancellation", "partial retry", "lost holder", "new leader"}
    assert set(await play(nightly.seeds(8, 60))) == reached


@pytest.mark.parametrize(
    ("found", "owner", "name", "change"),
    [
        ("exceeded", task_slots.FreeSlots, "take", lambda *_: None),
        ("exceeded", TaskSlots, "limit_of", lambda self, group, limit: limit),
        ("exceeded|abandoned|no holder|free slot", matrix, "_MAKE", ("slot, ''", "NULL, ''")),
        ("exceeded|abandoned|no holder", retries, "_COPY_TASKS", ("), slot,", "), NULL,")),
        ("exceeded|abandoned", task_slots, "_HELD", ("WHERE task.slot", "WHERE NOT run.is_backfill AND task.slot")),
        ("free slot", TaskSlots, "release", lambda *_: None),
        ("free slot", task_slots, "group_namespace", lambda project, stranger: project),
        ("free slot", task_slots, "group_namespace", lambda project, stranger: stranger),
        ("was refused", scheduler_queries, "slot_in", lambda _: None),
        ("abandoned", task_slots, "refuse_to_abandon", lambda *_: None),
    ],
)
async def test_model_detects_each_mutant(monkeypatch, found, owner, name, change) -> None:
    monkeypatch.setattr(owner, name, change if callable(change) else mutated(getattr(owner, name), [change]))
    with pytest.raises(AssertionError, match=found):
        await play(50)


@pytest.fixture
def model() -> Iterator[PlacementModel]:
    """Return a cluster without agents, and with three runs whose only tasks share two slots."""
    made = PlacementModel()
    plan = a_plan(replace(a_task("load"), concurrency=Concurrency(group="db", limit=2)), name="Job")
    with closing(made.db):
        for number in range(3):
            made.submit(replace(plan, queue=f"q{number}"), f"r{number}")
        yield made


def test_only_free_slots_count_as_demand(model: PlacementModel) -> None:
    assert sum(one.tasks for one in shortages(model.view, model.now)) == 2
    model.join(slots=1)
    model.schedule()
    assert sum(one.tasks for one in shortages(model.view, model.now)) == 1


def test_assignments_of_one_command_count_against_each_other(model: PlacementModel) -> None:
    agent = model.join(slots=9)
    place = {"position": 0, "agent_id": agent, "agent_epoch": model.up[agent]}
    wanted = tuple(c.Assignment(attempt_id=f"t{n}", run_id=f"r{n}", **place) for n in range(3))
    assert list(model.apply(c.AssignTasks(at=model.now, assignments=wanted)).value["refused"]) == ["t2"]
    told = Explainer(model.view, model.now).explain(("r2", 0))
    assert told.brief == "concurrency group db: 2 of 2 slots taken (load of Job#1, load of Job#2)"


async def test_agents_do_not_receive_the_limit(model: PlacementModel) -> None:
    model.join(slots=1)
    (assign,), _ = await assignment_queries.assignments(model.snapshot, [model.schedule()[0].id])
    assert assign.task.concurrency is None


@pytest.mark.parametrize(("limit", "jobs"), [("1", 2), ("{{ .matrix.n }}", 3)])
def test_matrix_values_select_the_group_and_the_limit(model: PlacementModel, limit: str, jobs: int) -> None:
    keys = "matrix: {n: [1, 2], v: [a, b, c]}, concurrency: {group: 'g{{ .matrix.n }}', limit: 'LIMIT'}"
    model.submit(plan_of(f"name: M\nimage: alpine\ntasks: {{a: {{run: x, {keys.replace('LIMIT', limit)}}}}}"), "m")
    due = DueTask("m", 0, model.columns("spec", ("m", 0))[0], (), 0)
    model.apply(c.ResolveTasks(at=model.now, resolutions=(resolution_of(due),)))
    model.join(slots=99)
    assert sum(one.task[0] == "m" for one in model.schedule()) == jobs
