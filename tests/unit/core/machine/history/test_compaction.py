"""Tests of history compaction in the state machine. The CI simulator compares its commands with a compacted twin."""

from types import SimpleNamespace

import pytest

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.machine.history import compaction, details
from pistage.core.model import INSTANT_MAX
from pistage.core.plans.plan import Plan, RegistryAuth
from pistage.core.plans.secrets import KEPT_PASSWORD
from pistage.core.retention import Drop
from pistage.value import replace
from tests.support.core.machine.cluster import DONE, FAILED, Cluster
from tests.support.core.machine.compacted_twin import CompactedTwin, unpacked_rows
from tests.support.core.plans import a_plan, a_task

TWO_TASKS = a_plan(a_task("a"), a_task("b", needs=("a",)))


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster()
    cluster.register()
    return cluster


def finish_run(cluster: Cluster, run_id: str, plan: Plan = TWO_TASKS, source: str = "name: demo") -> None:
    cluster.apply(c.SubmitRun(at=cluster.now, run_id=run_id, project="default", owner="o", plan=plan, source=source))
    for task in plan.tasks:
        cluster.run_to(task.name, FAILED if task.name == "b" else DONE, run_id)


def compact(cluster: Cluster, *run_ids: str) -> object:
    return cluster.apply(c.CompactRuns(at=cluster.now, run_ids=run_ids)).value["compacted"]


def column(cluster: Cluster, sql: str) -> list[object]:
    return [value for (value,) in cluster.db.execute(sql)]


def backlog(cluster: Cluster) -> object:
    return column(cluster, "SELECT count FROM compaction_backlog")[0]


def with_password(password: str) -> Plan:
    task = a_task()
    return a_plan(
        replace(task, contexts=(replace(task.contexts[0], auth=RegistryAuth(username="u", password=password)),))
    )


def test_compaction_empties_the_tables_and_loses_nothing(cluster: Cluster) -> None:
    finish_run(cluster, "r1")
    counts, before = column(cluster, "SELECT state || count FROM task_count"), unpacked_rows(cluster.db)
    assert backlog(cluster) == 1
    assert compact(cluster, "r1", "r1", "unknown") == 1
    assert backlog(cluster) == 0
    assert [table for table in details.TABLES if column(cluster, f"SELECT 1 FROM {table}")] == []
    assert column(cluster, "SELECT source FROM run") == [""]
    assert column(cluster, "SELECT state || count FROM task_count") == counts
    assert unpacked_rows(cluster.db) | {"meta": []} == before | {"meta": []}


def test_an_unfinished_run_is_not_compacted(cluster: Cluster) -> None:
    cluster.submit()
    assert compact(cluster, "r1") == 0


def test_identical_definitions_are_stored_once_and_deleted_with_their_last_run(cluster: Cluster) -> None:
    for run_id in ("r1", "r2"):
        finish_run(cluster, run_id)
    compact(cluster, "r1", "r2")
    for run_id in ("r1", "r2"):
        assert column(cluster, "SELECT COUNT(*) FROM definition") == [2]  # the file, and the tasks
        cluster.apply(c.PinRun(at=cluster.now, run_id=run_id, is_pinned=True, owner="o"))
        cluster.apply(c.PinRun(at=cluster.now, run_id=run_id, is_pinned=False, owner="o"))
        cluster.apply(c.RemoveRuns(at=cluster.now, removals=(Drop(run_id=run_id, reason=""),), owner="o"))
    for table in ("definition", "compacted_run", "event", "task_count WHERE count"):
        assert column(cluster, f"SELECT 1 FROM {table}") == []


def test_the_runs_that_a_retry_reads_stay_unpacked_until_it_ends(cluster: Cluster) -> None:
    finish_run(cluster, "r1")
    for earlier, retry in (("r1", "r2"), ("r2", "r3")):
        compact(cluster, "r1", "r2")
        cluster.now += 1
        cluster.apply(c.RetryRun(at=cluster.now, run_id=retry, retry_of=earlier, owner="o", kept=("a",)))
        assert cluster.states(retry) == {"a": "succeeded", "b": "queued"}
        assert compact(cluster, "r1", "r2") == 0
        assert column(cluster, "SELECT postponed_to FROM run WHERE id = 'r1'") == [cluster.now]
        cluster.run_to("b", FAILED, retry)
    assert column(cluster, "SELECT DISTINCT source FROM run") == ["name: demo"]
    assert compact(cluster, "r1", "r2", "r3") == 3


@pytest.mark.parametrize(
    "command",
    [
        c.CancelRun(run_id="r1", owner="o", reason=""),
        c.CancelTask(run_id="r1", task="a", owner="o", reason=""),
        c.ResolveTasks(resolutions=(c.Resolution(run_id="r1", position=1),)),
        c.RemoveRuns(removals=(Drop(run_id="r1", reason=""),), owner="o"),
        c.RetryRun(run_id="r3", retry_of="r2", owner="o", kept=("a", "b")),
    ],
)
def test_a_command_about_a_compacted_run_has_its_usual_outcome(cluster: Cluster, command: c.Command) -> None:
    finish_run(cluster, "r1")
    cluster.apply(c.RetryRun(at=cluster.now, run_id="r2", retry_of="r1", owner="o", kept=("a",)))
    cluster.run_to("b", DONE, "r2")
    twin = CompactedTwin(cluster.db)
    assert twin.compactions == 2
    twin.follow(cluster.index + 1, command, cluster.apply(command))


def test_a_plaintext_password_is_not_compressed_before_it_is_redacted(cluster: Cluster) -> None:
    source = "image: a\nauthConfig:\n  username: u\n  password: hunter2\n"
    finish_run(cluster, "r1", with_password("hunter2"), source)
    assert compact(cluster, "r1") == 0
    assert column(cluster, "SELECT postponed_to FROM run") == [INSTANT_MAX]
    assert backlog(cluster) == 0

    name = KEPT_PASSWORD + "0" * 32
    [(spec, memory_bytes)] = cluster.db.execute("SELECT spec, memory_bytes FROM task").fetchall()
    text = c.StoredText(of=c.TextOf.TASK, key=("r1", "0", str(memory_bytes)), text=spec.replace("hunter2", name))
    cluster.apply(c.ReplaceTexts(at=cluster.now, texts=(text,)))
    assert column(cluster, "SELECT postponed_to FROM run") == [None]
    assert backlog(cluster) == 1
    assert compact(cluster, "r1") == 1
    assert column(cluster, "SELECT source FROM run") == [source]  # it still awaits its own redaction
    assert column(cluster, "SELECT secret_inputs FROM definition") == [name]


@pytest.mark.parametrize(
    "grow",
    [
        "UPDATE task SET spec = printf('%*s', ?1, '')",
        "INSERT INTO task_values (run_id, position, late, outputs) VALUES ('r1', 9, '[]', printf('%*s', ?1, ''))",
        "INSERT INTO test_report VALUES ('a', 'r1', 0, printf('%*s', ?1, ''))",
        "INSERT INTO task_summary VALUES ('r1', 0, 'a', ?1, 0, '')",
        "WITH RECURSIVE ids (id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM ids LIMIT ?1 / 100)"
        " INSERT INTO event SELECT -id, 'r1', 0, 'step_started', '{}' FROM ids",
    ],
)
def test_a_run_that_is_too_large_is_left_alone(cluster: Cluster, grow: str) -> None:
    finish_run(cluster, "r1")
    cluster.db.execute(grow, (limits.COMPACTED_BYTES_MAX,))
    assert compact(cluster, "r1") == 0
    assert column(cluster, "SELECT postponed_to FROM run") == [INSTANT_MAX]
    finish_run(cluster, "small")
    assert compact(cluster, "unknown", "r1", "small") == 1


def test_a_password_postpones_only_its_own_run(cluster: Cluster) -> None:
    postponed = "SELECT id FROM run WHERE postponed_to IS NOT NULL ORDER BY id"
    for run_id, password in {"r1": "one", "r2": "two", "r3": "", "r4": KEPT_PASSWORD + "0" * 32}.items():
        finish_run(cluster, run_id, with_password(password))
    assert compact(cluster, "r1", "r2") == 0
    assert column(cluster, postponed) == ["r1", "r2"]
    assert compact(cluster, "r3", "r4") == 2
    compaction.reconsider(SimpleNamespace(db=cluster.db), "r1")
    assert column(cluster, postponed) == ["r2"]


def test_a_retry_unpacks_nothing_that_only_another_retry_reads(cluster: Cluster) -> None:
    for run_id in ("r1", "r2"):
        finish_run(cluster, run_id)
        compact(cluster, "r1", "r1-retry", "r2")
        cluster.apply(c.RetryRun(at=cluster.now, run_id=f"{run_id}-retry", retry_of=run_id, owner="o", kept=("a",)))
        cluster.run_to("b", DONE, f"{run_id}-retry")
    assert column(cluster, "SELECT DISTINCT run_id FROM task ORDER BY run_id") == ["r2", "r2-retry"]
