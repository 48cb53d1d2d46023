"""Tests of the critical path, against the longest of all paths through generated runs."""

from collections.abc import Iterator
from random import Random

from pistage.core.critical_path import RunGraph, TaskEnd

CREATED_AT = 1_000


class Model:
    """A simulated run. A task's cost is all its time after its dependencies: approval, waiting and every attempt."""

    def __init__(self, random: Random) -> None:
        self.tasks: list[TaskEnd] = []
        self.costs: dict[str, int] = {}
        self.before: dict[str, list[str]] = {}
        self.released: dict[str, int] = {}  # when a task stops blocking its dependents
        names = [f"t{number}" for number in range(random.randint(1, 7))]
        for number, name in enumerate(names):
            needs = random.sample(names[:number], random.randint(0, min(number, 3)))
            ready = max([CREATED_AT, *(self.released[need] for need in needs)])
            kind = random.choice(["runs", "runs", "runs", "matrix", "skipped", "reused", "cancelled early"])
            jobs = [f"{name}:{job}" for job in range(random.randint(1, 3))] if kind == "matrix" else []
            for job in jobs:
                self.add(job, needs, ready, random.randrange(6), matrix=name)
            cost = {"runs": random.randint(1, 9), "reused": 1}.get(kind, 0)
            ready = max([ready, *(self.released[job] for job in jobs)])
            self.add(name, needs, ready, cost, end=random.randint(CREATED_AT, ready) if "early" in kind else None)
            self.before[name] = jobs or needs
        random.shuffle(self.tasks)

    def add(
        self, name: str, needs: list[str], ready: int, cost: int, *, matrix: str | None = None, end: int | None = None
    ) -> None:
        self.costs[name], self.before[name], self.released[name] = cost, needs, ready + cost
        self.tasks.append(TaskEnd(name=name, needs=needs, finished_at=end or ready + cost, matrix=matrix))

    def paths_to(self, name: str) -> Iterator[list[str]]:
        own = [name] if self.costs[name] else []
        yield own
        yield from ([*path, *own] for earlier in self.before[name] for path in self.paths_to(earlier))


def test_critical_path_is_a_longest_path_and_covers_the_run() -> None:
    for seed in range(500):
        model = Model(Random(seed))
        graph = RunGraph(CREATED_AT, model.tasks)
        paths, found = [path for name in model.costs for path in model.paths_to(name)], graph.critical_path()
        longest = max(sum(map(model.costs.__getitem__, path)) for path in paths)
        assert found in paths, seed
        assert sum(map(model.costs.__getitem__, found)) == longest == max(model.released.values()) - CREATED_AT, seed
        for name, cost in model.costs.items():
            assert graph.window_of(name) == ((model.released[name] - cost, model.released[name]) if cost else None)


def test_unfinished_run_has_no_critical_path_but_its_finished_tasks_have_windows() -> None:
    ends = {"done": ([], 5), "running": (["done"], None), "cancelled": (["running"], 7)}
    graph = RunGraph(1, [TaskEnd(name=name, needs=needs, finished_at=at) for name, (needs, at) in ends.items()])
    assert graph.critical_path() == []
    assert [graph.window_of(name) for name in ends] == [(1, 5), None, None]


def test_long_chain_needs_no_recursion() -> None:
    tasks = [TaskEnd(name=str(at), needs=[str(at - 1)] if at else [], finished_at=at + 1) for at in range(5_000)]
    assert RunGraph(0, tasks).critical_path() == [task.name for task in tasks]
