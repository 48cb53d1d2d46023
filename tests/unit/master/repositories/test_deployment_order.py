"""The leader's order of deployments, against a model that compares every pair."""

from dataclasses import dataclass, replace
from random import Random

from pistage.core.repositories.environments import EnvironmentRule
from pistage.master.repositories.deployment_order import verdict_of
from pistage.master.state.queries.repositories.deployment_queries import DeploymentCase, OrderedDeployment

ON_MAIN = DeploymentCase(
    run_id="r",
    position=0,
    own=OrderedDeployment(title="own", age=1, repository="shop", commit="0"),
    has_problem=False,
    is_untrusted=False,
    repository_id="id",
    stored=None,
    ref="refs/heads/main",
    default_branch="main",
    default_head="0",
    environment="production",
    fence=0,
    rule=EnvironmentRule(),
    home=None,
    begun=(),
)


@dataclass
class Graph:
    """Each commit with all that it descends from, and itself."""

    reaches: dict[str, set[str]]
    asked: int = 0

    async def is_ancestor(self, commit: str, of: str) -> bool:
        self.asked += 1
        return commit in self.reaches[of]

    def is_older(self, one: OrderedDeployment, other: OrderedDeployment) -> bool:
        if one.is_rollback or (other.is_rollback and other.age > one.age):
            return one.age < other.age
        before, after = one.commit in self.reaches[other.commit], other.commit in self.reaches[one.commit]
        return before if before != after else one.age < other.age


def a_graph(rng: Random, count: int) -> Graph:
    reaches: dict[str, set[str]] = {}
    for number in range(count):
        parents = rng.sample(list(reaches), min(len(reaches), rng.choice((0, 1, 1, 1, 2))))
        reaches[str(number)] = {str(number)}.union(*(reaches[one] for one in parents))
    return Graph(reaches)


async def test_a_deployment_is_superseded_exactly_if_it_is_older_than_one_since_the_last_rollback() -> None:
    for seed in range(300):
        rng = Random(seed)
        graph, begun, since = a_graph(rng, 8), [], []
        for age in sorted(range(20), key=lambda age: age + 8 * rng.random()):
            commit, is_rollback = rng.choice(list(graph.reaches)), rng.random() < 0.1
            own = replace(ON_MAIN.own, age=age, commit=commit, is_rollback=is_rollback, is_protected=True)
            verdict = await verdict_of(replace(ON_MAIN, own=own, begun=tuple(reversed(begun))), graph)
            assert bool(verdict.superseded) == any(graph.is_older(own, other) for other in since), seed
            if not verdict.superseded:
                begun.append(own)
                since = [own] if is_rollback else [*since, own]


async def test_a_push_asks_git_once_however_long_the_history_is() -> None:
    graph = Graph({str(last): set(map(str, range(last + 1))) for last in range(101)})
    line = [replace(ON_MAIN.own, age=age, commit=str(age), is_protected=True) for age in range(101)]
    verdict = await verdict_of(replace(ON_MAIN, own=line[-1], begun=tuple(line[-2::-1])), graph)
    assert (verdict.superseded, graph.asked) == ("", 1)


async def test_without_a_rule_a_branch_never_supersedes_the_default_branch() -> None:
    graph, branch = Graph({"0": {"0"}, "1": {"0", "1"}}), replace(ON_MAIN.own, age=2, commit="1")
    case = replace(ON_MAIN, begun=(branch,))
    assert not (await verdict_of(case, graph)).superseded
    assert (await verdict_of(replace(case, ref="refs/heads/other"), graph)).superseded
    assert (await verdict_of(replace(ON_MAIN, home="another/repository"), graph)).refusal
    rule = EnvironmentRule(repositories=("shop",), repository_ids=("the id that it had before",))
    assert (await verdict_of(replace(ON_MAIN, rule=rule), graph)).refusal
