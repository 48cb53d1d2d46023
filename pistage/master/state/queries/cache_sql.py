"""The SQL with which `file_queries` chooses a cache to restore, lists caches, and orders them for eviction.

A cache is identified by the nine columns of `CACHE_KEY`:

- `project`, `pipeline`, `repository_id` and `git_ref` say where it was saved.
- `is_untrusted` and `stranger` keep the caches of external contributors apart. A trusted cache has 0 and ''.
- `action` does the same for registered actions, so that a pipeline cannot plant files that are used with an action's
  secrets.
- `key` is the cache's name in the pipeline file.
- `files_hash` is "PATHS:FILES": a hash of the cached paths, and one of the files that the cache depends on. Older
  agents did not record the first part.
"""

from __future__ import annotations

from typing import Final

from pistage.core.machine.runs.artifacts_and_caches import CACHE_KEY
from pistage.core.plans.build_storage import LAYERS_KEY
from pistage.core.plans.git import BRANCHES
from pistage.master.state.queries.named_query import NamedQuery

# --- choosing a cache ---

# Any run may read a trusted cache. An untrusted cache is readable only by untrusted runs of the same contributor.
_MAY_BE_READ: Final = """is_untrusted IN (0, :is_untrusted) AND stranger IN ('', :stranger)
  AND (NOT is_untrusted OR stranger = :stranger)"""
_IS_OF_OWN_OR_DEFAULT_REF: Final = f"""git_ref IN (
  :git_ref, (SELECT '{BRANCHES}' || default_branch FROM repository WHERE id = :repository_id))"""
# The "PATHS:" part of the hash is the same, or the stored hash has none.
_HAS_SAME_PATHS: Final = """substr(files_hash, 1, instr(files_hash, ':'))
  IN ('', substr(:files_hash, 1, instr(:files_hash, ':')))"""
# Another run saved the cache after the attempt `older_than` was assigned. This is false if that parameter is NULL.
_IS_TOO_NEW: Final = """EXISTS (SELECT 1 FROM attempt
  WHERE attempt.id = :older_than AND attempt.run_id != cache.run_id AND attempt.assigned_at < cache.at)"""

#: Selects the cache to restore, which is never one of image layers. An exact match sorts first, then a cache of the
#: attempt's own trust level, then one of its own ref, then the newest.
BEST_CACHE: Final = NamedQuery(f"""
SELECT {CACHE_KEY}, bundle, used_at, run_id, files_hash = :files_hash AS is_exact
FROM cache
WHERE project = :project AND pipeline = :pipeline AND action = :action AND key = :key
  AND {_MAY_BE_READ}
  AND files_hash NOT GLOB '{LAYERS_KEY}*'
  AND repository_id = :repository_id AND {_IS_OF_OWN_OR_DEFAULT_REF}
  AND {_HAS_SAME_PATHS}
  AND NOT {_IS_TOO_NEW}
ORDER BY files_hash = :files_hash DESC, is_untrusted DESC, git_ref = :git_ref DESC, at DESC, files_hash LIMIT 1
""")

# --- listing caches and reusable task results ---

#: The parameters of `CACHE_PAGE` that hold the `CACHE_KEY` after which the page starts, such as `after_project`.
PAGE_START: Final = tuple(f"after_{column}" for column in CACHE_KEY.split(", "))

# The row lies after the page's start, and passes the filters. A NULL filter matches everything. `pipeline` is a full
# name or a short name.
_IS_ON_PAGE: Final = f"""
({CACHE_KEY}) > ({", ".join(f":{name}" for name in PAGE_START)}) AND project = :project
AND (pipeline = COALESCE(:pipeline, pipeline)
  OR pipeline IN (SELECT name FROM pipeline WHERE project = :project AND short_name = :pipeline))
AND (:repository IS NULL OR repository_id = (SELECT id FROM repository WHERE project = :project AND name = :repository))
AND git_ref = COALESCE(:ref, git_ref)
"""

# A page of the ordinary caches, which steps have saved. They have no expiry time, so `until` is NULL.
_STEP_CACHES: Final = f"""
SELECT {CACHE_KEY}, run_id, files, size, at, used_at, NULL AS until FROM cache
WHERE {_IS_ON_PAGE} AND key = COALESCE(:key, key) ORDER BY {CACHE_KEY} LIMIT :limit
"""

# The reusable task results, with the columns of caches: the task's name becomes `key`, and the reuse key becomes
# `files_hash`. The last condition repeats the start of the page, so that SQLite can seek to it in the index.
_RESULTS_AS_CACHES: Final = """
  SELECT run.project, file AS pipeline, 0 AS is_untrusted, '' AS stranger, '' AS action, result.repository_id,
    ref AS git_ref, task AS key, result.key AS files_hash, run_id, position, until, result.finished_at
  FROM task_result AS result INDEXED BY task_result_by_name CROSS JOIN run ON run.id = run_id
  WHERE result.key != '' AND run.debugged IS NULL
  AND (file, result.repository_id, ref, task, result.key)
    > (:after_pipeline, :after_repository_id, :after_git_ref, :after_key, :after_files_hash)"""

# A page of these. With `instr`, filtering by the name of a matrix also finds its jobs, which are named "MATRIX:…".
_RESULTS: Final = f"""
SELECT * FROM ({_RESULTS_AS_CACHES})
WHERE {_IS_ON_PAGE} AND (key = COALESCE(:key, key) OR instr(key, :key || ':') = 1)
ORDER BY pipeline, repository_id, git_ref, key, files_hash LIMIT :limit
"""

_ARTIFACTS_OF_RESULT: Final = "FROM artifact WHERE (run_id, position) = (result.run_id, result.position)"
_LAST_REUSED_AT: Final = """(
  SELECT finished_at FROM kept_task AS hit WHERE kept_from = result.run_id AND kept_position = result.position
  ORDER BY hit.run_id DESC LIMIT 1)"""

#: Merges both pages. The second SELECT supplies `files`, `size`, `at`, `used_at` and `until` for a task result.
CACHE_PAGE: Final = NamedQuery(f"""
SELECT *, (SELECT name FROM repository WHERE id = repository_id) AS repository FROM (
  SELECT * FROM ({_STEP_CACHES})
  UNION ALL
  SELECT {CACHE_KEY}, run_id,
    (SELECT CAST(TOTAL(files) AS INTEGER) {_ARTIFACTS_OF_RESULT}),
    (SELECT CAST(TOTAL(size) AS INTEGER) {_ARTIFACTS_OF_RESULT}),
    finished_at,
    COALESCE({_LAST_REUSED_AT}, finished_at),
    until
  FROM ({_RESULTS}) AS result)
ORDER BY {CACHE_KEY} LIMIT :limit
""")

# --- eviction ---

# A running total for each project, from its most recently used cache to its least. For example, three caches of 1 GB
# get 1, 2 and 3 GB. The oldest cache of the project that uses the most thus has the highest total.
_PROJECT_USAGE: Final = """SUM(IIF(:counts_bytes, size, 1))
  OVER (PARTITION BY project, is_untrusted ORDER BY used_at DESC)"""

#: Lists first the caches that have not been used after `unused_since`, then untrusted ones, then by `_PROJECT_USAGE`.
EVICTION_ORDER: Final = NamedQuery(f"""
SELECT {CACHE_KEY}, size, used_at FROM cache
ORDER BY used_at > :unused_since, is_untrusted DESC, {_PROJECT_USAGE} DESC, used_at, {CACHE_KEY} LIMIT :limit
""")
