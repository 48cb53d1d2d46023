"""Queries for the built images and layer caches that the masters store.

A `bundle` is the digest that identifies stored files. A run is untrusted if an external contributor may have caused it,
and the column `stranger` names that contributor. A "call" is a task that adds another pipeline's tasks to the run. A
call with a matrix adds several copies of them, called "items".

An agent uploads a built image only if a later task may use it. `dependents` finds those later tasks, and
`may_name_images` and `runs_image` examine each. In both, `builder` is the name of the task that builds the image.
"""

from __future__ import annotations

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
from pistage.wire.stored_files import FoundImage

# The images of a run. Images are stored as artifacts, and `IS_IMAGE` recognizes them by name. `ORIGINAL_TASK` is the
# pair (run id, position) of the task, or of the earlier task whose result it has taken over.
_OF_RUN: Final = f"""
SELECT artifact.name, bundle FROM task JOIN artifact ON (artifact.run_id, artifact.position) = {ORIGINAL_TASK}
WHERE task.run_id = ? AND {IS_IMAGE}
"""
# The newest image with the artifact name ?1 that a run of the project ?2 has built with the asking run's trust.
# ?3 is whether the asking run is untrusted, and ?4 is its external contributor. The IIF offers an untrusted run's image
# only to untrusted runs of the same contributor, and a trusted run's image only to trusted runs.
# In SQLite, `CROSS JOIN` is an ordinary join that fixes the order in which the tables are read.
_OF_PROJECT: Final = f"""
SELECT bundle FROM artifact INDEXED BY artifact_by_image CROSS JOIN run ON run.id = artifact.run_id
WHERE artifact.name = ?1 AND {IS_IMAGE} AND project = ?2
  AND IIF(is_untrusted, ?3 AND stranger = ?4, NOT ?3)
ORDER BY artifact.run_id DESC LIMIT 1
"""
# The layer caches that an attempt may read, best first. All have the same `key`, and `files_hash` tells them apart.
# Despite its name, that column is a composed name here: it starts with "build-layers-" and a hash that identifies the
# build's secrets. `instr(a, b) = 1` means that `a` starts with `b`. The clauses are, in order:
# - `CACHE_KEY` is the list of the columns in the table's primary key.
# - The cache has the same owner as the attempt (?1 to ?6). So, unlike other caches, the layers of trusted runs are
#   never offered to untrusted ones.
# - It is of the attempt's Git ref (?7), or of the default branch.
# - Its `files_hash` starts with the required prefix (?8).
# - If its `files_hash` contains the marker `OWN_REF`, only its own ref may read it.
# - ORDER BY sorts by three comparisons, each 0 or 1. Caches that have files come before empty ones. Next are those that
#   start with the preferred prefix (?9), then those of the same ref, and then the newest.
_LAYERS: Final = f"""
SELECT {CACHE_KEY}, bundle, used_at, run_id FROM cache
WHERE (project, pipeline, is_untrusted, stranger, action, repository_id, key) = (?1, ?2, ?3, ?4, ?5, ?6, '{LAYERS_KEY}')
  AND git_ref IN (?7, (SELECT '{BRANCHES}' || default_branch FROM repository WHERE id = ?6))
  AND instr(files_hash, ?8) = 1 AND (git_ref = ?7 OR NOT instr(files_hash, '{OWN_REF}'))
ORDER BY files = 0, instr(files_hash, ?9) = 1 DESC, git_ref = ?7 DESC, at DESC, files_hash
"""
# 1 for a task that was copied for an item. Such a task belongs to a call (`call_of` is the call's position), is not a
# matrix job (`leg_of` would be the matrix's position), and has a positive `item` in its plan (`spec`). For other tasks
# it is 0, or NULL if the plan has no `item`. It is therefore negated with `IS NOT 1`.
_IS_OF_ITEM: Final = "IIF(call_of IS NOT NULL AND leg_of IS NULL, json_extract(spec, '$.item') > 0, 0)"
# The table `own`: the task of the attempt with the given id, and then the matrix and the calls around that task.
_OWN: Final = f"""own (run_id, position, name, parent, is_of_item) AS (
  SELECT run_id, position, name, COALESCE(leg_of, call_of), {_IS_OF_ITEM}
  FROM attempt JOIN task USING (run_id, position) WHERE attempt.id = ?
  UNION ALL SELECT run_id, task.position, task.name, call_of, {_IS_OF_ITEM}
  FROM own JOIN task USING (run_id) WHERE task.position = parent)"""
# The table `planned`: the tasks that existed when the run was created. Matrix jobs and items are added later, at higher
# positions. So this counts up from position 0, and stops at the first matrix job or task of an item. `own` only
# supplies the run's id, from its one row without a parent.
_PLANNED: Final = f"""planned (run_id, position) AS (
  SELECT run_id, 0 FROM own WHERE parent IS NULL
  UNION ALL SELECT run_id, task.position FROM planned CROSS JOIN task USING (run_id)
  WHERE task.position = planned.position + 1 AND leg_of IS NULL AND {_IS_OF_ITEM} IS NOT 1)"""
# The table `item`: the tasks in the same item as the attempt's task. It starts with the rows of `own` that belong to an
# item, and adds the tasks within them.
_ITEM: Final = """item (run_id, position) AS (
  SELECT run_id, position FROM own WHERE is_of_item
  UNION SELECT run_id, task.position FROM item CROSS JOIN task INDEXED BY task_member USING (run_id)
  WHERE call_of = item.position AND leg_of IS NULL)"""
# The tasks that need an attempt's task, or a matrix or call around it. For example, if the attempt runs one job of the
# matrix `build`, the query finds each task with `needs: [build]`.
# - FROM: A run can have very many matrix jobs and items, so only `planned` and `item` are read. The other tasks are
#   copies of a matrix or belong to other items, so their matrix or call stands for them.
# - WHERE: The plan does not skip the task (`is_skip_planned` would be 1), and its `needs` names a row of `own`. For a
#   call with items, `needs` is read from the task's plan (`spec`), because creating the items replaces the column.
_DEPENDENTS: Final = f"""
WITH RECURSIVE {_OWN},
{_PLANNED},
{_ITEM}
SELECT own.name, spec FROM (SELECT run_id, position FROM planned UNION ALL SELECT run_id, position FROM item)
CROSS JOIN task USING (run_id, position) CROSS JOIN own
WHERE is_skip_planned IS NOT 1
  AND own.name IN (SELECT value FROM json_each(IIF(call_kind = 'items', json_extract(spec, '$.needs'), needs)))
"""


async def images_of_run(snapshot: Snapshot, run_id: str) -> dict[str, str]:
    """Return the bundles of the images that a run has built or carried over, keyed by artifact name."""
    return {row["name"]: row["bundle"] for row in await snapshot.rows(_OF_RUN, (run_id,))}


async def find_image(snapshot: Snapshot, attempt: StoringAttempt, digest: str) -> FoundImage:
    """Return an image of the attempt's run, or one without secrets that has the same project and trust.

    Raises PistageError `not_found`, which does not reveal whether another owner has the image.
    """
    own = await images_of_run(snapshot, attempt.run_id)
    # A "private" image was built with secrets. Only its own run may use it.
    shared_name = image_artifact(digest, is_private=False)
    private_name = image_artifact(digest, is_private=True)
    if bundle := own.get(private_name):
        return FoundImage(bundle=bundle, is_private=True)
    bundle = own.get(shared_name)
    if not bundle:
        bundle = await snapshot.value(
            _OF_PROJECT, (shared_name, attempt.project, attempt.is_untrusted, attempt.stranger)
        )
    if bundle:
        return FoundImage(bundle=bundle, is_private=False)
    why = "it was removed, or another run built it with secrets"
    raise PistageError(Code.NOT_FOUND, f"{why}; build it again, or set `push: true` to keep it in a registry")


async def layers(snapshot: Snapshot, attempt: StoringAttempt, prefix: str, exact: str = "") -> list[Row]:
    """Return the layer caches that an attempt may read and whose `files_hash` has this prefix, best first.

    `exact` is a second prefix, which only affects the order: a cache whose `files_hash` starts with it is preferred.
    """
    parameters = (
        attempt.project,  # ?1
        attempt.pipeline,  # ?2
        attempt.is_untrusted,  # ?3
        attempt.stranger,  # ?4
        attempt.action,  # ?5
        attempt.repository_id,  # ?6
        attempt.git_ref,  # ?7
        prefix,  # ?8
        exact,  # ?9
    )
    return await snapshot.rows(_LAYERS, parameters)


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
