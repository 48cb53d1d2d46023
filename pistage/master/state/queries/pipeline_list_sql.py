"""The SQL for a page of a project's pipelines, which `statistics_queries.pipelines` runs.

A page is the union of the pipelines that have runs, and those that are on a default branch but have never run. Its
columns are `cursor`, `name`, `active_at`, `is_absent` and `repository`. The two orders differ only in their cursor.
"""

from __future__ import annotations

from typing import Final

from pistage.core.machine.repository_runs import is_remote_sql
from pistage.core.plans.git import BRANCHES

# The parameters of both queries.
_PROJECT: Final = "?1"
_AFTER: Final = "?2"  # the last cursor of the previous page, or '' for the first page
_NAME_PART: Final = "?3"
_COUNT: Final = "?4"
_AMONG: Final = "?5"  # a JSON list of names, or NULL for all
_ONLY_EXISTING: Final = "?6"
_WITH_UNRUN: Final = "?7"

# In these expressions, `pipeline` is the pipeline being examined, and `latest` is its latest run.

# The current commit of the default branch of `repository`.
_CURRENT_COMMIT: Final = f"""(SELECT commit_id FROM head
WHERE repository_id = repository.id AND ref = '{BRANCHES}' || default_branch)"""
# The commit of the pipeline's latest run on that branch.
_LAST_RUN_COMMIT: Final = f"""(
SELECT git_commit FROM run INDEXED BY run_by_name_and_ref
WHERE run.project = {_PROJECT} AND run.name = pipeline.name AND run.git_ref = '{BRANCHES}' || default_branch
  AND run.repository_id IS NOT NULL
ORDER BY run.id DESC LIMIT 1)"""
# Whether the pipeline's repository still exists and has the pipeline. It does in each of these cases:
# - The pipelines of its default branch have not been read (`pipelines` is NULL).
# - They include this pipeline.
# - The pipeline has a run for the current commit. This covers a run that only reports an unreadable pipeline file.
_IS_PRESENT: Final = f"""EXISTS (
SELECT 1 FROM repository WHERE repository.project = {_PROJECT} AND repository.name = latest.repository AND (
  repository.pipelines IS NULL
  OR pipeline.name IN (SELECT value FROM json_each(repository.pipelines))
  OR {_CURRENT_COMMIT} = {_LAST_RUN_COMMIT}))"""
# Only a pipeline that came from a repository can be absent.
_IS_ABSENT: Final = f"(latest.repository_id IS NOT NULL AND NOT {_IS_PRESENT})"


def _select_with_runs(*, cursor: str, is_on_page: str) -> str:
    """Return the query for the pipelines that have runs. `repository` comes from any run that has one.

    A pipeline is left out if its latest run is a remote run, which is a run of a user's working tree.
    """
    return f"""
    SELECT {cursor} AS cursor, pipeline.name, latest.created_at AS active_at, {_IS_ABSENT} AS is_absent, (
      SELECT repository FROM run INDEXED BY run_by_name_and_ref
      WHERE project = {_PROJECT} AND name = pipeline.name AND repository_id IS NOT NULL LIMIT 1) AS repository
    FROM pipeline CROSS JOIN run AS latest
    ON latest.id = (SELECT MAX(id) FROM run INDEXED BY run_by_name WHERE project = {_PROJECT} AND name = pipeline.name)
    WHERE pipeline.project = {_PROJECT}
      AND {_matches_filters("pipeline.name")}
      AND NOT ({_ONLY_EXISTING} AND is_absent)
      AND NOT {is_remote_sql("latest")}
      AND {is_on_page}
    """


def _select_without_runs(*, cursor: str, is_on_page: str) -> str:
    """Return the query for the pipelines on default branches that have never run. `listed.value` is their name."""
    return f"""
    SELECT {cursor}, listed.value, NULL, 0, repository.name
    FROM repository, json_each(repository.pipelines) AS listed
    WHERE {_WITH_UNRUN} AND repository.project = {_PROJECT}
      AND {_matches_filters("listed.value")}
      AND NOT EXISTS (
        SELECT 1 FROM run INDEXED BY run_by_name WHERE run.project = {_PROJECT} AND run.name = listed.value)
      AND {is_on_page}
    """


def _matches_filters(name: str) -> str:
    """Return the condition that the SQL expression `name` contains `_NAME_PART`, in any case, and is in `_AMONG`."""
    contains_part = f"instr(lower({name}), lower({_NAME_PART})) > 0"
    is_among = f"({_AMONG} IS NULL OR {name} IN (SELECT value FROM json_each({_AMONG})))"
    return f"{contains_part} AND {is_among}"


#: The cursor is the pipeline's name.
PIPELINES_BY_NAME: Final = f"""
{_select_with_runs(cursor="pipeline.name", is_on_page=f"pipeline.name > {_AFTER}")}
UNION ALL
{_select_without_runs(cursor="listed.value", is_on_page=f"listed.value > {_AFTER}")}
ORDER BY 1 LIMIT {_COUNT}
"""
# '!' sorts before every run id, so the pipelines without runs come last.
_UNRUN_CURSOR: Final = "'!' || listed.value"
_IS_FIRST_PAGE: Final = f"{_AFTER} = ''"
#: The cursor is the id of the latest run, or `_UNRUN_CURSOR`.
PIPELINES_BY_ACTIVITY: Final = f"""
{_select_with_runs(cursor="latest.id", is_on_page=f"({_IS_FIRST_PAGE} OR latest.id < {_AFTER})")}
UNION ALL
{_select_without_runs(cursor=_UNRUN_CURSOR, is_on_page=f"({_IS_FIRST_PAGE} OR {_UNRUN_CURSOR} < {_AFTER})")}
ORDER BY 1 DESC LIMIT {_COUNT}
"""
