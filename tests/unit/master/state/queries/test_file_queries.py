"""Tests of the database queries that find the artifacts, checkpoints and caches that a task starts with.

They also check that retention spares files that are still needed. A checkpoint is an artifact from which a retry
resumes, and a carried-over task is a succeeded task that a retry does not run again.
"""

import sqlite3
from collections.abc import Iterator
from dataclasses import replace

import pytest

from pistage.core import commands as c
from pistage.core.plans.artifacts_and_caches import Artifact, FilesFrom
from pistage.core.plans.plan import Task
from pistage.core.plans.runtime_expressions import Matrix
from pistage.master.state.queries.assignment_queries import assignments
from pistage.master.state.queries.file_queries import StoringAttempt, best_cache, directory_of_leg, storing_attempt
from pistage.master.state.queries.retention_queries import oldest, oldest_runs
from pistage.wire import StoredFiles
from tests.support.core.machine.cluster import DONE, FAILED, Cluster
from tests.support.core.plans import a_plan, a_task, retrying


class OneConnection:
    """A fake snapshot that reads the in-memory state directly."""

    def __init__(self, cluster: Cluster) -> None:
        self._db = cluster.db

    async def of_runs(self, run_ids):
        return self

    async def rows(self, sql, parameters=()):
        cursor = self._db.cursor()
        cursor.row_factory = sqlite3.Row
        return cursor.execute(sql, parameters).fetchall()

    async def row(self, sql, parameters=()):
        return next(iter(await self.rows(sql, parameters)), None)

    async def value(self, sql, parameters=()):
        row = self._db.execute(sql, parameters).fetchone()
        return None if row is None else row[0]


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    cluster.register()
    yield cluster
    cluster.db.close()


async def begin(cluster: Cluster, task: str, run_id: str = "r1") -> tuple[dict[str, object], tuple[StoredFiles, ...]]:
    """Start an attempt, and return the fields of its events and the files that it starts with."""
    attempt_id = f"{run_id}-{task}-{cluster.index}"
    answer = cluster.assign(task, attempt_id, run_id)
    assert answer.error is None, answer.error
    messages, _ = await assignments(OneConnection(cluster), [attempt_id])
    key = {"at": cluster.now, "attempt_id": attempt_id, "fence": int(str(answer.value["fence"]))}
    cluster.report(c.Accepted(**key))
    return key, messages[0].files


def end(cluster: Cluster, key: dict[str, object], *stored: tuple[str, str], result=DONE) -> None:
    events = [c.ArtifactStored(**key, name=name, bundle=bundle, files=1, size=1) for name, bundle in stored]
    cluster.report(*events, c.Finished(**key, result=result))


def taking(name: str, *files: tuple[str, str, str]) -> Task:
    """Return a task that takes artifacts from its dependencies, each given as (directory, task, name)."""
    taken = tuple(FilesFrom(directory=at, task=task, artifact=name) for at, task, name in files)
    return replace(a_task(name, needs=tuple({one.task for one in taken})), files=taken)


async def test_task_starts_with_the_artifacts_of_its_dependencies(cluster: Cluster) -> None:
    cluster.submit(a_plan(a_task("build"), taking("ship", ("dist", "build", "app"), ("x", "build", "nothing"))))
    key, files = await begin(cluster, "build")
    assert files == ()
    end(cluster, key, ("app", "b1"), ("log", "b2"))
    assert (await begin(cluster, "ship"))[1] == (StoredFiles(directory="dist", bundle="b1"),)


async def test_artifact_that_keeps_its_paths_has_no_directory(cluster: Cluster) -> None:
    files = (FilesFrom(directory="", task="build", artifact="app", keeps_paths=True),)
    cluster.submit(a_plan(a_task("build"), replace(a_task("ship", needs=("build",)), files=files)))
    end(cluster, (await begin(cluster, "build"))[0], ("app", "b1"))
    assert (await begin(cluster, "ship"))[1] == (StoredFiles(directory="", bundle="b1", source="build.app"),)


async def test_retry_gets_the_artifacts_of_a_carried_over_task(cluster: Cluster) -> None:
    cluster.submit(a_plan(a_task("build"), taking("ship", ("dist", "build", "app"))))
    end(cluster, (await begin(cluster, "build"))[0], ("app", "b1"))
    end(cluster, (await begin(cluster, "ship"))[0], result=FAILED)
    retry = c.RetryRun(at=cluster.now, run_id="r2", retry_of="r1", owner="o", kept=("build",))
    assert cluster.apply(retry).error is None
    assert (await begin(cluster, "ship", "r2"))[1] == (StoredFiles(directory="dist", bundle="b1"),)


async def test_matrix_artifacts_get_one_directory_per_job(cluster: Cluster) -> None:
    matrix = Matrix(lists=(("v", '["1","a/b"]'),))
    cluster.submit(a_plan(replace(a_task("test"), matrix=matrix), taking("report", ("all", "test", "log"))))
    legs = tuple(c.Leg(label=label, values=(), matrix="{}") for label in ("1", "a/b"))
    position = cluster.db.execute("SELECT position FROM task WHERE name = 'test'").fetchone()[0]
    resolution = c.Resolution(run_id="r1", position=position, legs=legs)
    assert cluster.apply(c.ResolveTasks(at=cluster.now, resolutions=(resolution,))).value == {"refused": []}
    for label in ("a/b", "1"):
        end(cluster, (await begin(cluster, f"test:{label}"))[0], ("log", f"of {label}"))
    assert (await begin(cluster, "report"))[1] == (
        StoredFiles(directory="all/1", bundle="of 1"),
        StoredFiles(directory="all/a%2Fb", bundle="of a/b"),
    )


async def test_job_gets_only_the_files_of_the_job_with_equal_values(cluster: Cluster) -> None:
    matrix, files = Matrix(lists=()), (FilesFrom(directory="", task="a", artifact="rows", keeps_paths=True),)
    cluster.submit(
        a_plan(replace(a_task("a"), matrix=matrix), replace(a_task("b", needs=("a",)), matrix=matrix, files=files))
    )

    def expand(position: int, **jobs: str) -> None:
        legs = tuple(c.Leg(label=label, matrix=values) for label, values in jobs.items())
        cluster.apply(
            c.ResolveTasks(at=cluster.now, resolutions=(c.Resolution(run_id="r1", position=position, legs=legs),))
        )

    expand(0, eu='{"r": "eu"}', us='{"r": "us"}')
    for label in ("eu", "us"):
        end(cluster, (await begin(cluster, f"a:{label}"))[0], ("rows", label))
    expand(1, eu='{"r": "eu", "db": "x"}', other='{"db": "eu"}')
    given = [(one.bundle, one.job, one.is_counterpart) for one in (await begin(cluster, "b:eu"))[1]]
    assert given == [("eu", "a:eu", True)]
    assert not any(one.is_counterpart for one in (await begin(cluster, "b:other"))[1])


async def test_next_attempt_and_retry_resume_from_the_last_checkpoint(cluster: Cluster) -> None:
    checkpoint = Artifact(name="checkpoint", paths=("c",), is_resumed=True)
    cluster.submit(a_plan(replace(a_task("train", retry=retrying(failure=1)), artifacts=(checkpoint,))))
    key, files = await begin(cluster, "train")
    assert files == ()
    end(cluster, key, ("checkpoint", "b1"), ("checkpoint", "b2"), result=FAILED)
    cluster.now += 100_000
    key, files = await begin(cluster, "train")
    assert files == (StoredFiles(directory="", bundle="b2"),)
    end(cluster, key, result=FAILED)
    for run_id, source in (("r2", "r1"), ("r3", "r2")):
        assert cluster.apply(c.RetryRun(at=1, run_id=run_id, retry_of=source, owner="o")).error is None
        key, files = await begin(cluster, "train", run_id)
        assert files == (StoredFiles(directory="", bundle="b2"),)
        end(cluster, key, result=DONE)


@pytest.mark.parametrize(
    ("leg", "directory"),
    [
        ("t:3.12", "3.12"),
        ("t:a/b,50%", "a%2Fb,50%25"),
        ("t:..", "%2E%2E"),
        ("t:./a.csv", "%2E%2Fa.csv"),
        ("t:.", "%2E"),
        ("t:t:t", "t:t"),
        ("t:тест", "тест"),
    ],
)
def test_matrix_job_directory_is_a_single_path_component(leg: str, directory: str) -> None:
    assert directory_of_leg("t", leg) == directory


async def test_untrusted_caches_are_visible_only_to_untrusted_runs(cluster: Cluster) -> None:
    for run_id, is_untrusted, files_hash, bundle in (("r1", 0, "1", "trusted"), ("r2", 1, "2", "untrusted")):
        cluster.submit(a_plan(a_task("build")), run_id=run_id)
        cluster.db.execute("UPDATE run SET is_untrusted = ? WHERE id = ?", (is_untrusted, run_id))
        key, _ = await begin(cluster, "build", run_id)
        cluster.report(c.CacheStored(**key, key="pip", files_hash=files_hash, bundle=bundle, files=1, size=1))

    async def found(files_hash: str, *, is_untrusted: bool) -> str | None:
        run = cluster.db.execute("SELECT project, name FROM run WHERE id = 'r1'").fetchone()
        attempt = StoringAttempt(run_id="r1", position=0, project=run[0], pipeline=run[1], is_untrusted=is_untrusted)
        row = await best_cache(OneConnection(cluster), attempt, "pip", files_hash)
        return None if row is None else str(row["bundle"])

    assert [await found(one, is_untrusted=False) for one in ("1", "2", "3")] == ["trusted"] * 3
    assert [await found(one, is_untrusted=True) for one in ("1", "2", "3")] == ["trusted", "untrusted", "untrusted"]


async def test_attempt_can_skip_the_caches_that_other_runs_saved_since_its_assignment(cluster: Cluster) -> None:
    cluster.submit(a_plan(a_task("build"), a_task("test")), run_id="r1")
    cluster.submit(a_plan(a_task("build")), run_id="r2")
    sibling, _ = await begin(cluster, "build", "r1")
    own, _ = await begin(cluster, "test", "r1")
    other, _ = await begin(cluster, "build", "r2")
    [assigned_at] = cluster.db.execute("SELECT assigned_at FROM attempt WHERE id = ?", (own["attempt_id"],)).fetchone()
    for key, bundle, later_ms in ((other, "before", 0), (other, "during", 1), (sibling, "sibling", -1)):
        cluster.report(c.CacheStored(**key, key="k", files_hash=bundle, bundle=bundle, files=1, size=1))
        cluster.db.execute("UPDATE cache SET at = ? WHERE bundle = ?", (assigned_at + later_ms, bundle))

    async def found(files_hash: str, older_than: str | None) -> str:
        attempt = await storing_attempt(OneConnection(cluster), own["attempt_id"], own["fence"], None)
        return (await best_cache(OneConnection(cluster), attempt, "k", files_hash, older_than))["bundle"]

    assert await found("during", None) == "during"
    assert await found("during", own["attempt_id"]) == "before"
    cluster.db.execute("UPDATE cache SET at = ? WHERE bundle = 'sibling'", (assigned_at + 2,))
    assert await found("during", own["attempt_id"]) == "sibling"


async def test_retention_spares_a_run_with_an_unexpired_artifact(cluster: Cluster) -> None:
    cluster.submit(a_plan(a_task("build")))
    key, _ = await begin(cluster, "build")
    cluster.report(c.ArtifactStored(**key, name="app", bundle="b", files=1, size=1, keep_ms=1000))
    end(cluster, key)
    pipeline = cluster.db.execute("SELECT project, name FROM run").fetchone()
    (kept_until,) = cluster.db.execute("SELECT kept_until FROM artifact").fetchone()
    for now, is_needed in ((kept_until - 1, True), (kept_until, False)):
        [run] = await oldest_runs(OneConnection(cluster), pipeline, "", 10, now=now)
        assert run.is_read is is_needed


async def test_retention_spares_a_checkpoint_that_an_active_retry_needs(cluster: Cluster) -> None:
    checkpoint = Artifact(name="checkpoint", paths=("c",), is_resumed=True)
    cluster.submit(a_plan(replace(a_task("train"), artifacts=(checkpoint,))))
    end(cluster, (await begin(cluster, "train"))[0], ("checkpoint", "b1"), result=FAILED)
    pipeline = cluster.db.execute("SELECT project, name FROM run").fetchone()

    async def needed() -> set[str]:
        state = OneConnection(cluster)
        runs, outputs = await oldest_runs(state, pipeline, "", 10, now=0), await oldest(state, pipeline, None, 10)
        assert [run.is_read for run in runs] == [run.is_read for run in outputs]
        return {run.run_id for run in runs if run.is_read}

    assert await needed() == set()
    for run_id, source, expected in (("r2", "r1", {"r1"}), ("r3", "r2", {"r1"})):
        assert cluster.apply(c.RetryRun(at=1, run_id=run_id, retry_of=source, owner="o")).error is None
        assert await needed() == expected
        end(cluster, (await begin(cluster, "train", run_id))[0], result=FAILED)
        assert await needed() == set()
