"""Stores the metadata of run artifacts and pipeline caches. Their contents are in files on the masters.

A "bundle" is the name under which the masters store those contents. A bundle that is stored or removed here is appended
to `tx.bundles`, so that each master can update its index of the files in use. The table `head` has a row for each
branch, tag and pull request of a repository.

An artifact's `keep` period is `keep_ms`, and ends at `kept_until`. Without one, it is deleted with its run's logs.
`ARTIFACT_TASK` is the SQL for the name of the task that stored it.

A cache's owner (`CacheOwner`) is the project, pipeline, ref and trust level whose tasks share it.

A task's result can only be reused while its artifacts exist. After a deletion, `task_results.forget_incomplete`
therefore stops later runs from reusing it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, assert_never

from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.machine import task_results
from pistage.core.machine.history.details import ARTIFACT_TASK
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.runs import stored_bytes
from pistage.core.machine.runs.cache_owners import OWNER_OF_ATTEMPT, cache_owner
from pistage.core.machine.runs.debug_marks import load_mark
from pistage.core.model import INSTANT_MAX
from pistage.core.plans.build_storage import IMAGE_ARTIFACT, LAYERS_KEY
from pistage.core.plans.git import STORED_CHECKOUT
from pistage.value import astuple

#: SQL condition: `artifact` is a checkout that is stored for rollbacks. Users can neither list nor download it.
IS_CHECKOUT: Final = f"artifact.name GLOB '{STORED_CHECKOUT}*'"
#: SQL condition: `artifact` is a built image. It is hidden too, because it may hold secrets and private base images.
IS_IMAGE: Final = f"artifact.name GLOB '{IMAGE_ARTIFACT}*'"
# Copies the stored checkouts of an earlier run (?2) to a new run (?1), provided that the new run is a rollback.
_COPY_CHECKOUTS: Final = f"""
INSERT INTO artifact (run_id, position, name, attempt_id, bundle, files, size, at, kept_until, task_name)
SELECT ?1, position, name, attempt_id, bundle, files, size, at, kept_until, {ARTIFACT_TASK} FROM artifact
WHERE run_id = ?2 AND {IS_CHECKOUT} AND EXISTS (SELECT 1 FROM deployment WHERE run_id = ?1 AND is_rollback)
"""
# Inserts or replaces an artifact of the task that an attempt belongs to. The parameters, in order:
# - The first six fill the columns name, bundle, files, size, at and kept_until.
# - The one in `IIF` is `keep_ms`. It is stored only for a task with `reuse`, because each reuse restarts that period.
# - The one in `WHERE` is the attempt's id. That attempt supplies run_id, position and attempt_id.
_PUT_ARTIFACT: Final = """
INSERT INTO artifact (run_id, position, name, attempt_id, bundle, files, size, at, kept_until, keep_ms)
SELECT run_id, position, ?, id, ?, ?, ?, ?, ?, IIF(reuse_state IS NULL, NULL, ?)
FROM attempt JOIN task USING (run_id, position) WHERE id = ?
ON CONFLICT (run_id, position, name) DO UPDATE
SET attempt_id = excluded.attempt_id, bundle = excluded.bundle, files = excluded.files, size = excluded.size,
    at = excluded.at, kept_until = excluded.kept_until
"""
# The artifact that a new upload would replace. The parameters are the uploading attempt's id and the artifact's name.
_REPLACED_ARTIFACT: Final = """
SELECT size, bundle FROM artifact
WHERE (run_id, position) = (SELECT run_id, position FROM attempt WHERE id = ?) AND name = ?
"""
# The parameters are the run's id, the task's position and the artifact's name, and then ?4: the time by which the
# artifact must have expired, or 0 to remove it regardless.
_REMOVE_ARTIFACT: Final = f"""
DELETE FROM artifact WHERE run_id = ? AND position = ? AND name = ? AND (?4 = 0 OR kept_until <= ?4)
RETURNING size, bundle, {ARTIFACT_TASK}
"""
#: The primary key of `cache`: the fields of `CacheOwner`, plus `key` and `files_hash`. `stranger` keeps the caches of
#: different external contributors apart, and is "" for a trusted run.
CACHE_KEY: Final = "project, pipeline, is_untrusted, stranger, action, repository_id, git_ref, key, files_hash"
_PUT_CACHE: Final = f"""
INSERT INTO cache ({CACHE_KEY}, run_id, bundle, files, size, at, used_at)
VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
ON CONFLICT ({CACHE_KEY}) DO UPDATE
SET run_id = excluded.run_id, bundle = excluded.bundle, files = excluded.files, size = excluded.size,
    at = excluded.at, used_at = excluded.used_at
"""
_CACHE: Final = f"WHERE ({CACHE_KEY}) = (?, ?, ?, ?, ?, ?, ?, ?, ?)"
_IS_MANUAL: Final = "SELECT 1 FROM run WHERE id = ? AND git_event = 'manual'"
_MARK_HEAD: Final = "UPDATE head SET may_have_caches = 1 WHERE repository_id = ? AND ref = ?"
# Makes agents discard their own copies of the build layers of a ref.
_DISCARD_AGENT_LAYERS: Final = "UPDATE head SET layers_removed_at = ? WHERE repository_id = ? AND ref = ?"
# Selects a row if the owner of a cache still exists. ?1 is the repository's id, and ?2 is the ref. The caches of
# `pistage run --remote` have the ref ''. For those, the second SELECT requires only that the repository exists.
_STILL_EXISTS: Final = """
SELECT 1 FROM head WHERE repository_id = ?1 AND ref = ?2 UNION ALL SELECT 1 FROM repository WHERE id = ?1 AND ?2 = ''
"""


def store_artifact(tx: Transaction, event: c.ArtifactStored, *, run_id: str, task: str) -> None:
    """Record an artifact that a running attempt has uploaded.

    If an earlier attempt of the task stored an artifact with the same name, the new artifact replaces the old one.
    """
    kept_until = None if event.keep_ms is None else min(tx.at + event.keep_ms, INSTANT_MAX)
    replaced_bytes = _release(tx, tx.db.execute(_REPLACED_ARTIFACT, (event.attempt_id, event.name)))
    row = (event.name, event.bundle, event.files, event.size, tx.at, kept_until, event.keep_ms, event.attempt_id)
    tx.db.execute(_PUT_ARTIFACT, row)
    tx.bundles.append(event.bundle)
    if _is_checkout(tx, event.name):  # it is hidden from users, so it is neither counted nor reported as an event
        return
    stored_bytes.count_for_run(tx, run_id, event.size - replaced_bytes)
    tx.record(
        run_id,
        "artifact_stored",
        task=task,
        attempt=event.attempt_id,
        name=event.name,
        files=event.files,
        size=event.size,
    )


def copy_checkouts(tx: Transaction, command: c.RetryRun) -> None:
    """Give a rollback the stored checkouts of the run that it repeats, so that it can be rolled back to in turn."""
    if command_version(tx.db) >= versions.STORED_CHECKOUTS_SINCE:
        tx.db.execute(_COPY_CHECKOUTS, (command.run_id, command.retry_of))


def store_cache(tx: Transaction, event: c.CacheStored, *, run_id: str) -> None:
    """Record a cache that a task has uploaded, so that later runs can restore the cache.

    Nothing is recorded if a user may have influenced the cache without a commit: by opening a debug shell, which
    `load_mark` reports, or by choosing the inputs of a run with the Git event 'manual'. Nor is anything recorded if the
    run's Git ref or repository was deleted.
    """
    if load_mark(tx.db, run_id) is not None or tx.db.execute(_IS_MANUAL, (run_id,)).fetchone():
        return
    owner = cache_owner(tx.db.execute(OWNER_OF_ATTEMPT, (event.attempt_id,)).fetchone())
    if owner.repository_id and not tx.db.execute(_STILL_EXISTS, (owner.repository_id, owner.git_ref)).fetchone():
        return
    cache_key = (*astuple(owner), event.key, event.files_hash)
    replaced_bytes = _release(tx, tx.db.execute(f"SELECT size, bundle FROM cache {_CACHE}", cache_key))
    tx.db.execute(_PUT_CACHE, (*cache_key, run_id, event.bundle, event.files, event.size, tx.at, tx.at))
    # Tell `task_results` that the ref has caches, because a cache can influence a result that later runs reuse. Build
    # layers are exempt. They can only influence an image's digest, which already decides whether a result is reused.
    if not _is_layers(tx, event.files_hash):
        tx.db.execute(_MARK_HEAD, (owner.repository_id, owner.git_ref))
    tx.bundles.append(event.bundle)
    stored_bytes.count(tx, owner.project, event.size - replaced_bytes, is_untrusted=owner.is_untrusted)


def remove_caches_of(tx: Transaction, project: str, repository_id: str, ref: str | None = None) -> None:
    """Remove the caches of a repository, or of one of its refs."""
    sql = "DELETE FROM cache WHERE repository_id = ? AND git_ref = COALESCE(?, git_ref) AND is_untrusted = ?"
    for is_untrusted in (False, True):
        deleted = tx.db.execute(f"{sql} RETURNING size, bundle", (repository_id, ref, is_untrusted))
        freed_bytes = _release(tx, deleted)
        stored_bytes.count(tx, project, -freed_bytes, is_untrusted=is_untrusted)


def delete_artifacts_with_logs(tx: Transaction, run_id: str) -> None:
    """Delete the artifacts of a run whose logs are being deleted, except those with their own `keep` period."""
    deleted = tx.db.execute(
        "DELETE FROM artifact WHERE run_id = ? AND kept_until IS NULL RETURNING size, bundle", (run_id,)
    )
    freed_bytes = _release(tx, deleted)
    stored_bytes.count_for_run(tx, run_id, -freed_bytes)
    task_results.forget_incomplete(tx, run_id)


def carry_out(tx: Transaction, command: c.FileCommand) -> dict[str, object]:
    """Delete artifacts or caches, or record that caches were used."""
    match command:
        case c.RemoveArtifacts():
            return _remove_artifacts(tx, command)
        case c.UseCaches():
            used = [(tx.at, *_cache_key(key)) for key in command.keys]
            tx.db.executemany(f"UPDATE cache SET used_at = ? {_CACHE}", used)
            return {}
        case c.RemoveCaches():
            return _remove_caches(tx, command)
        case _:
            assert_never(command)


def _remove_artifacts(tx: Transaction, command: c.RemoveArtifacts) -> dict[str, object]:
    removed = 0
    for key in command.keys:
        deleted = tx.db.execute(_REMOVE_ARTIFACT, (key.run_id, key.position, key.name, command.expired_by)).fetchall()
        for size, bundle, task in deleted:
            tx.bundles.append(bundle)
            removed += 1
            if _is_checkout(tx, key.name):
                continue
            stored_bytes.count_for_run(tx, key.run_id, -size)
            task_results.forget_incomplete(tx, key.run_id, key.position)
            tx.record(key.run_id, "artifact_removed", task=task, name=key.name, reason=command.reason)
    return {"removed": removed}


def _is_checkout(tx: Transaction, name: str) -> bool:
    """Return whether an artifact is a stored checkout. Always False while some master is too old to support that."""
    return name.startswith(STORED_CHECKOUT) and command_version(tx.db) >= versions.STORED_CHECKOUTS_SINCE


def _is_layers(tx: Transaction, files_hash: str) -> bool:
    """Return whether a cache holds a build's layers. Always False while some master is too old to support that."""
    return files_hash.startswith(LAYERS_KEY) and command_version(tx.db) >= versions.STORED_IMAGES_SINCE


def _remove_caches(tx: Transaction, command: c.RemoveCaches) -> dict[str, object]:
    removed = 0
    for key in command.keys:
        if key.is_result:  # a reusable task result, whose reuse key is in `files_hash`
            removed += task_results.forget_key(tx, key.files_hash, key.git_ref)
            continue
        deleted = tx.db.execute(f"DELETE FROM cache {_CACHE} RETURNING size, bundle", _cache_key(key)).fetchall()
        removed += len(deleted)
        if _is_layers(tx, key.files_hash):
            tx.db.execute(_DISCARD_AGENT_LAYERS, (tx.at, key.repository_id, key.git_ref))
        freed_bytes = _release(tx, deleted)
        stored_bytes.count(tx, key.project, -freed_bytes, is_untrusted=key.is_untrusted)
    return {"removed": removed}


def _release(tx: Transaction, rows: Iterable[tuple[int, str]]) -> int:
    """Report the bundles of artifacts or caches that are being removed, and return their total size."""
    total = 0
    for size, bundle in rows:
        tx.bundles.append(bundle)
        total += size
    return total


def _cache_key(key: c.CacheKey) -> tuple[object, ...]:
    owner = (key.project, key.pipeline, key.is_untrusted, key.stranger, key.action, key.repository_id, key.git_ref)
    return *owner, key.key, key.files_hash
