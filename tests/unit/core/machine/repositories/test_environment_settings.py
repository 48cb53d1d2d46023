"""Tests of creating, configuring, freezing and deleting environments."""

from typing import Any

import pytest

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.machine import Outcome, meta
from pistage.core.repositories.environments import EnvironmentRule
from pistage.errors import PistageError
from tests.support.core.machine.deployments import DeployingCluster, ship
from tests.support.core.machine.local_replica import LocalReplica
from tests.support.core.plans import a_plan


@pytest.fixture
def replica() -> LocalReplica:
    replica = LocalReplica()
    for name in ("blog", "shop"):
        replica.add_repository(name)
    return replica


def put(replica: LocalReplica, name: str = "production", **rule: Any) -> Outcome:
    return replica.apply(c.PutEnvironment(project="default", name=name, rule=EnvironmentRule(**rule)))


def column(replica: LocalReplica, table: str, name: str) -> list[Any]:
    order = "id" if table == "deployment" else "name"
    return [value for (value,) in replica.db.execute(f"SELECT {name} FROM {table} ORDER BY {order}")]


def test_a_rule_can_name_only_a_repository_of_its_project(replica: LocalReplica) -> None:
    replica.db.execute("UPDATE repository SET project = 'other' WHERE name = 'blog'")
    with pytest.raises(PistageError, match="no repository 'blog'"):
        put(replica, repositories=("blog",))
    put(replica, repositories=("shop",))
    assert column(replica, "environment", "scope") == ["shop"]


def test_an_old_environment_owns_its_subject_once_it_has_had_approvers(replica: LocalReplica) -> None:
    def owns_subject(**rule: Any) -> bool:
        put(replica, **{"repositories": ("shop",)} | rule)
        return codec.from_json(EnvironmentRule, *column(replica, "environment", "rule")).owns_subject

    assert (owns_subject(), owns_subject(repositories=())) == (True, False)
    replica.db.execute("UPDATE environment SET created_index = 0")
    assert (owns_subject(), owns_subject(approved_by=("ada",)), owns_subject()) == (False, True, True)


def test_the_limit_counts_the_environments_of_one_project(
    replica: LocalReplica, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "ENVIRONMENTS_MAX", 1)
    put(replica)
    with pytest.raises(PistageError, match="the limit"):
        put(replica, "staging")
    replica.db.execute("UPDATE environment SET project = 'other'")
    put(replica, "staging")


def test_an_environment_that_is_created_after_a_restore_has_an_unknown_state(replica: LocalReplica) -> None:
    put(replica)
    replica.db.execute("INSERT INTO meta VALUES (?, '1')", (meta.WAS_RESTORED,))
    put(replica, "staging")
    assert column(replica, "environment", "is_known") == [True, False]


def test_deletion_hides_the_history_of_existing_runs_and_drops_the_rest(replica: LocalReplica) -> None:
    put(replica)
    for run_id in ("r1", "r2"):
        replica.submit(a_plan(ship(), ship("later", needs=("ship",))), run_id)
    replica.db.execute("UPDATE deployment SET state = 'running' WHERE position = 0")
    delete = c.DeleteEnvironment(project="default", name="production")
    with pytest.raises(PistageError, match="demo#1 is deploying"):
        replica.apply(delete)
    replica.db.execute("UPDATE deployment SET state = 'succeeded' WHERE position = 0")
    replica.db.execute("DELETE FROM run WHERE id = 'r1'")
    replica.apply(delete)
    assert column(replica, "environment", "name") == []
    assert column(replica, "deployment", "state") == ["skipped", "planned"]


def test_a_new_rule_or_a_freeze_makes_the_leader_decide_waiting_deployments_again(replica: LocalReplica) -> None:
    replica.submit(a_plan(ship(), ship("other", "staging")))
    for command in (
        c.PutEnvironment(project="default", name="production", rule=EnvironmentRule()),
        c.FreezeEnvironment(project="default", name="production", reason="Incident", owner="ada"),
    ):
        replica.db.execute("UPDATE deployment SET is_stale = 0, state = 'queued'")
        assert replica.apply(command).has_due_tasks
        assert column(replica, "deployment", "is_stale") == [True, False]


async def test_the_result_of_a_new_rule_does_not_depend_on_how_the_old_one_was_encoded() -> None:
    cluster, results = DeployingCluster(), []
    command = c.PutEnvironment(project="default", name="production", rule=EnvironmentRule())
    await cluster.propose(command)
    for stored in ('{"tags":["v*"]}', '{"approved_by":[],"tags":["v*"]}'):
        cluster.db.execute("UPDATE environment SET rule = ?", (stored,))
        results.append((await cluster.propose(command)).value)
    assert results[0] == results[1] != {}
