"""Tests of recording and deleting artifacts, caches and test reports in the masters' replicated state machine.

An attempt is one execution of a task, and a stale fencing token shows that the attempt has been replaced.
"""

from collections.abc import Iterator

import pytest

from pistage.core import commands as c
from pistage.core import machine
from pistage.core.retention import Drop
from tests.support.core.machine.cluster import DONE, FAILED, Cluster
from tests.support.core.plans import a_plan, a_task, retrying


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    cluster.register()
    yield cluster
    cluster.db.close()


def begin(cluster: Cluster, task: str = "main", run_id: str = "r1") -> dict[str, object]:
    """Start an attempt and return the fields that all its events share."""
    attempt_id = f"{run_id}-{task}-{cluster.index}"
    fence = int(str(cluster.assign(task, attempt_id, run_id).value["fence"]))
    cluster.report(c.Accepted(at=cluster.now, attempt_id=attempt_id, fence=fence))
    return {"at": cluster.now, "attempt_id": attempt_id, "fence": fence}


def artifact(key: dict[str, object], name: str = "app", bundle: str = "b1", **more: object) -> c.ArtifactStored:
    return c.ArtifactStored(**key, name=name, bundle=bundle, files=2, size=10, **more)


def cache(key: dict[str, object], bundle: str = "b1", **more: object) -> c.CacheStored:
    return c.CacheStored(**{"key": "pip", "files_hash": "h1", **key, **more}, bundle=bundle, files=2, size=10)


def artifacts(cluster: Cluster) -> list[tuple[object, ...]]:
    return cluster.db.execute("SELECT run_id, name, bundle, kept_until FROM artifact ORDER BY run_id, name").fetchall()


def caches(cluster: Cluster) -> list[tuple[object, ...]]:
    sql = "SELECT pipeline, is_untrusted, key, files_hash, bundle, used_at FROM cache ORDER BY 2, 3, 4"
    return cluster.db.execute(sql).fetchall()


def drop(cluster: Cluster, run_id: str = "r1") -> machine.Outcome:
    return cluster.apply(c.DropOutput(at=cluster.now, drops=(Drop(run_id=run_id, reason="old"),)))


def test_an_artifact_of_the_next_attempt_replaces_that_of_the_last(cluster: Cluster) -> None:
    cluster.submit(a_plan(a_task(retry=retrying(failure=1))))
    first = begin(cluster)
    cluster.report(artifact(first), artifact(first, "log", "b2"), c.Finished(**first, result=FAILED))
    assert artifacts(cluster) == [("r1", "app", "b1", None), ("r1", "log", "b2", None)]
    cluster.now += 100_000
    cluster.report(artifact(begin(cluster), bundle="b3"))
    assert artifacts(cluster) == [("r1", "app", "b3", None), ("r1", "log", "b2", None)]


def test_artifact_with_a_stale_fencing_token_is_rejected(cluster: Cluster) -> None:
    cluster.submit()
    key = begin(cluster)
    assert cluster.report(artifact(key | {"fence": 1})).value == {"refused": [key["attempt_id"]]}
    assert artifacts(cluster) == []


def test_artifacts_are_dropped_with_the_logs_unless_they_set_keep(cluster: Cluster) -> None:
    cluster.submit()
    key = begin(cluster)
    cluster.report(artifact(key), artifact(key, "model", keep_ms=1 << 53), c.Finished(**key, result=DONE))
    drop(cluster)
    assert artifacts(cluster) == [("r1", "model", "b1", 253_402_300_799_999)]


def test_run_is_not_removed_while_it_has_a_retained_artifact(cluster: Cluster) -> None:
    cluster.submit()
    key = begin(cluster)
    cluster.report(artifact(key, keep_ms=1_000), c.Finished(**key, result=DONE))
    removal = c.RemoveRuns(at=cluster.now, removals=(Drop(run_id="r1", reason="old"),), owner="o")
    refused = cluster.apply(removal).value["refused"]
    assert refused == {"r1": ("an artifact of it has a time of its own ('keep')", "pistage artifact rm removes it")}
    position = cluster.db.execute("SELECT position FROM artifact").fetchone()[0]
    one = c.ArtifactKey(run_id="r1", position=position, name="app")
    assert cluster.apply(c.RemoveArtifacts(at=1, keys=(one, one), reason="by hand")).value == {"removed": 1}
    assert cluster.kinds()[-1] == "artifact_removed"
    assert cluster.apply(removal).value["removed"] == ["r1"]


def test_removing_a_run_deletes_artifacts_and_reports_but_not_caches(cluster: Cluster) -> None:
    cluster.submit()
    key = begin(cluster)
    cluster.report(artifact(key), cache(key), c.Finished(**key, result=DONE, reports='{"passed":1}'))
    cluster.apply(c.RemoveRuns(at=cluster.now, removals=(Drop(run_id="r1", reason="old"),), owner="o"))
    assert artifacts(cluster) == []
    assert cluster.db.execute("SELECT COUNT(*) FROM test_report").fetchone() == (0,)
    assert len(caches(cluster)) == 1  # a cache belongs to the pipeline


def test_cache_replaces_only_an_entry_with_the_same_key_and_file_hash(cluster: Cluster) -> None:
    cluster.submit(a_plan(a_task(), name="demo"))
    key = begin(cluster)
    cluster.report(cache(key), cache(key, files_hash="h2"), cache(key, "b2"))
    at = cluster.now
    assert caches(cluster) == [("demo", 0, "pip", "h1", "b2", at), ("demo", 0, "pip", "h2", "b1", at)]
    used = c.CacheKey(project="default", pipeline="demo", is_untrusted=False, key="pip", files_hash="h2")
    cluster.apply(c.UseCaches(at=at + 5, keys=(used,)))
    assert [row[-1] for row in caches(cluster)] == [at, at + 5]
    assert cluster.apply(c.RemoveCaches(at=at, keys=(used, used))).value == {"removed": 1}


def test_notes_and_test_reports_are_stored_when_an_attempt_finishes(cluster: Cluster) -> None:
    cluster.submit()
    key = begin(cluster)
    cluster.report(c.Finished(**key, result=DONE, reports='{"passed":1}', notes=("no room",)))
    assert cluster.db.execute("SELECT notes FROM run").fetchone() == ('["no room"]',)
    assert cluster.db.execute("SELECT attempt_id, summary FROM test_report").fetchall() == [
        (key["attempt_id"], '{"passed":1}')
    ]


def test_debugged_run_stores_no_more_caches(cluster: Cluster) -> None:
    cluster.submit()
    key = begin(cluster)
    where = {"run_id": "r1", "task": "main", "attempt_id": key["attempt_id"], "step": "1", "agent_id": "a1"}
    cluster.report(cache(key, "before"))
    for _ in range(2):
        assert cluster.apply(c.MarkDebugged(**where, owner="ada")).error is None
    cluster.report(cache(key, "after"), artifact(key), c.Finished(**key, result=DONE))
    assert ([row[4] for row in caches(cluster)], len(artifacts(cluster))) == (["before"], 1)
    assert cluster.kinds().count("run_debugged") == 1
    assert "has just ended" in str(cluster.apply(c.MarkDebugged(**where, owner="bob")).error)


def test_removing_a_missing_cache_is_not_an_error(cluster: Cluster) -> None:
    one = c.CacheKey(project="default", pipeline="demo", is_untrusted=True, key="pip", files_hash="")
    outcome = cluster.apply(c.RemoveCaches(at=1, keys=(one,)))
    assert (outcome.error, outcome.value) == (None, {"removed": 0})
