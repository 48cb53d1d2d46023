"""Queries for artifacts, checkpoints and caches: a task's input files, size limits, and eviction.

A "bundle" is the stored files of one artifact or cache, and is named by a digest. A checkpoint is an artifact from
which the next attempt can resume. `cache_sql` describes how a cache is identified.
"""

from __future__ import annotations

import json
import posixpath
import shlex
from collections.abc import Mapping, Sequence
from sqlite3 import Row
from typing import Final

from pistage.core import limits
from pistage.core.commands import ArtifactKey, ArtifactStored, CacheKey
from pistage.core.features import Feature
from pistage.core.machine.history.details import ARTIFACT_TASK
from pistage.core.machine.runs.artifacts_and_caches import IS_CHECKOUT
from pistage.core.machine.runs.cache_owners import OWNER_OF_ATTEMPT, CacheOwner, cache_owner
from pistage.core.machine.runs.logs import ARE_LOGS_NEEDED
from pistage.core.machine.runs.uploaded_trees import IS_TREE
from pistage.core.model import State
from pistage.core.plans.artifacts_and_caches import FilesFrom
from pistage.core.plans.git import UPLOADED_TREE
from pistage.core.plans.job_directories import JobAliases, directory_of_leg
from pistage.core.plans.plan import Task
from pistage.errors import Code, PistageError
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.artifact_sources import ArtifactSource, sources_of
from pistage.master.state.queries.cache_sql import BEST_CACHE, CACHE_PAGE, EVICTION_ORDER, PAGE_START
from pistage.master.state.queries.history_queries import reads_details
from pistage.master.state.queries.job_artifacts import merged_files
from pistage.value import Frozen, asdict
from pistage.wire import StoredFiles

# --- a task's input files ---


class MissingArtifactError(PistageError):
    """A task cannot start, because an artifact that the task needs as input has been deleted, or was never stored."""

    def __init__(self, task: str, artifact: str, *, was_stored: bool = True) -> None:
        if was_stored:
            message = f"the artifact {artifact} of {task} has been removed"
            hint = "pistage retry RUN --failed creates it again"
        else:
            message = f"{task} left no artifact {artifact} for this task"
            hint = "give both tasks the same condition, or write 'missing: ignore' in that artifact"
        super().__init__(Code.NOT_FOUND, message, hint=hint)


@reads_details
async def removed_artifacts(snapshot: Snapshot, run_id: str) -> set[tuple[str, str]]:
    """Return the task name and artifact name of each artifact that a run's tasks stored and that has since been
    deleted.
    """
    positions: dict[str, dict[str, int]] = {}  # task positions, by home run and task name
    for row in await snapshot.rows(_HOMES, (run_id,)):
        positions.setdefault(row["home"], {})[row["name"]] = row["position"]
    removed = set()
    for home, tasks in positions.items():
        remaining = {tuple(row) for row in await snapshot.rows(_STILL_STORED, (home,))}
        stored = await snapshot.rows(_EVER_STORED, (home,))
        removed |= {(task, name) for task, name in stored if task in tasks and (tasks[task], name) not in remaining}
    return removed


async def files_at_start(snapshot: Snapshot, run_id: str, task: Task) -> tuple[StoredFiles, ...]:
    """Return the artifacts and checkpoints to put into a task's workspace before its first step.

    For a matrix job, `task.name` must be the name of the job, not of the matrix.

    Raise MissingArtifactError if a needed artifact was deleted, or if a required one was never stored.
    """
    found: list[StoredFiles] = []
    absent: set[tuple[str, str]] = set()
    missing: list[FilesFrom] = []
    aliases = JobAliases(task)
    for wanted in task.files:
        sources = await sources_of(snapshot, run_id, wanted.task, wanted.artifact)
        absent |= {(source.task, source.artifact) for source in sources if not source.bundle}
        if wanted.keeps_paths:  # the files of all producing jobs are merged at their original paths
            files = await merged_files(snapshot, run_id, task.name, sources, f"{wanted.task}.{wanted.artifact}")
        else:
            files = [_in_directory(wanted.directory, source, aliases) for source in sources if source.bundle]
        found += files
        if wanted.is_required and not files:
            missing.append(wanted)
    if absent:
        deleted = absent & await removed_artifacts(snapshot, run_id)
        if deleted:
            raise MissingArtifactError(*min(deleted))
    if missing:
        raise MissingArtifactError(missing[0].task, missing[0].artifact, was_stored=False)
    for artifact in task.artifacts:
        if artifact.is_resumed:
            bundle = await snapshot.value(_LATEST_CHECKPOINT, (run_id, task.name, artifact.name, _RETRIES_SEARCHED_MAX))
            if bundle is not None:
                found.append(StoredFiles(directory="", bundle=str(bundle)))  # "" keeps the files' original paths
    return tuple(found)


def _in_directory(directory: str, source: ArtifactSource, aliases: JobAliases) -> StoredFiles:
    """Place an artifact in `directory`, with one subdirectory for each matrix job or item that it comes from.

    Up to 0.5.0, a job's directory could have a hidden name, which starts with a dot. If the task mentions such a name,
    the alias is the path with that name, where the agent creates a link. Otherwise the alias is "".
    """
    path = posixpath.join(directory, *(directory_of_leg(matrix, job) for matrix, job, _ in source.jobs))
    alias = posixpath.join(directory, *(aliases.alias_of(matrix, job) for matrix, job, _ in source.jobs))
    return StoredFiles(directory=path or ".", bundle=source.bundle, alias="" if alias == path else alias)


# Finds a checkpoint stored by an earlier attempt, or by an earlier run in the chain of retries.
# ?1 is the run, ?2 the task's name, ?3 the artifact's name, and ?4 how many retries to go back at most. `tried` lists
# the run itself with the `age` 0, the run that it retries with the age 1, and so on. The lowest age wins.
_LATEST_CHECKPOINT: Final = """
WITH RECURSIVE tried (run_id, age) AS (
  SELECT ?1, 0 UNION ALL SELECT run.retry_of, age + 1 FROM tried JOIN run ON run.id = tried.run_id
  WHERE run.retry_of IS NOT NULL AND age < ?4)
SELECT artifact.bundle
FROM tried JOIN task ON task.run_id = tried.run_id AND task.name = ?2
JOIN artifact ON artifact.run_id = task.run_id AND artifact.position = task.position AND artifact.name = ?3
ORDER BY tried.age LIMIT 1
"""
_RETRIES_SEARCHED_MAX: Final = 100


# Each task's "home" is the run that executed it. If a retry or `reuse` took the result from an earlier run, `kept_from`
# is that run, and `kept_position` is the task's position there.
_HOMES: Final = """
SELECT name, COALESCE(kept_position, position) AS position, COALESCE(kept_from, run_id) AS home
FROM task WHERE run_id = ?
"""
# Selects the task name and the artifact name of every artifact that a run has stored, even if it is deleted by now.
_EVER_STORED: Final = """
SELECT DISTINCT json_extract(fields, '$.task'), json_extract(fields, '$.name')
FROM event WHERE run_id = ? AND kind = 'artifact_stored'
"""
_STILL_STORED: Final = "SELECT position, name FROM artifact WHERE run_id = ?"


# --- uploads ---


class StoringAttempt(Frozen):
    """A running attempt that downloads or uploads artifacts or caches, with the facts that determine which caches it
    may use, such as its pipeline and Git ref.
    """

    run_id: str
    position: int
    project: str
    pipeline: str
    is_untrusted: bool
    stranger: str = ""  # this and the next three fields define the scope of the caches; see `CacheOwner`
    action: str = ""
    repository_id: str = ""
    git_ref: str = ""


async def storing_attempt(snapshot: Snapshot, attempt_id: str, fence: int, agent_id: str | None) -> StoringAttempt:
    """Load the attempt for which an agent wants to upload or download artifacts or caches.

    Raise PistageError `stale_fence` unless the attempt is still running on the agent `agent_id`. Pass None as
    `agent_id` if the request uses the cluster token, which allows access on behalf of any agent.
    """
    row = await snapshot.row(_ATTEMPT, (attempt_id, fence, agent_id))
    if row is None or State(row["state"]).is_terminal:
        raise PistageError(Code.STALE_FENCE, "this attempt has ended, as far as the masters know")
    [owner_row] = await snapshot.rows(OWNER_OF_ATTEMPT, (attempt_id,))
    owner = cache_owner(tuple(owner_row))
    return StoringAttempt(run_id=row["run_id"], position=row["position"], **asdict(owner))


# ?1 is the attempt's id, ?2 its fencing token, and ?3 the agent's id, or NULL to accept any agent.
_ATTEMPT: Final = """
SELECT attempt.state, attempt.run_id, attempt.position FROM attempt
WHERE attempt.id = ?1 AND attempt.fence = ?2 AND attempt.agent_id = COALESCE(?3, attempt.agent_id)
"""


async def artifact_bytes(snapshot: Snapshot, attempt: StoringAttempt, name: str) -> int:
    """Return how many bytes of artifacts a run has, to check an upload against the run's size limit.

    `attempt` is about to upload the artifact `name`. An earlier version of that artifact is not counted, because the
    upload replaces that version.
    """
    return int(await snapshot.value(_BYTES_OF_OTHER_ARTIFACTS, (attempt.run_id, attempt.position, name)))


# The parameters are the run's id, and the task's position and the name of the artifact to leave out. A stored checkout
# and an uploaded working tree are kept as artifacts too, but do not count.
_BYTES_OF_OTHER_ARTIFACTS: Final = f"""
SELECT TOTAL(size) FROM artifact WHERE run_id = ? AND NOT (position = ? AND name = ?)
AND NOT {IS_CHECKOUT} AND NOT {IS_TREE}
"""


async def unstored(
    snapshot: Snapshot, run_id: str, uploads: Mapping[tuple[str, str], int]
) -> dict[tuple[str, str], int]:
    """Return those of a run's artifact `uploads` that are still in progress.

    An upload is in progress if its attempt is running and its artifact is not stored yet. `uploads` and the result both
    map (attempt id, artifact name) to the upload's size.
    """
    if not uploads:
        return {}
    running = {row["id"] for row in await snapshot.rows(_RUNNING_ATTEMPTS, (run_id,))}
    stored = {(row["attempt_id"], row["name"]) for row in await snapshot.rows(_STORED_ARTIFACTS, (run_id,))}
    return {
        (attempt_id, name): size
        for (attempt_id, name), size in uploads.items()
        if attempt_id in running and (attempt_id, name) not in stored
    }


_RUNNING_ATTEMPTS: Final = "SELECT id FROM attempt WHERE run_id = ? AND finished_at IS NULL"
_STORED_ARTIFACTS: Final = "SELECT attempt_id, name FROM artifact WHERE run_id = ?"


async def is_recorded(snapshot: Snapshot, run_id: str, event: ArtifactStored) -> bool:
    """Return whether the cluster state already has the artifact whose upload `event` reports.

    A later version of the same artifact also counts.
    """
    parameters = (run_id, event.attempt_id, event.name, event.bundle, event.at)
    return await snapshot.row(_IS_RECORDED, parameters) is not None


# The parameters are the run's id, the attempt's id, and the name, bundle and time of the reported artifact.
_IS_RECORDED: Final = """
SELECT 1 FROM artifact WHERE run_id = ? AND attempt_id = ? AND name = ? AND (bundle = ? OR at >= ?)
"""


async def storing_since(snapshot: Snapshot) -> int | None:
    """Return the start of the oldest running attempt that can upload artifacts or caches, or None.

    The start is the time at which the attempt was assigned to its agent.
    """
    since: int | None = await snapshot.value(_OLDEST_STORING_ATTEMPT, (f'"{Feature.FILES}"', f'"{Feature.BUILD}"'))
    return since


# `demand` is JSON with the agent features that a task needs. The parameters are two feature names in quotes.
_OLDEST_STORING_ATTEMPT: Final = """
SELECT MIN(attempt.assigned_at) FROM task JOIN attempt ON attempt.id = task.attempt_id
WHERE task.state = 'running' AND (instr(task.demand, ?) OR instr(task.demand, ?))
"""


# --- titles and expiry of artifacts ---


async def artifact_title(snapshot: Snapshot, key: ArtifactKey) -> str:
    """Return the command-line arguments with which a user can name an artifact in `pistage artifact rm`: `pipeline#42
    task/artifact`, quoted for a shell.

    Return "" if the artifact was deleted.
    """
    row = await snapshot.row(_TITLE, (key.run_id, key.position, key.name))
    if row is None:
        return ""
    run = f"{row['run']}#{row['number']}"
    if key.name == UPLOADED_TREE:
        return f"the working tree of {run} (remove it with `pistage rm {shlex.quote(run)}`)"
    return shlex.join([run, f"{row['task']}/{key.name}"])


_TITLE: Final = f"""
SELECT run.name AS run, run.number, {ARTIFACT_TASK} AS task FROM run JOIN artifact ON artifact.run_id = run.id
WHERE run.id = ? AND artifact.position = ? AND artifact.name = ?
"""


async def expired_artifacts(snapshot: Snapshot, now: int) -> list[ArtifactKey]:
    """Return the artifacts whose `keep` period has expired, in finished runs that are neither pinned nor needed by
    other runs.
    """
    rows = await snapshot.rows(_EXPIRED, (now, limits.STORED_REMOVALS_MAX))
    return [_artifact_key(row) for row in rows]


def _artifact_key(row: Row) -> ArtifactKey:
    return ArtifactKey(run_id=row["run_id"], position=row["position"], name=row["name"])


# The parameters are the current time and the limit. `ARE_LOGS_NEEDED` protects artifacts as well as logs. It holds if
# a pinned or unfinished run uses a task of their run, or their run deployed a release that a rollback may return to.
_EXPIRED: Final = f"""
SELECT artifact.run_id, artifact.position, artifact.name FROM artifact JOIN run ON run.id = artifact.run_id
WHERE artifact.kept_until <= ? AND run.finished_at IS NOT NULL AND run.is_pinned = 0 AND NOT {ARE_LOGS_NEEDED}
ORDER BY artifact.kept_until, artifact.run_id, artifact.position, artifact.name LIMIT ?
"""


# --- caches ---


async def is_manual(snapshot: Snapshot, run_id: str) -> bool:
    """Return whether a run is a manual run of a repository, which stores no caches."""
    return await snapshot.row("SELECT 1 FROM run WHERE id = ? AND git_event = 'manual'", (run_id,)) is not None


async def best_cache(
    snapshot: Snapshot, attempt: StoringAttempt | CacheOwner, key: str, files_hash: str, older_than: str | None = None
) -> Row | None:
    """Choose the stored cache to restore for an attempt, or return None.

    An exact match has the same `files_hash`, the hash of the files that the cache key depends on. The fallback is the
    newest cache with the same key and paths.

    Caches from runs with the same ref and trust level as the attempt are preferred. An untrusted run can also read
    trusted caches, and any ref can also read the caches of the default branch.

    Caches stored by older agents do not record their paths. They are offered for any paths, and the agent checks
    whether they match.

    `older_than` is the id of an attempt. It excludes the caches that other runs have saved since its assignment. Those
    may be newer than its checkout, so a build tool would take outdated files in them for up to date.
    """
    parameters = BEST_CACHE.parameters(
        project=attempt.project,
        pipeline=attempt.pipeline,
        is_untrusted=attempt.is_untrusted,
        stranger=attempt.stranger,
        action=attempt.action,
        repository_id=attempt.repository_id,
        git_ref=attempt.git_ref,
        key=key,
        files_hash=files_hash,
        older_than=older_than,
    )
    return await snapshot.row(BEST_CACHE.sql, parameters)


async def caches(
    snapshot: Snapshot,
    project: str,
    *,
    pipeline: str | None,
    key: str | None,
    after: Sequence[object],
    limit: int,
    repository: str | None = None,
    ref: str | None = None,
) -> list[Row]:
    """Return a page of a project's caches and reusable task results, ordered by cache key.

    The leading columns of each row are its sort key. Pass those of the last row as `after` to get the next page, or an
    empty sequence for the first page.
    """
    start = after or (project, *_BEFORE_ALL)
    parameters = CACHE_PAGE.parameters(
        **dict(zip(PAGE_START, start, strict=True)),
        project=project,
        pipeline=pipeline,
        key=key,
        repository=repository,
        ref=ref,
        limit=limit,
    )
    return await snapshot.rows(CACHE_PAGE.sql, parameters)


# Values that sort before every cache, for the columns of `CACHE_KEY` after the project. The -1 is for `is_untrusted`,
# which is 0 or 1. The other columns hold text.
_BEFORE_ALL: Final = ("", -1, "", "", "", "", "", "")


async def cache_bytes(snapshot: Snapshot) -> int:
    """Return the total size of all caches in bytes."""
    return int(await snapshot.value("SELECT TOTAL(size) FROM cache"))


async def cache_count(snapshot: Snapshot) -> int:
    """Return the number of caches in the cluster."""
    return int(await snapshot.value("SELECT COUNT(*) FROM cache"))


async def least_used_caches(snapshot: Snapshot, size: int, *, count: int = 0, unused_since: int = 0) -> list[CacheKey]:
    """Choose caches to evict, least recently used first.

    Enough are chosen to free `size` bytes and to remove `count` caches. Caches that have not been used after the time
    `unused_since` are chosen as well. For each of the three, 0 asks for no eviction.

    Caches of untrusted runs go first, so that they cannot displace trusted ones. Next come the caches of the project
    that uses the most.
    """
    found: list[CacheKey] = []
    must_free_bytes = size > 0
    is_within_limits = not must_free_bytes and count <= 0
    # `EVICTION_ORDER` sorts all caches, so skip it if there is nothing to evict.
    if is_within_limits and await snapshot.row(_IS_UNUSED, (unused_since,)) is None:
        return found
    bytes_to_free = size
    parameters = EVICTION_ORDER.parameters(
        unused_since=unused_since, counts_bytes=must_free_bytes, limit=limits.STORED_REMOVALS_MAX
    )
    for row in await snapshot.rows(EVICTION_ORDER.sql, parameters):
        has_enough = bytes_to_free <= 0 and len(found) >= count
        if has_enough and row["used_at"] > unused_since:
            break
        bytes_to_free -= row["size"]
        found.append(cache_key(row))
    return found


# Finds any cache that has not been used after the given time.
_IS_UNUSED: Final = "SELECT 1 FROM cache WHERE used_at <= ? LIMIT 1"


def cache_key(row: Row) -> CacheKey:
    """Build a `CacheKey` from a cache's row."""
    return CacheKey(
        project=row["project"],
        pipeline=row["pipeline"],
        is_untrusted=bool(row["is_untrusted"]),
        key=row["key"],
        files_hash=row["files_hash"],
        stranger=row["stranger"],
        action=row["action"],
        repository_id=row["repository_id"],
        git_ref=row["git_ref"],
    )


async def cache_hashes(snapshot: Snapshot, project: str, key: str) -> list[str]:
    """Return the hashes that identify the stored versions of the cache named `key`, newest first.

    Each hash covers the contents of the files that the cache depends on, such as a lock file.
    """
    sql = "SELECT DISTINCT files_hash FROM cache WHERE project = ? AND key = ? ORDER BY at DESC"
    return [files_hash for (files_hash,) in await snapshot.rows(sql, (project, key))]


# --- bundles ---


async def bundle_names(snapshot: Snapshot, after: str, count: int) -> list[str]:
    """Return a page of the distinct bundles that artifacts and caches refer to, in order."""
    return [name for (name,) in await snapshot.rows(_BUNDLE_NAMES, (after, count))]


async def stored_bundles(snapshot: Snapshot, names: Sequence[str]) -> dict[str, int | None]:
    """Map those of the bundles that are in use to the time of their newest artifact; None if only caches use them."""
    return {name: at for name, at in await snapshot.rows(_STORED_BUNDLES, (json.dumps(names),))}  # noqa: C416 - rows are no tuples


# ?1 is the name after which the page starts, and ?2 the size of the page.
_BUNDLE_NAMES: Final = """
SELECT bundle FROM artifact WHERE bundle > ?1 UNION SELECT bundle FROM cache WHERE bundle > ?1 ORDER BY 1 LIMIT ?2
"""
# The parameter is a JSON list of bundle names, and `value` is one of them. `at` is NULL if no artifact uses the bundle.
_STORED_BUNDLES: Final = """
SELECT value, (
  SELECT at FROM artifact INDEXED BY artifact_by_bundle WHERE bundle = value ORDER BY run_id DESC LIMIT 1) AS at
FROM json_each(?) WHERE at IS NOT NULL OR EXISTS (SELECT 1 FROM cache WHERE bundle = value)
"""
