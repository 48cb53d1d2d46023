"""Model-based tests of assigning tasks to agents ("placement") under random and rare events.

They cover tasks that an agent hands back, tasks that the master recalls from an agent, and agents that run only one
task. Co-located tasks must run on the same agent. A mutant is a deliberate bug that the tests must detect.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import pytest

from pistage.core import commands as c
from pistage.core.machine.cluster import agents
from pistage.core.machine.placement import returned_attempts
from pistage.core.machine.placement.colocation import agent_of
from pistage.core.machine.runs import assignments, lost_volumes
from pistage.core.scheduler import decide, demand
from pistage.master.state.queries import placement_queries, scheduler_queries
from tests.support.core.machine.cluster import DONE, FAILED
from tests.support.core.plans import a_plan, a_task, retrying
from tests.support.raft_simulator.import_hook import mutated
from tests.support.scheduler_simulator.placement_model import PlacementModel

HOUR_MS = 3_600_000


async def play(seeds: int = 12) -> Counter[str]:
    seen = Counter[str]()
    for seed in range(seeds):
        print("seed", seed)
        model = PlacementModel(seed)
        with closing(model.db):
            await model.play(250)
        seen += model.seen
    return seen


def bind_anywhere(db, assignment, gang, gangs) -> None:
    if agent_of(db, assignment.run_id, gang) == assignment.agent_id:
        gangs[assignment.run_id, gang] = assignment.agent_id


async def test_placement_invariants_hold_under_random_events() -> None:
    assert set(await play()) == {
        "recall",
        "refusal",
        "matrix",
        "demand",
        "kept for volumes",
        "cleanup without volumes",
        "finished during a drain",
    }


@pytest.mark.parametrize(
    ("found", "module", "name", "change"),
    [
        ("a second task", assignments, "_GRANTED", ("WHERE id = ?1", "WHERE 0")),
        ("on two agents", assignments, "_refuse_unless_with_its_gang", bind_anywhere),
        ("on empty volumes", lost_volumes, "_MARK", ("finished_at IS NULL", "state = 'queued'")),
        ("retired while needed", agents, "_IS_NEEDED", ("member.finished_at IS NULL", "member.state = 'running'")),
        ("never retired", placement_queries, "_UNUSED", ("'spent'", "''")),
        ("used a retry", returned_attempts, "_RETURNED", ("COUNT(*)", "COUNT(*) + 20")),
        ("another view", scheduler_queries, "_GANG_ATTEMPTS", ("attempt.is_returned IS NULL", "1")),
        ("not what starts", demand, "_let_through", lambda gates, line, most, begun: most),
    ],
)
async def test_model_detects_each_mutant(monkeypatch, found, module, name, change) -> None:
    monkeypatch.setattr(module, name, change if callable(change) else mutated(getattr(module, name), [change]))
    with pytest.raises(AssertionError, match=found):
        await play(100)


@pytest.fixture
def model() -> Iterator[PlacementModel]:
    made = PlacementModel()
    with closing(made.db):
        yield made


async def agents_after_recall(model: PlacementModel) -> list[str]:
    model.now += HOUR_MS
    await model.recall()
    model.now += HOUR_MS
    return [one.agent_id for one in model.schedule()]


def wait_for_nodes(model: PlacementModel) -> None:
    model.join(slots=100)
    model.now += HOUR_MS
    for held in model.schedule():
        model.tell(held, c.AttemptWaits, reason="no node")


async def test_recalled_task_moves_even_to_an_agent_where_it_failed(model: PlacementModel) -> None:
    small = model.join(slots=2)
    model.submit(a_plan(a_task(retry=retrying(failure=1)), a_task("busy")))
    model.end(model.schedule()[0], FAILED)
    wait_for_nodes(model)
    assert await agents_after_recall(model) == [small]


async def test_attempt_on_a_lost_agent_does_not_pin_colocated_tasks(model: PlacementModel) -> None:
    model.join(slots=1)
    model.submit(a_plan(a_task(gang="g", volume="g", retry=retrying(lost=1))))
    model.lose(model.schedule()[0].agent_id)
    wait_for_nodes(model)
    assert [one.tasks for one in await placement_queries.unplaced_work(model.snapshot)] == [1]
    other = model.join(slots=1)
    assert await agents_after_recall(model) == [other]


def test_queue_timeout_keeps_running_after_a_colocated_task_is_handed_back(model: PlacementModel) -> None:
    model.join(slots=2)
    model.submit(a_plan(*(replace(a_task(name, gang="g"), queue_timeout_s=60) for name in "ab")))
    first, _ = model.schedule()
    model.now += 59_000
    model.give_back(first)
    assert model.schedule() == []
    assert set(decide(model.view, model.now + 1_000).expired) == {first.task}


async def test_cost_of_retiring_an_agent_is_independent_of_other_runs(model: PlacementModel) -> None:
    steps = Counter[int]()
    for others in (10, 100):
        model.join(slots=others)
        for _ in range(others):
            model.submit(a_plan(a_task(gang="g", volume="g")), f"r{model.index}")
        model.schedule()
        agent_id = model.join(slots=1, is_once=True)
        model.submit(run_id=f"r{model.index}")
        model.end(*model.schedule(), DONE)
        model.db.set_progress_handler(lambda others=others: steps.update([others]), 1)
        await model.retire([])
        model.db.set_progress_handler(None, 1)
        assert agent_id not in model.up
    assert steps[100] < 2 * steps[10]


@pytest.mark.parametrize("query", [placement_queries.movable_attempts, placement_queries.unplaced_work])
async def test_query_cost_is_linear_in_unplaced_colocated_tasks(query) -> None:
    steps = Counter[int]()
    for size in (10, 100):
        model = PlacementModel()
        with closing(model.db):
            model.submit(a_plan(*(a_task(f"t{n}", gang="g") for n in range(size))))
            wait_for_nodes(model)
            model.db.set_progress_handler(lambda size=size: steps.update([size]), 1)
            assert await query(model.snapshot)
    assert steps[100] < 15 * steps[10]
