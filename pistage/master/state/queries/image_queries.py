"""Queries for the built images and layer caches that the masters store.

Both are stored as a `bundle`, a set of files that is named by a digest. Trusted and untrusted runs never share them,
and neither do the untrusted runs of different external contributors (`stranger`).

An agent uploads a built image only if a later task may use it. `dependents` finds those later tasks, and
`may_name_images` and `runs_image` examine each. In both, `builder` is the name of the task that builds the image.
"""

from __future__ import annotations

import json
from sqlite3 import Row
from typing import Final

from pistage.core.definition.templates.runtime_expressions import paths_read_by
from pistage.core.machine.runs.artifacts_and_caches import CACHE_KEY, IS_IMAGE
from pistage.core.machine.runs.matrix import ORIGINAL_TASK
from pistage.core.plans.build_storage import LAYERS_KEY, OWN_REF, image_artifact
from pistage.core.plans.git import BRANCHES
from pistage.core.plans.plan import Task
from pistage.core.plans.runtime_expressions import LateKind
from pistage.errors import Code, PistageError
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.file_queries import StoringAttempt
from pistage.master.state.queries.named_query import NamedQuery
from pistage.wire.stored_files import FoundImage

# The images of a run. Images are stored as artifacts, and `IS_IMAGE` recognizes them by name. `ORIGINAL_TASK` is the
# pair (run id, position) of the task, or of the earlier task whose result it has taken over.
_OF_RUN: Final = f"""
SELECT artifact.name, bundle FROM task JOIN artifact ON (artifact.run_id, artifact.position) = {ORIGINAL_TASK}
WHERE task.run_id = ? AND {IS_IMAGE}
"""
# The newest image of the project that was built with the asking run's trust. In SQLite, `CROSS JOIN` is an ordinary
# join that fixes the order in which the tables are read.
_OF_PROJECT: Final = NamedQuery(f"""
SELECT bundle FROM artifact INDEXED BY artifact_by_image CROSS JOIN run ON run.id = artifact.run_id
WHERE artifact.name = :name AND {IS_IMAGE} AND project = :project
  AND IIF(is_untrusted, :is_untrusted AND stranger = :stranger, NOT :is_untrusted)
ORDER BY artifact.run_id DESC LIMIT 1
""")

# All layer caches have the same `key`, and `files_hash` tells them apart. It starts with "build-layers-" and a hash
# that identifies the build's secrets. If it contains the marker `OWN_REF`, no other ref may read the cache.
# `instr(a, b) = 1` means that `a` starts with `b`.
_LAYERS: Final = NamedQuery(f"""
SELECT {CACHE_KEY}, bundle, used_at, run_id FROM cache
WHERE (project, pipeline, is_untrusted, stranger, action, repository_id, key)
    = (:project, :pipeline, :is_untrusted, :stranger, :action, :repository_id, '{LAYERS_KEY}')
  AND git_ref IN (:git_ref, (SELECT '{BRANCHES}' || default_branch FROM repository WHERE id = :repository_id))
  AND instr(files_hash, :required_prefix) = 1
  AND (git_ref = :git_ref OR NOT instr(files_hash, '{OWN_REF}'))
ORDER BY files = 0, instr(files_hash, :preferred_prefix) = 1 DESC, git_ref = :git_ref DESC, at DESC, files_hash
""")

# The rest of the SQL finds the dependents of an attempt's task. A task can be a job of a matrix (`leg_of`), or a member
# of a call (`call_of`), which adds another pipeline's tasks to the run. A call with a matrix adds several copies of
# them, called "items". A run can have very many jobs and items, so the query reads only two sets of tasks,
# `initial_task` and `task_of_item`. Each other task is a copy, for which its matrix or call stands.

# 1 for a task that was copied for an item. It is NULL if the task's `spec` has no `item`, so negate it with `IS NOT 1`.
_IS_OF_ITEM: Final = "IIF(call_of IS NOT NULL AND leg_of IS NULL, json_extract(spec, '$.item') > 0, 0)"

# The task of the attempt with the given id, followed by the matrix and the calls around it, from the inside out.
_ANCESTORS: Final = f"""ancestor (run_id, position, name, parent, is_of_item) AS (
  SELECT run_id, position, name, COALESCE(leg_of, call_of), {_IS_OF_ITEM}
  FROM attempt JOIN task USING (run_id, position) WHERE attempt.id = ?
  UNION ALL SELECT run_id, task.position, task.name, call_of, {_IS_OF_ITEM}
  FROM ancestor JOIN task USING (run_id) WHERE task.position = parent)"""

# The tasks that existed when the run was created. Jobs and items are added later, at higher positions, so this counts
# up from position 0 and stops at the first of them. The outermost ancestor only supplies the run's id.
_INITIAL_TASKS: Final = f"""initial_task (run_id, position) AS (
  SELECT run_id, 0 FROM ancestor WHERE parent IS NULL
  UNION ALL SELECT run_id, task.position FROM initial_task CROSS JOIN task USING (run_id)
  WHERE task.position = initial_task.position + 1 AND leg_of IS NULL AND {_IS_OF_ITEM} IS NOT 1)"""

# The tasks in the same item as the attempt's task: the ancestors that belong to an item, and the tasks within them.
_TASKS_OF_ITEM: Final = """task_of_item (run_id, position) AS (
  SELECT run_id, position FROM ancestor WHERE is_of_item
  UNION SELECT run_id, task.position FROM task_of_item CROSS JOIN task INDEXED BY task_member USING (run_id)
  WHERE call_of = task_of_item.position AND leg_of IS NULL)"""

# A task's dependencies. Creating a call's items replaces its column `needs`, so the original is read from `spec`.
_NEEDS: Final = "IIF(call_kind = 'items', json_extract(spec, '$.needs'), needs)"

# The tasks that need an ancestor, and that the plan does not skip. For example, if the attempt runs one job of the
# matrix `build`, the query finds each task with `needs: [build]`.
_DEPENDENTS: Final = f"""
WITH RECURSIVE {_ANCESTORS},
{_INITIAL_TASKS},
{_TASKS_OF_ITEM}
SELECT ancestor.name, spec
FROM (SELECT run_id, position FROM initial_task UNION ALL SELECT run_id, position FROM task_of_item)
CROSS JOIN task USING (run_id, position) CROSS JOIN ancestor
WHERE is_skip_planned IS NOT 1 AND ancestor.name IN (SELECT value FROM json_each({_NEEDS}))
"""


async def images_of_run(snapshot: Snapshot, run_id: str) -> dict[str, str]:
    """Return the bundles of the images that a run has built or carried over, keyed by artifact name."""
    return {row["name"]: row["bundle"] for row in await snapshot.rows(_OF_RUN, (run_id,))}


async def find_image(snapshot: Snapshot, attempt: StoringAttempt, digest: str) -> FoundImage:
    """Return an image of the attempt's run, or one without secrets that has the same project and trust.

    Raises PistageError `not_found`, which does not reveal whether another owner has the image.
    """
    bundles_of_run = await images_of_run(snapshot, attempt.run_id)
    # A "private" image was built with secrets. Only its own run may use it.
    shared_name = image_artifact(digest, is_private=False)
    private_name = image_artifact(digest, is_private=True)
    if bundle := bundles_of_run.get(private_name):
        return FoundImage(bundle=bundle, is_private=True)
    bundle = bundles_of_run.get(shared_name)
    if not bundle:
        parameters = _OF_PROJECT.parameters(
            name=shared_name, project=attempt.project, is_untrusted=attempt.is_untrusted, stranger=attempt.stranger
        )
        bundle = await snapshot.value(_OF_PROJECT.sql, parameters)
    if bundle:
        return FoundImage(bundle=bundle, is_private=False)
    why = "it was removed, or another run built it with secrets"
    raise PistageError(Code.NOT_FOUND, f"{why}; build it again, or set `push: true` to keep it in a registry")


async def layers(snapshot: Snapshot, attempt: StoringAttempt, prefix: str, exact: str = "") -> list[Row]:
    """Return the layer caches that an attempt may read and whose `files_hash` has this prefix, best first.

    Caches that have files come before empty ones. Next are those whose `files_hash` starts with `exact`, then those of
    the attempt's own ref, and then the newest.
    """
    parameters = _LAYERS.parameters(
        project=attempt.project,
        pipeline=attempt.pipeline,
        is_untrusted=attempt.is_untrusted,
        stranger=attempt.stranger,
        action=attempt.action,
        repository_id=attempt.repository_id,
        git_ref=attempt.git_ref,
        required_prefix=prefix,
        preferred_prefix=exact,
    )
    return await snapshot.rows(_LAYERS.sql, parameters)


async def dependents(snapshot: Snapshot, attempt_id: str) -> list[Row]:
    """Return a row for each task that needs the attempt's task, or a matrix or call around it.

    `spec` is the plan of the dependent task, and `name` is the entry of its `needs` that matched.
    """
    return await snapshot.rows(_DEPENDENTS, (attempt_id,))


def may_name_images(task: Task, builder: str) -> bool:
    """Return whether `task` can learn the names of the images of `builder`, from its outputs or its artifacts."""
    # The tasks inside a call with a matrix may not exist yet, so assume that they read whatever the call needs.
    if task.call is not None and task.matrix is not None:
        return builder in task.needs
    if any(one.task == builder for one in task.files):
        return True
    # Look for a runtime expression (`late`) that reads anything under `needs.BUILDER` other than its state. The path of
    # `.needs.build.outputs.image` is ("needs", "build", "outputs", "image").
    paths = (path for late in task.late for path in paths_read_by(late.text))
    return any(path[:2] == ("needs", builder) and path[2:] != ("state",) for path in paths)


def runs_image(task: Task, builder: str) -> bool:
    """Return whether `task` starts a container from the output `image` of `builder`."""
    images = [late for late in task.late if late.kind is LateKind.IMAGE]
    paths = (path for image in images for path in paths_read_by(image.text))
    return any(one[:2] == ("needs", builder) and one[-2:] == ("outputs", "image") for one in paths)


# Selects the images of the deployment that the attempt ?1 restores, if that attempt belongs to a rollback. A rollback
# is a retry of its target, and may itself be retried, so `retried` follows `retry_of` to the nearest success of the
# same task. None of these runs is compacted while the rollback is unfinished.
_OF_RESTORED_RELEASE: Final = """
WITH RECURSIVE retried (id, task, distance) AS (
  SELECT run.retry_of, task.name, 1 FROM attempt JOIN task USING (run_id, position)
  CROSS JOIN run ON run.id = task.run_id
  CROSS JOIN deployment ON deployment.run_id = run.id AND deployment.position = COALESCE(task.leg_of, task.position)
  WHERE attempt.id = ?1 AND deployment.is_rollback
  UNION ALL
  SELECT run.retry_of, retried.task, distance + 1 FROM retried CROSS JOIN run ON run.id = retried.id)
SELECT attempt.images FROM retried CROSS JOIN task ON task.run_id = retried.id AND task.name = retried.task
CROSS JOIN attempt ON attempt.run_id = task.run_id AND attempt.position = task.position
WHERE attempt.state = 'succeeded' ORDER BY distance, attempt.number DESC LIMIT 1
"""


async def digests_of_release(snapshot: Snapshot, attempt_id: str) -> dict[str, str]:
    """Return the digest of each image in the release that an attempt restores. Only a rollback has such a release."""
    images = json.loads(await snapshot.value(_OF_RESTORED_RELEASE, (attempt_id,)) or "{}")
    return {name: digest for name, (digest, _is_shared) in images.items() if digest}
