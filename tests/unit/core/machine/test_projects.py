"""Tests of projects (tenants) in the masters' replicated state machine: quotas, dedicated agents, storage and removal.

A join token registers an agent, and can dedicate it to certain projects. An untrusted run is one that an external
contributor may have caused.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from pistage.core import changes as ch
from pistage.core import commands as c
from pistage.core import machine
from pistage.core.access import Role, UserKind
from pistage.core.commands import versions
from pistage.core.machine.runs import stored_bytes
from pistage.core.model import StreamEnd
from pistage.core.plans.plan import Plan, Resources
from pistage.core.plans.secrets import DataKey, SealedSecret
from pistage.core.quotas import Quota
from pistage.core.retention import REMOVALS_MAX, Drop
from pistage.errors import Code
from tests.support.core.machine.cluster import DONE, Cluster
from tests.support.core.plans import a_plan, a_task
from tests.support.databases import open_database
from tests.support.paths import RELEASED


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    cluster.register()
    put(cluster)
    yield cluster
    cluster.db.close()


def put(cluster: Cluster, name: str = "web", *, uses_shared_agents: bool = True, **quota: Any) -> None:
    command = c.PutProject(name=name, owner="o", quota=Quota(**quota), uses_shared_agents=uses_shared_agents)
    assert cluster.apply(command).error is None


def submit(
    cluster: Cluster, run_id: str, plan: Plan | None = None, project: str = "web", **given: Any
) -> machine.Outcome:
    given |= {"plan": plan or a_plan(), "owner": "o", "source": ""}
    return cluster.apply(c.SubmitRun(at=cluster.now, run_id=run_id, project=project, **given))


def is_assigned(cluster: Cluster, run_id: str) -> bool:
    return cluster.assign(attempt_id=f"{run_id}-{cluster.index}", run_id=run_id).error is None


def projects_of(cluster: Cluster, agent_id: str = "a1") -> str | None:
    row = cluster.db.execute("SELECT projects FROM agent_projects WHERE agent_id = ?", (agent_id,)).fetchone()
    return row and row[0]


# --- assignments ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("quota", [{"runs": 1}, {"cpus_milli": 1500}])
def test_an_assignment_over_a_quota_is_refused(cluster: Cluster, quota: dict[str, int]) -> None:
    put(cluster, **quota)
    plan = a_plan(a_task(resources=Resources(cpus_milli=1000)))
    for run_id, project in (("r1", "web"), ("r2", "web"), ("r3", "default")):
        submit(cluster, run_id, plan, project)
    wanted = tuple(
        c.Assignment(attempt_id=run_id, run_id=run_id, position=0, agent_id="a1", agent_epoch=1)
        for run_id in ("r1", "r2", "r3")
    )
    outcome = cluster.apply(c.AssignTasks(at=cluster.now, assignments=wanted))
    assert list(outcome.value["refused"]) == ["r2"]
    assert not is_assigned(cluster, "r2")
    cluster.finish("r1", outcome.index)
    assert is_assigned(cluster, "r2")


def test_assignment_to_an_agent_outside_the_project_is_rejected(cluster: Cluster) -> None:
    put(cluster, uses_shared_agents=False)
    submit(cluster, "r1")
    submit(cluster, "r2", project="default")
    assert not is_assigned(cluster, "r1")
    cluster.apply(c.AssignAgent(agent_id="a1", projects=("web",)))
    assert (is_assigned(cluster, "r1"), is_assigned(cluster, "r2")) == (True, False)


def test_queue_limit_is_per_project_once_a_user_exists(cluster: Cluster) -> None:
    cluster.db.execute("DELETE FROM meta WHERE key = 'has_walls'")  # as if `web` came from the configuration file
    cluster.apply(c.RaiseVersion(command_version=versions.NEWEST))
    cluster.apply(c.PutQueue(queue=ch.QueueSettings(name="default", limit=1)))
    for run_id, project in (("r1", "web"), ("r2", "web"), ("r3", "default")):
        submit(cluster, run_id, project=project)
    assert [is_assigned(cluster, run_id) for run_id in ("r1", "r2", "r3")] == [True, False, False]
    raised = cluster.apply(c.AddUser(name="ada", owner="cluster"))
    assert raised.changes == (ch.QueueScopeChanged(is_by_project=True),)
    assert [is_assigned(cluster, run_id) for run_id in ("r2", "r3")] == [False, True]


# --- agents -----------------------------------------------------------------------------------------------------------


def admit(cluster: Cluster, digest: str, *projects: str, former: str = "") -> None:
    invitation = c.InviteAgents(digest=digest, owner="o", age_ms=10, agents_max=1, token="t", projects=projects)
    cluster.apply(invitation)
    assert cluster.apply(c.AdmitAgent(invitation=digest, digest=digest, agent_id="a2", former=former)).error is None


def test_removed_agent_keeps_its_projects_when_it_returns(cluster: Cluster) -> None:
    cluster.apply(c.AssignAgent(agent_id="a1", projects=("web",)))
    cluster.apply(c.RemoveAgent(agent_id="a1"))
    epoch = cluster.register(incarnation="i2")
    submit(cluster, "r1", project="default")
    assert "takes no tasks of project default" in str(cluster.assign(epoch=epoch).error)


def test_agent_keeps_its_projects_on_rejoin_unless_revoked(cluster: Cluster) -> None:
    admit(cluster, "d1", "web")
    admit(cluster, "d2", former="d1")
    assert projects_of(cluster, "a2") == '["web"]'
    cluster.apply(c.RevokeAgent(agent_id="a2"))
    admit(cluster, "d3")
    assert projects_of(cluster, "a2") is None


def test_agent_projects_are_deleted_with_the_last_credential(cluster: Cluster) -> None:
    admit(cluster, "d1", "web")
    admit(cluster, "d2", former="d1")
    cluster.apply(c.RefreshCredentials(at=99, known=(), gone=("d1",)))
    assert projects_of(cluster, "a2") == '["web"]'
    cluster.apply(c.RefreshCredentials(at=99, known=(), gone=("d2",)))
    assert projects_of(cluster, "a2") is None


def test_join_token_with_projects_requires_upgraded_masters() -> None:
    plain = c.InviteAgents(digest="d", owner="o", age_ms=1, agents_max=1)
    assert (versions.version_of(plain), versions.version_of(replace(plain, projects=("web",)))) == (2, 4)


# --- stored bytes -----------------------------------------------------------------------------------------------------


def store(cluster: Cluster, run_id: str, **given: Any) -> None:
    """Complete a run of `web` with 1 byte of logs, artifacts of 20 and 300 bytes, and a cache of 4,000 bytes."""
    submit(cluster, run_id, **given)
    key: dict[str, Any] = {"at": cluster.now, "attempt_id": run_id}
    key["fence"] = cluster.assign(attempt_id=run_id, run_id=run_id).index
    files: dict[str, Any] = key | {"bundle": "b", "files": 1}
    cluster.report(
        c.Accepted(**key),
        c.StepStarted(**key, step="1"),
        c.StepFinished(**key, step="1", result=DONE, stdout=StreamEnd(length=1, sha256="")),
        c.ArtifactStored(**files, name="app", size=7),
        c.ArtifactStored(**files, name="app", size=20),
        c.ArtifactStored(**files, name="kept", size=300, keep_ms=1),
        c.CacheStored(**files, key="pip", files_hash="", size=4000),
        c.Finished(**key, result=DONE),
    )


def stored(cluster: Cluster) -> int:
    """Return the stored total of `web`, after checking that a recount gives the same totals."""
    kept = cluster.db.execute("SELECT * FROM project_stored").fetchall()
    stored_bytes.count_again(cluster.db)
    assert cluster.db.execute("SELECT * FROM project_stored").fetchall() == kept
    return dict(kept).get("web", 0)


def test_stored_bytes_track_logs_artifacts_and_caches(cluster: Cluster) -> None:
    for run_id in ("r1", "r2"):
        store(cluster, run_id)
    assert stored(cluster) == 4642
    cache = c.CacheKey(project="web", pipeline="demo", is_untrusted=False, key="pip", files_hash="")
    for command, left in (
        (c.DropOutput(drops=(Drop(run_id="r1", reason=""),)), 4621),
        (c.RemoveArtifacts(keys=(c.ArtifactKey(run_id="r1", position=0, name="kept"),), reason=""), 4321),
        (c.RemoveRuns(at=9_999, removals=(Drop(run_id="r1", reason=""), Drop(run_id="r2", reason="")), owner=""), 4000),
        (c.RemoveCaches(keys=(cache,)), 0),
    ):
        assert cluster.apply(command).changes[-1] == ch.StorageUseChanged("web", left)
        assert stored(cluster) == left


def test_stored_bytes_of_untrusted_runs_have_a_separate_total(cluster: Cluster) -> None:
    def of_untrusted() -> int:
        kept = cluster.db.execute("SELECT * FROM untrusted_stored").fetchall()
        stored(cluster)
        assert cluster.db.execute("SELECT * FROM untrusted_stored").fetchall() == kept
        return dict(kept).get("web", 0)

    store(cluster, "r1")
    store(cluster, "r2", is_untrusted=True)
    assert (of_untrusted(), stored(cluster)) == (4321, 8642)
    cluster.apply(c.RemoveRuns(at=9_999, removals=(Drop(run_id="r2", reason=""),), owner=""))
    assert of_untrusted() == 4000
    cache = c.CacheKey(project="web", pipeline="demo", is_untrusted=True, key="pip", files_hash="")
    cluster.apply(c.RemoveCaches(keys=(cache,)))
    assert (of_untrusted(), stored(cluster)) == (0, 4321)


def test_migration_counts_the_stored_bytes_of_projects(cluster: Cluster) -> None:
    store(cluster, "r1")
    old = open_database()
    old.executescript((RELEASED / "schema-8.sql").read_text(encoding="utf-8"))
    old.execute("INSERT INTO meta VALUES ('schema', '8')")
    for table in ("run", "artifact", "cache"):
        columns = [row[1] for row in old.execute(f"PRAGMA table_info({table})")]
        rows = cluster.db.execute(f"SELECT {', '.join(columns)} FROM {table}").fetchall()
        old.executemany(f"INSERT INTO {table} VALUES ({', '.join('?' * len(columns))})", rows)
    machine.create_tables(old)
    assert old.execute("SELECT * FROM project_stored").fetchall() == [("web", 4321)]


# --- removal ----------------------------------------------------------------------------------------------------------


def test_project_with_an_unfinished_run_cannot_be_purged(cluster: Cluster) -> None:
    submit(cluster, "r1")
    error = cluster.apply(c.RemoveProject(name="web", is_purged=True)).error
    assert error is not None
    assert error.message == "project web has 1 unfinished run"


def test_many_runs_are_purged_by_several_commands(cluster: Cluster) -> None:
    for number in range(REMOVALS_MAX + 1):
        submit(cluster, f"r{number}", a_plan(a_task(skip_reason="no")))
    outcomes = [cluster.apply(c.RemoveProject(name="web", is_purged=True)) for _ in range(2)]
    assert [(one.value["is_removed"], len(one.dropped)) for one in outcomes] == [(False, REMOVALS_MAX), (True, 1)]


def test_agents_and_join_tokens_of_a_removed_project_get_no_work(cluster: Cluster) -> None:
    cluster.apply(c.AssignAgent(agent_id="a1", projects=("web",)))
    cluster.apply(c.InviteAgents(digest="d", owner="o", age_ms=10, agents_max=1, token="t", projects=("web",)))
    cluster.apply(c.RemoveProject(name="web"))
    put(cluster)
    cluster.apply(c.AdmitAgent(invitation="d", digest="d", agent_id="a2", former=""))
    assert (projects_of(cluster), projects_of(cluster, "a2")) == ("[]", "[]")


def test_command_for_a_removed_project_is_rejected(cluster: Cluster) -> None:
    cluster.apply(c.AddUser(name="ada", user_kind=UserKind.SERVICE, owner="o"))
    cluster.apply(c.RemoveProject(name="web"))
    secret = SealedSecret(project="web", name="s", version=1, data_key="k", sealed="")
    key = DataKey(id="k", wrapped_by="f", wrapped="")
    late: list[c.Command] = [
        c.SubmitRun(run_id="r1", project="web", owner="o", plan=a_plan(), source=""),
        c.PutMember(project="web", user="ada", role=Role.ADMIN, owner="o"),
        c.KeepGiven(secrets=(secret,), owner="o", new_key=key),
        c.AssignAgent(agent_id="a1", projects=("web",)),
    ]
    errors = [cluster.apply(command).error for command in late]
    assert {error and (error.code, error.message) for error in errors} == {
        (Code.NOT_FOUND, "project 'web' was removed")
    }
    put(cluster)
    assert cluster.apply(late[0]).error is None


def test_removal_covers_every_table_with_a_project_column(cluster: Cluster) -> None:
    """A new table must be handled in `machine.projects`, unless its rows are deleted with their runs or triggers."""
    found = cluster.db.execute(
        "SELECT tables.name FROM sqlite_master AS tables, pragma_table_info(tables.name) AS columns"
        " WHERE tables.type = 'table' AND columns.name IN ('project', 'projects')"
    )
    of_runs = {"run", "pipeline", "approval", "delivery", "cache", "retention", "project_stored", "run_count"}
    of_runs |= {"untrusted_stored", "last_pass", "retained_total", "failing_notice", "split_timing"}
    of_definitions = {"action", "secret", "schedule", "webhook", "after_rule", "after_pipeline", "receiver"}
    of_definitions |= {"forge", "repository", "suspension", "former_schedule"}
    of_access = {"member", "token", "agent_projects", "agent_invitation"}
    known = of_runs | of_definitions | of_access | {"environment", "deployment"}
    assert {name for (name,) in found} - known == {"audit"}  # the audit log outlives the project
