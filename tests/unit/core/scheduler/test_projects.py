"""Tests of how the scheduler separates projects (tenants): quotas, dedicated agents, queue limits and priorities.

A starving task has waited so long that capacity is reserved for it. An untrusted run is one that an external
contributor may have caused.
"""

from collections import Counter
from random import Random
from typing import Any

import pytest

from pistage.core import changes as ch
from pistage.core import demand as demands
from pistage.core.plans.plan import Resources
from pistage.core.quotas import Quota
from pistage.core.scheduler.decision import KEEP_AFTER_MS
from tests.support import nightly
from tests.support.core.scheduler.views import GIB, Desk, needs_label


@pytest.fixture
def desk() -> Desk:
    desk = Desk()
    desk.agent("a1", cpus_milli=64_000, memory_bytes=64 * GIB, gpus=8, slots=64)
    return desk


def limit(desk: Desk, project: str = "web", *, uses_shared_agents: bool = True, **quota: Any) -> None:
    desk.take(ch.ProjectChanged(name=project, quota=Quota(**quota), uses_shared_agents=uses_shared_agents))


def cores(count: int) -> Resources:
    return Resources(cpus_milli=1000 * count)


# --- quotas -----------------------------------------------------------------------------------------------------------


def test_run_over_the_quota_waits_without_blocking_other_projects(desk: Desk) -> None:
    limit(desk, runs=1)
    for name, project in (("r1", "web"), ("r2", "web"), ("r3", "api")):
        desk.task(name, project=project)
    assert desk.places().keys() == {"r1", "r3"}
    assert desk.explain("r2").brief == (
        "project web: 1 of 1 runs running (r1; a cluster administrator "
        "can raise the quota: `pistage project set web --runs N`)"
    )
    desk.end("r1")
    assert desk.places().keys() == {"r2"}


@pytest.mark.parametrize("quota", [{"runs": 0}, {"stored_bytes": 5}])
def test_started_run_continues_under_a_new_quota(desk: Desk, quota: dict[str, int]) -> None:
    desk.task("first", run_id="r", project="web")
    desk.places()
    desk.task("cleanup", run_id="r", project="web")
    desk.task("new", project="web")
    desk.take(ch.StorageUseChanged("web", 5))
    limit(desk, **quota)
    assert desk.places().keys() == {"cleanup"}
    limit(desk)
    assert desk.places().keys() == {"new"}


@pytest.mark.parametrize(
    ("quota", "want", "said"),
    [
        (
            {"cpus_milli": 5000},
            cores(2),
            "4 of its 5 CPUs, and the task asks for 2 (a cluster administrator "
            "can raise the quota: `pistage project set web",
        ),
        ({"memory_bytes": 2 * GIB}, Resources(memory_bytes=GIB), "2.0 GiB of its 2.0 GiB of memory"),
        ({"gpus": 2}, Resources(gpus=1), "2 of its 2 GPUs"),
    ],
)
def test_tasks_of_one_run_share_the_resource_quota(
    desk: Desk, quota: dict[str, int], want: Resources, said: str
) -> None:
    limit(desk, **quota)
    for name in "abc":
        desk.task(name, run_id="r", project="web", resources=want)
    desk.task("other", project="api", resources=want)
    desk.task("plain", project="web")
    assert desk.places().keys() == {"a", "b", "other", "plain"}
    assert desk.explain("c").brief.startswith(f"project web has reserved {said}")
    desk.end("a", is_run_over=False)
    assert desk.places().keys() == {"c"}


def test_task_larger_than_the_quota_is_explained_and_blocks_nothing(desk: Desk) -> None:
    limit(desk, cpus_milli=4000)
    desk.task("huge", project="web", resources=cores(8))
    assert desk.places() == {}
    assert desk.explain("huge").brief.startswith(
        "the task can never start: it asks for 8 CPUs, and the quota of project web is 4 ("
    )
    desk.now += 2 * KEEP_AFTER_MS
    desk.task("small", project="web", resources=cores(4))
    assert desk.places().keys() == {"small"}
    limit(desk, cpus_milli=12_000)
    assert desk.places().keys() == {"huge"}


def test_a_refused_placement_gives_its_quota_back(desk: Desk) -> None:
    limit(desk, runs=1, cpus_milli=1000)
    first = desk.task("first", project="web", resources=cores(1))
    desk.task("second", project="web", resources=cores(1))
    assert [one.task for one in desk.decide().placements] == ["first"]
    desk.take(ch.TaskUnqueued(*first.id))
    desk.view.give_back(first.id)
    assert desk.places().keys() == {"second"}


def test_new_runs_wait_while_a_project_stores_too_much(desk: Desk) -> None:
    limit(desk, stored_bytes=GIB)
    desk.take(ch.StorageUseChanged("web", 2 * GIB))
    desk.task("r1", project="web")
    assert desk.places() == {}
    assert desk.explain("r1").brief.startswith("project web stores 2.0 GiB of its 1.0 GiB, so its runs cannot start (")
    desk.take(ch.StorageUseChanged("web", GIB - 1))
    assert desk.places().keys() == {"r1"}


def starve(desk: Desk, **large: Any) -> None:
    """Run a small task while a large task has waited a long time for the whole quota."""
    limit(desk, cpus_milli=4000)
    desk.task("running", project="web", resources=cores(1))
    desk.places()
    desk.task("large", project="web", resources=cores(4), **large)
    assert desk.places() == {}
    desk.now += KEEP_AFTER_MS
    assert desk.places() == {}


def test_quota_is_reserved_for_a_starving_task(desk: Desk) -> None:
    starve(desk)
    desk.task("small", project="web", resources=cores(1))
    desk.task("other", project="api", resources=cores(1))
    assert desk.places().keys() == {"other"}
    assert "is reserved for a task that has waited longer" in desk.explain("small").brief
    desk.end("running")
    assert desk.places().keys() == {"large"}
    desk.end("large")
    assert desk.places().keys() == {"small"}


def test_reserved_quota_is_released_only_for_a_higher_priority_or_when_its_task_is_gone(desk: Desk) -> None:
    starve(desk)
    desk.task("urgent", project="web", priority=100, resources=cores(1))
    desk.places()
    desk.now += 5_000
    assert desk.places().keys() == {"urgent"}
    desk.now += 5_000
    desk.task("small", project="web", resources=cores(2))
    assert desk.places() == {}
    desk.take(ch.TaskUnqueued(*desk.waiting["large"].id))
    desk.now += 5_000
    assert desk.places().keys() == {"small"}


def test_no_quota_is_reserved_for_an_unplaceable_task(desk: Desk) -> None:
    starve(desk, constraints=needs_label("ssd"))
    desk.task("small", project="web", resources=cores(1))
    assert desk.places().keys() == {"small"}


def test_no_agent_is_reserved_for_a_task_over_its_quota() -> None:
    desk = Desk()
    desk.agent(cpus_milli=4000)
    desk.task("running", project="web", resources=cores(1))
    desk.places()
    desk.task("large", project="web", resources=cores(4))
    desk.places()
    desk.now += KEEP_AFTER_MS
    desk.task("other", project="api", resources=cores(1))
    assert desk.places() == {}
    limit(desk, cpus_milli=4000)
    desk.places()  # frees the agent
    desk.now += 5_000
    desk.places()
    assert "other" in desk.attempts


# --- agents -----------------------------------------------------------------------------------------------------------


def test_dedicated_agent_serves_only_its_projects_and_is_their_first_choice() -> None:
    desk = Desk()
    desk.agent("own", projects=frozenset({"web"}), slots=2)
    desk.task("other", project="api")
    assert desk.places() == {}
    told = desk.explain("other")
    assert (told.agents, told.is_placeable) == ((), False)
    assert (
        told.brief == "no agent takes tasks of project api (a cluster administrator "
        "can assign one: `pistage agent assign AGENT api`)"
    )
    desk.agent("a-shared", slots=9)
    for name in "abc":
        desk.task(name, project="web")
    assert desk.places() == {"other": "a-shared", "a": "own", "b": "own", "c": "a-shared"}


def test_project_uses_shared_agents_only_if_allowed(desk: Desk) -> None:
    desk.agent("own", projects=frozenset({"web"}), slots=1)
    limit(desk, uses_shared_agents=False)
    for name in "ab":
        desk.task(name, project="web")
    assert desk.places() == {"a": "own"}
    told = desk.explain("b")
    assert [(one.agent, one.is_own) for one in told.agents] == [("own", True)]
    assert told.other_agents.startswith("project web uses only its own agents")
    limit(desk)
    assert desk.places() == {"b": "a1"}


def test_wait_reason_reports_that_the_required_agent_stopped_serving_the_project() -> None:
    desk = Desk()
    desk.agent("home")
    desk.task("first", run_id="r", gang="g", project="web")
    desk.places()
    desk.agent("home", projects=frozenset({"api"}))
    desk.agent("spare")
    desk.task("second", run_id="r", gang="g", project="web")
    assert desk.places() == {}
    assert desk.explain("second").brief.endswith("networks and volumes takes no more tasks of project web")
    desk.agent("home", projects=frozenset({"api", "web"}))
    assert desk.places() == {"second": "home"}


# --- queues and owners ------------------------------------------------------------------------------------------------


def test_queue_limit_is_per_project_once_projects_are_isolated(desk: Desk) -> None:
    desk.take(ch.QueueScopeChanged(is_by_project=False), ch.QueueChanged(ch.QueueSettings(name="default", limit=1)))
    desk.task("r1", project="web")
    desk.places()
    desk.task("r2", project="web")
    desk.task("r3", project="api")
    assert desk.places() == {}
    assert desk.explain("r3").brief == "queue default: 1 of 1 runs running (of other projects)"
    desk.take(ch.QueueScopeChanged(is_by_project=True))
    assert desk.places().keys() == {"r3"}
    assert desk.explain("r2").brief == "queue default: 1 of 1 runs running (r1)"


def test_queue_position_hides_owners_in_other_projects() -> None:
    desk = Desk()
    desk.task("theirs", project="api", owner="ada", priority=9)
    desk.task("mine", project="web", owner="bob")
    turn = desk.explain("mine").turn
    assert turn is not None
    assert (turn.place, turn.behind) == (2, "other projects")


def test_an_owner_gets_no_larger_share_by_using_more_projects(desk: Desk) -> None:
    for number in range(64):
        for project in ("web", "api", "docs"):
            desk.task(f"ada-{project}{number}", owner="ada", project=project)
        desk.task(f"bob-{number}", owner="bob", project="web")
    assert Counter(name[:3] for name in desk.places()) == {"ada": 32, "bob": 32}


# --- all together -----------------------------------------------------------------------------------------------------


class Office:
    """A scheduler that receives random events, with a naive model of which placements are allowed."""

    def __init__(self, seed: int) -> None:
        self.desk, self.rng = Desk(), Random(seed)
        self.quotas = dict.fromkeys("pq", Quota())
        self.is_sharing, self.stored = dict.fromkeys("pq", True), dict.fromkeys("pq", 0)
        self.agents: dict[str, frozenset[str] | None] = {}
        self.running: dict[str, str] = {}  # task -> agent
        self.waiting: set[str] = set()

    def happen(self, name: str) -> None:
        desk, rng, project = self.desk, self.rng, self.rng.choice("pq")
        match rng.choice(["task"] * 4 + ["end"] * 3 + ["quota", "agent", "stored"]):
            case "task":
                desk.task(name, project=project, owner=rng.choice("xy"), resources=cores(rng.randint(1, 3)))
                self.waiting.add(name)
            case "end" if self.running:
                desk.end(ended := rng.choice(sorted(self.running)))
                del self.running[ended]
            case "quota":
                given = {"runs": [0, 2], "cpus_milli": [2000, 5000], "stored_bytes": [5]}
                quota = {key: rng.choice([None, None, *values]) for key, values in given.items()}
                self.quotas[project], self.is_sharing[project] = Quota(**quota), rng.random() < 0.7
                limit(desk, project, uses_shared_agents=self.is_sharing[project], **quota)
            case "agent":
                agent = rng.choice("ABC")
                self.agents[agent] = rng.choice([None, None, frozenset(project), frozenset()])
                desk.agent(agent, projects=self.agents[agent])
            case "stored":
                self.stored[project] = rng.randrange(8)
                desk.take(ch.StorageUseChanged(project, self.stored[project]))

    def milli_of(self, name: str) -> int:
        return demands.from_json(self.desk.waiting[name].demand).resources.cpus_milli or 0

    def may_place(self, name: str, agent: str) -> bool:
        project = self.desk.waiting[name].project
        quota, given_to = self.quotas[project], self.agents[agent]
        own = [one for one in self.running if self.desk.waiting[one].project == project]
        there = [one for one, where in self.running.items() if where == agent]
        return (
            (self.is_sharing[project] if given_to is None else project in given_to)
            and sum(map(self.milli_of, [name, *there])) <= 4000
            and (quota.runs is None or len(own) < quota.runs)
            and (quota.cpus_milli is None or sum(map(self.milli_of, [name, *own])) <= quota.cpus_milli)
            and (quota.stored_bytes is None or self.stored[project] < quota.stored_bytes)
        )


@pytest.mark.parametrize("seed", range(10))
def test_random_events_neither_exceed_quotas_nor_leave_tasks_waiting(seed: int) -> None:
    office = Office(seed)
    for step in range(300):
        office.happen(f"t{step}")
        for name, agent in office.desk.places().items():
            assert office.may_place(name, agent), step
            office.running[name] = agent
            office.waiting.remove(name)
        assert not any(office.may_place(name, agent) for name in office.waiting for agent in office.agents), step
    if seed not in nightly.EXPLORED_SEEDS:
        assert len(office.desk.attempts) > 10


# --- priority, and untrusted runs -------------------------------------------------------------------------------------


def order_of(desk: Desk) -> list[str]:
    order: list[str] = []
    while placed := desk.places(most=1):
        order += placed
        desk.now += 1
    return order


@pytest.mark.parametrize(("has_walls", "order"), [(True, ["other", "high", "low"]), (False, ["high", "other", "low"])])
def test_run_priority_orders_runs_only_within_their_project(desk: Desk, has_walls: bool, order: list[str]) -> None:
    desk.take(ch.QueueScopeChanged(is_by_project=has_walls))
    for name, project, priority in (("other", "api", 0), ("low", "web", 0), ("high", "web", 1000)):
        desk.now += 1
        desk.task(name, project=project, priority=priority)
    assert order_of(desk) == order


def test_queue_priority_orders_runs_across_projects(desk: Desk) -> None:
    desk.take(ch.QueueChanged(ch.QueueSettings(name="urgent", priority=1)))
    desk.task("first", project="api", priority=1000)
    desk.now += 1
    desk.task("second", project="web", queue="urgent")
    assert desk.explain("first").turn.place == 2
    assert order_of(desk) == ["second", "first"]


@pytest.mark.parametrize("is_of_queue", [False, True])
def test_untrusted_run_blocks_only_other_untrusted_runs(desk: Desk, is_of_queue: bool) -> None:
    if is_of_queue:
        desk.take(ch.QueueChanged(ch.QueueSettings(name="default", limit=1)))
    else:
        limit(desk, runs=1)
    desk.task("fork", project="web", is_untrusted=True)
    assert desk.places().keys() == {"fork"}
    desk.task("other fork", project="web", is_untrusted=True)
    desk.task("main", project="web")
    desk.task("more", project="web")
    assert desk.places() == {}
    desk.take(ch.RunActivated("fork", "default", None, "web", is_apart=True))
    assert desk.places().keys() == {"main"}


def test_storage_of_untrusted_runs_blocks_only_untrusted_runs(desk: Desk) -> None:
    limit(desk, stored_bytes=10)
    desk.take(ch.StorageUseChanged("web", 30, 20))
    desk.task("fork", project="web", is_untrusted=True)
    desk.task("main", project="web")
    assert desk.places() == {}
    desk.take(ch.StorageUseChanged("web", 29, 20))
    assert desk.places().keys() == {"main"}
    desk.take(ch.StorageUseChanged("web", 9, 0))
    assert desk.places().keys() == {"fork"}
