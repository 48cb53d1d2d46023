"""Tests of lost volumes and of drains, on the real state machine, scheduler and queries."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import pytest

from pistage.core import commands as c
from pistage.core.model import Result
from pistage.core.plans.plan import Task, Volume, When
from pistage.core.reasons import Reason, ReasonCode
from pistage.master.state.queries import agent_queries, assignment_queries, placement_queries
from tests.support.core.machine.cluster import DONE, FAILED
from tests.support.core.plans import a_plan, a_task
from tests.support.scheduler_simulator.placement_model import LOST, PlacementModel


@pytest.fixture
def model() -> Iterator[PlacementModel]:
    made = PlacementModel()
    with closing(made.db):
        yield made


def sharing(name: str, *needs: str, when: When = When.SUCCESS) -> Task:
    return a_task(name, needs=needs, when=when, gang="g", volume="data")


def run_first(model: PlacementModel, *tasks: Task, result: Result = DONE) -> str:
    """Run the first task on one agent, add a second agent, and return the first agent's id."""
    home = model.join(slots=4)
    assert not model.submit(replace(a_plan(*tasks), volumes=(Volume(name="data"),))).error
    (first,) = model.schedule()
    model.tell(first, c.StepStarted, step="1")
    model.end(first, result)
    model.join(slots=4)
    return home


def code_of(model: PlacementModel, position: int) -> ReasonCode:
    return Reason.load(model.columns("reason", ("r1", position))[0]).code


async def is_idle(model: PlacementModel, agent_id: str) -> bool:
    shown = next(bool(row["is_idle"]) for row in await agent_queries.agents(model.snapshot) if row["id"] == agent_id)
    assert shown == bool(await placement_queries.agents_to_retire(model.snapshot, [agent_id]))
    return shown


@pytest.mark.parametrize("when", [When.ALWAYS, When.FAILURE])
def test_cleanup_runs_in_its_turn_after_the_volumes_are_lost(model: PlacementModel, when: When) -> None:
    tasks = sharing("up"), a_task("other", needs=("up",)), sharing("test", "other"), sharing("down", "test", when=when)
    model.lose(run_first(model, *tasks))
    for position in (1, 3):
        (held,) = model.schedule()
        assert held.task[1] == position
        model.end(held, DONE)
    assert (model.run()[0], model.states()["down"], code_of(model, 2)) == ("failed", "succeeded", "volumes_lost")


def test_run_does_not_pass_if_only_its_cleanup_lacked_the_volumes(model: PlacementModel) -> None:
    model.lose(run_first(model, sharing("up"), sharing("down", "up", when=When.ALWAYS)))
    model.end(*model.schedule(), DONE)
    assert (model.run()[0], code_of(model, 1)) == ("failed", "volumes_lost")


def test_unrelated_failure_does_not_let_a_retry_keep_a_cleanup_without_volumes(model: PlacementModel) -> None:
    flaky = a_task("flaky", needs=("up",))
    model.lose(run_first(model, sharing("up"), flaky, sharing("pack", "up", when=When.ALWAYS)))
    first, second = sorted(model.schedule(), key=lambda one: one.task)
    model.end(first, FAILED)
    model.end(second, DONE)
    assert model.states() == {"up": "succeeded", "flaky": "failed", "pack": "failed"}


def test_no_task_builds_on_a_cleanup_without_volumes(model: PlacementModel) -> None:
    pack, ship = sharing("pack", "test", when=When.ALWAYS), a_task("ship", needs=("pack",))
    model.lose(run_first(model, sharing("up"), sharing("test", "up"), pack, ship))
    model.end(*model.schedule(), DONE)
    assert (model.states()["ship"], code_of(model, 2)) == ("skipped", "volumes_lost")


def test_cleanup_that_deploys_needs_its_volumes(model: PlacementModel) -> None:
    model.lose(run_first(model, sharing("up"), replace(sharing("ship", "up", when=When.ALWAYS), deploys="production")))
    assert (model.schedule(), model.run()[0], code_of(model, 1)) == ([], "failed", "volumes_lost")


def test_volumes_of_an_allowed_failure_count_too(model: PlacementModel) -> None:
    model.lose(run_first(model, replace(sharing("up"), may_fail=True), sharing("test", "up"), result=FAILED))
    assert (model.schedule(), code_of(model, 1)) == ([], "volumes_lost")


async def test_volume_that_a_cleanup_recreates_stays_lost_for_other_tasks(model: PlacementModel) -> None:
    run_first(model, sharing("up"), sharing("down", "up", when=When.ALWAYS), sharing("load", "up"))
    down, load = model.schedule()
    model.tell(model.held.pop(down.id), c.Finished, result=LOST, missing_volume="data")
    model.now += 60_000
    (again,) = model.schedule()
    assigns, _ = await assignment_queries.assignments(model.snapshot, [load.id, again.id])
    assert {one.task.name: one.used_volumes for one in assigns} == {"load": ("data",), "down": ()}
    model.end(load, DONE)
    model.end(again, DONE)
    assert (model.states()["down"], code_of(model, 2)) == ("succeeded", "volume_removed")


async def test_draining_agent_is_idle_once_its_colocated_tasks_have_finished(model: PlacementModel) -> None:
    home = run_first(model, sharing("compile"), sharing("ship", "compile"), a_task("other", needs=("compile",)))
    model.drain(home, 60_000)
    assert not await is_idle(model, home)
    (ship,) = (one for one in model.schedule() if one.agent_id == home)
    model.end(ship, DONE)
    assert (model.states()["ship"], await is_idle(model, home)) == ("succeeded", True)


@pytest.mark.parametrize(("volume", "state"), [(None, "running"), ("data", "failed")])
async def test_only_tasks_without_volumes_move_after_the_deadline(
    model: PlacementModel, volume: str | None, state: str
) -> None:
    home = run_first(model, a_task("a", gang="g", volume=volume), a_task("b", needs=("a",), gang="g", volume=volume))
    model.drain(home, 60_000)
    model.now += 60_000
    assert await agent_queries.has_due_drains(model.snapshot, model.now)
    model.enforce_deadlines()
    model.schedule()
    assert (model.states()["b"], await is_idle(model, home)) == (state, True)
    assert not await agent_queries.has_due_drains(model.snapshot, model.now)
