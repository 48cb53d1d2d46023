"""Tests of deciding whether a deployment is superseded, so that an older commit never replaces a newer one.

The leading master decides from the Git history. The result is compared with a model that compares every pair of
deployments.
"""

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
    """A fake commit graph that maps each commit to itself and all its ancestors."""

    reaches: dict[str, set[str]]
    asked: int = 0

    async def is_ancestor(self, commit: str, of: str) -> bool:
        self.asked += 1
        return commit in self.reaches[of]

    async def committed_at(self, commit: str) -> int:
        return int(commit)

    async def dropped_commits(self, deployed: str, commit: str, head: str, count: int) -> list[tuple[str, str, str]]:
        dropped = self.reaches.get(deployed, set()) & self.reaches[head] - self.reaches[commit]
        return [(one, "ada", f"Change {one}") for one in sorted(dropped, reverse=True)[:count]]

    async def changed_paths(self, since: str, commit: str) -> None:
        """Report the changed files as unknown."""

    def is_older(self, one: OrderedDeployment, other: OrderedDeployment) -> bool:
        if one.is_rollback:
            return one.age < other.age
        before, after = one.commit in self.reaches[other.commit], other.commit in self.reaches[one.commit]
        return before if before != after else one.age < other.age

    def is_superseded(self, one: OrderedDeployment, begun: list[OrderedDeployment]) -> bool:
        """Compare with the deployments since the last earlier rollback. A later one rejects the commits before it."""
        if one.is_rollback:
            return any(self.is_older(one, other) for other in begun)
        first = max((at for at, other in enumerate(begun) if other.is_rollback and other.age < one.age), default=0)
        later = [at for at, other in enumerate(begun) if other.is_rollback and other.age > one.age]
        if later and any(other.commit == one.commit for other in begun[: later[-1] + 1]):
            return True
        return any(self.is_older(one, other) for at, other in enumerate(begun) if at >= first and at not in later)


def a_graph(rng: Random, count: int) -> Graph:
    reaches: dict[str, set[str]] = {}
    for number in range(count):
        parents = rng.sample(list(reaches), min(len(reaches), rng.choice((0, 1, 1, 1, 2))))
        reaches[str(number)] = {str(number)}.union(*(reaches[one] for one in parents))
    return Graph(reaches)


async def test_superseding_matches_the_pairwise_model() -> None:
    for seed in range(300):
        rng = Random(seed)
        graph, begun = a_graph(rng, 8), []
        for age in sorted(range(20), key=lambda age: age + 8 * rng.random()):
            commit, is_rollback = rng.choice(list(graph.reaches)), rng.random() < 0.1
            own = replace(ON_MAIN.own, age=age, commit=commit, is_rollback=is_rollback, is_protected=True)
            verdict = await verdict_of(replace(ON_MAIN, own=own, begun=tuple(reversed(begun))), graph)
            assert bool(verdict.superseded) == graph.is_superseded(own, begun), seed
            if not verdict.superseded:
                begun.append(own)


async def test_a_rollback_supersedes_only_what_it_replaces_and_older_commits() -> None:
    graph = Graph({str(last): set(map(str, range(last + 1))) for last in range(4)})
    good, bad = (replace(ON_MAIN.own, age=10 * n, commit=str(n), is_protected=True) for n in (1, 2))
    case = replace(ON_MAIN, default_head="3", begun=(replace(good, age=40, is_rollback=True), bad, good))

    async def superseded(**changes: bool) -> str:
        owns = [replace(good, age=30, commit=commit) for commit in "0123"]
        verdicts = [await verdict_of(replace(case, own=own, **changes), graph) for own in owns]
        return "".join(own.commit for own, verdict in zip(owns, verdicts, strict=True) if verdict.superseded)

    assert (await superseded(), await superseded(has_pauses=False)) == ("012", "0123")


async def test_push_queries_git_once_for_any_history_length() -> None:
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


async def test_unknown_history_needs_confirmation_only_for_an_old_divergent_commit() -> None:
    graph = Graph({"0": {"0"}, "1": {"0", "1"}, "2": {"0", "2"}, "3": {"0", "2", "3"}, "9": {"0", "9"}})
    before = replace(ON_MAIN.own, is_protected=True)
    since = replace(before, age=2, commit="2", begun_at=6)

    async def doubted(last: OrderedDeployment, known_since: int = 5, *, is_rollback: bool = False) -> str:
        case = replace(ON_MAIN, begun=(last, before), known_since=known_since)
        owns = [replace(before, age=3, commit=commit, is_rollback=is_rollback) for commit in "1239"]
        return "".join([own.commit for own in owns if (await verdict_of(replace(case, own=own), graph)).doubt])

    assert await doubted(since) == "1"
    assert await doubted(replace(since, repository=None, commit="")) == "123"
    assert await doubted(replace(since, is_rollback=True)) == await doubted(since, is_rollback=True) == ""
    assert await doubted(since, known_since=0) == ""


async def test_commits_are_compared_across_a_repository_name_change() -> None:
    graph, rule = Graph({"0": {"0"}, "1": {"0", "1"}}), EnvironmentRule(repositories=("shop",), repository_ids=("id",))
    for commit, is_newer in (("1", True), ("of another history", False)):
        last = replace(ON_MAIN.own, age=0, repository="former", commit=commit)
        verdict = await verdict_of(replace(ON_MAIN, rule=rule, default_head="1", begun=(last,)), graph)
        assert bool(verdict.superseded) is is_newer


async def test_another_task_never_supersedes_without_asking() -> None:
    graph = Graph({"0": {"0"}, "1": {"0", "1"}, "2": {"0", "1", "2"}})
    own = replace(ON_MAIN.own, commit="1", is_protected=True)

    async def outcome(*begun: OrderedDeployment) -> tuple[bool, bool]:
        verdict = await verdict_of(replace(ON_MAIN, own=own, begun=begun), graph)
        return bool(verdict.superseded), bool(verdict.question)

    web = replace(own, age=2, task="web")
    assert await outcome(web) == (False, False)
    assert await outcome(replace(web, is_rollback=True)) == (False, False)  # its pause holds the deployment
    assert (
        await outcome(replace(web, commit="2")) == await outcome(replace(web, is_rollback=True), own) == (False, True)
    )
    assert await outcome(replace(web, commit="0", age=0), replace(own, commit="2", age=0)) == (True, False)


async def test_a_person_can_replace_a_branch_with_the_head_of_the_default_branch() -> None:
    graph, rule = Graph({"0": {"0"}, "1": {"0", "1"}}), EnvironmentRule(repositories=("shop",), repository_ids=("id",))
    own = replace(ON_MAIN.own, ref=ON_MAIN.ref)
    case = replace(ON_MAIN, own=own, rule=rule, begun=(replace(own, age=0, commit="1", ref="refs/heads/feature"),))
    assert (await verdict_of(case, graph)).superseded
    assert not (await verdict_of(replace(case, is_by_person=True), graph)).superseded
