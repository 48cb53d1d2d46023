"""Tests of which environment a name refers to, and of when an environment loses its secrets to a new owner."""

import pytest

from pistage.core import codec
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.machine import environment_scopes as scopes
from pistage.core.repositories.environments import SHARED, SUBMITTED, EnvironmentRule
from pistage.errors import PistageError
from pistage.value import replace
from tests.support.core.machine.cluster import Cluster
from tests.support.core.machine.deployments import ship
from tests.support.core.machine.local_replica import LocalReplica
from tests.support.core.plans import a_plan

OWN = "project = 'default' AND name = 'production'"
TASK = ("r2", 1)
OPEN, RULED = EnvironmentRule(), EnvironmentRule(repositories=("gone",))


class Project(LocalReplica):
    """The repositories `shop` and `blog`, and four deployments. `gone` exists only in another project."""

    def __init__(self, *owners: str, repository: str | None = "shop") -> None:
        super().__init__()
        for name in ("shop", "blog", "gone"):
            self.add_repository(name)
        self.db.execute("UPDATE repository SET project = 'other' WHERE name = 'gone'")
        for run_id in ("r1", "r2"):
            self.submit(a_plan(ship(), replace(ship(), name="second")), run_id)
        self.db.execute("UPDATE deployment SET scope = 'unset', repository = 'blog'")
        self.db.execute("UPDATE deployment SET repository = ? WHERE run_id = ? AND position = ?", (repository, *TASK))
        self.add(SHARED, project="other")
        self.add(SHARED, name="staging")
        for owner in owners:
            self.add(owner)

    def add(
        self,
        scope: str,
        *,
        project: str = "default",
        name: str = "production",
        rule: EnvironmentRule = OPEN,
        home_id: str | None = None,
    ) -> None:
        columns = "project, name, scope, rule, home_id, fence, is_known"
        sql = f"INSERT INTO environment ({columns}) VALUES (?, ?, ?, ?, ?, 0, 1)"
        self.db.execute(sql, (project, name, scope, codec.to_json(EnvironmentRule, rule), home_id))

    def targets(self) -> list[str]:
        return [scope for (scope,) in self.db.execute("SELECT scope FROM deployment ORDER BY id")]

    def keeps_secrets(self) -> dict[str, bool]:
        """Return, for the scope of each `production`, whether it has its original identity."""
        return dict(self.db.execute(f"SELECT scope, created_index = 0 FROM environment WHERE {OWN}"))


@pytest.mark.parametrize(
    ("owners", "repository", "target"),
    [
        (("blog", "gone", "shop"), "shop", "shop"),
        (("blog",), "shop", "shop"),
        ((SHARED,), "shop", SHARED),
        (("blog", "gone"), "shop", "gone"),
        (("blog",), None, "blog"),
        ((), None, SUBMITTED),
    ],
)
def test_deployment_never_uses_the_environment_of_another_current_repository(
    owners: tuple[str, ...], repository: str | None, target: str
) -> None:
    scopes.assign(project := Project(*owners, repository=repository), TASK)
    assert project.targets() == ["unset", "unset", "unset", target]


@pytest.mark.parametrize(
    ("rule", "home_id", "after"),
    [(OPEN, None, {"shop": False}), (RULED, None, {"gone": True}), (OPEN, "gone", {"gone": True})],
)
def test_only_an_unprotected_orphan_is_adopted_and_it_loses_its_secrets(
    rule: EnvironmentRule, home_id: str | None, after: dict[str, bool]
) -> None:
    (project := Project()).add("gone", rule=rule, home_id=home_id)
    scopes.reassign_all(project, "default", "production")
    scopes.assign(project, TASK, may_adopt=True)
    assert (project.keeps_secrets(), set(project.targets())) == (after, set(after))


def test_a_change_to_another_environment_reassigns_nothing() -> None:
    scopes.reassign_all(project := Project(), "other", "production")
    scopes.reassign_all(project, "default", "staging")
    assert set(project.targets()) == {"unset"}


@pytest.mark.parametrize(
    ("owners", "repositories", "is_shared", "scope", "after"),
    [
        ((), (), None, SUBMITTED, {}),
        ((), ("shop",), True, SHARED, {}),
        (("shop",), (), None, "shop", {"shop": True}),
        (("shop",), (), True, SHARED, {SHARED: True}),
        (("shop",), ("shop", "blog"), None, SHARED, {SHARED: True}),
        (("blog",), ("shop",), None, "shop", {"blog": True}),
        (("gone",), ("shop",), None, "shop", {"shop": False}),
        (("gone", "shop"), ("shop",), None, "shop", {"gone": True, "shop": True}),
        ((SHARED,), ("shop",), None, SHARED, {SHARED: True}),
        ((SHARED,), ("shop",), False, "shop", {"shop": True}),
    ],
)
def test_a_rule_keeps_the_secrets_unless_another_repository_takes_over(
    owners: tuple[str, ...], repositories: tuple[str, ...], is_shared: bool | None, scope: str, after: dict[str, bool]
) -> None:
    key = scopes.prepare_for_rule(
        project := Project(*owners), "default", "production", repositories, is_shared=is_shared
    )
    assert (key.scope, project.keeps_secrets()) == (scope, after)


@pytest.mark.parametrize(("owners", "reason"), [(("blog", "shop"), "each have their own"), (("blog",), "leaves out")])
def test_sharing_takes_no_environment_from_another_repository(owners: tuple[str, ...], reason: str) -> None:
    with pytest.raises(PistageError, match=reason):
        scopes.prepare_for_rule(Project(*owners), "default", "production", ["shop"], is_shared=True)


def test_environments_are_shared_until_all_masters_support_scopes() -> None:
    (cluster := Cluster()).apply(c.RaiseVersion(command_version=versions.ENVIRONMENT_RULES_SINCE - 1))
    cluster.submit(a_plan(ship()))
    scopes.assign(cluster, ("r1", 0))
    assert cluster.db.execute("SELECT scope FROM deployment").fetchall() == [(SHARED,)]
    assert scopes.prepare_for_rule(cluster, "default", "production", ["shop"], is_shared=False).scope == SHARED
