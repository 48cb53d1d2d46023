"""Queries for retention policies, and for the runs and logs that they apply to.

A policy has two sets of limits. Those for logs "drop" the logs of finished runs, and those for the history "remove" the
finished runs themselves. Pinned runs are exempt from both. To apply either set, a caller finds the pipelines that are
`exceeding` it, reads their totals, and pages through their oldest runs:

    limits for    totals       oldest runs
    logs          `usage`      `oldest`
    history       `history`    `oldest_runs`

A pipeline's trusted and untrusted runs are counted separately, and triggers keep the totals of each group in the table
`retained_total`. The argument `is_untrusted` selects one of the two groups, or both if it is None.
"""

from __future__ import annotations

from typing import Final

from pistage.core.machine.deployments import IS_RELEASE
from pistage.core.machine.runs.logs import ARE_LOGS_NEEDED, IS_REUSED, IS_SUBJECT_TO_RETENTION
from pistage.core.machine.runs.removals import IS_FOLLOWED, IS_SHOWN, IS_UNPOSTED, KEPT_UNTIL
from pistage.core.retention import ALL_PIPELINES, EndedRun, RetainedTotals, Retention
from pistage.master.state.database import Snapshot
from pistage.value import Frozen, field

Pipeline = tuple[str, str]  # project and pipeline name


# --- Policies ---


class RetentionSettings(Frozen, kw_only=False):
    """All configured retention policies, keyed by project and pipeline name."""

    bounds: dict[Pipeline, Retention]
    # For a pipeline of a working tree, its name without the tree's name.
    short_names: dict[Pipeline, str] = field(default_factory=dict)

    def of(self, pipeline: Pipeline) -> Retention:
        """Return the retention policy that applies to a pipeline.

        The pipeline's own policy takes precedence. A pipeline from a local working tree, such as `shop/CI`, falls back
        to the policy for its short name, `CI`. After that come the project's policy and the built-in default.
        """
        project, _ = pipeline
        project_key = (project, ALL_PIPELINES)
        short_key = (project, self.short_names.get(pipeline, ALL_PIPELINES))  # `project_key` if it has no short name
        return self.bounds.get(pipeline) or self.bounds.get(short_key) or self.bounds.get(project_key) or Retention()


async def retention_settings(snapshot: Snapshot) -> RetentionSettings:
    """Load all retention policies."""
    rows = await snapshot.rows(_SETTINGS)
    return RetentionSettings(
        {
            (row["project"], row["name"]): Retention(
                age_ms=row["age_ms"],
                bytes_max=row["bytes_max"],
                runs_max=row["runs_max"],
                history_age_ms=row["history_age_ms"],
                history_runs_max=row["history_runs_max"],
            )
            for row in rows
        },
        {(project, name): short_name for project, name, short_name in await snapshot.rows(_SHORT_NAMES)},
    )


async def exceeding(
    snapshot: Snapshot, settings: RetentionSettings, now: int, *, is_history: bool
) -> list[tuple[Pipeline, bool]]:
    """Return the pipelines that exceed their limits for logs or, with `is_history`, for runs.

    Each pipeline comes with whether its untrusted or its trusted runs exceed the limits.
    """
    found: list[tuple[Pipeline, bool]] = []
    totals = await snapshot.rows(_HISTORY_TOTALS if is_history else _LOG_TOTALS)
    for project, name, is_untrusted, runs, output_bytes, oldest_finished_at in totals:
        policy = settings.of((project, name))
        limits = policy.history if is_history else policy  # a policy's top-level fields are its limits for logs
        if limits is None:
            continue
        is_too_old = limits.age_ms is not None and oldest_finished_at + limits.age_ms <= now
        has_too_many = limits.runs_max is not None and runs > limits.runs_max
        # A single run is never too large, so its logs remain.
        is_too_large = limits.bytes_max is not None and output_bytes > limits.bytes_max and runs > 1
        if is_too_old or has_too_many or is_too_large:
            found.append(((project, name), bool(is_untrusted)))
    return found


# --- Totals and oldest runs ---


async def usage(snapshot: Snapshot, pipeline: Pipeline, *, is_untrusted: bool | None = None) -> RetainedTotals:
    """Return how many of a pipeline's runs have logs subject to retention, and their total size.

    The name "*" selects the whole project.
    """
    project, name = pipeline
    sql, parameters = (KEPT_OF_ALL, (project,)) if name == ALL_PIPELINES else (KEPT, pipeline)
    [row] = await snapshot.rows(f"{sql} AND {_IS_TOTAL_OF_GROUP}", (*parameters, is_untrusted))
    return RetainedTotals(runs=int(row["runs"]), output_bytes=int(row["output_bytes"]))


async def oldest(
    snapshot: Snapshot, pipeline: Pipeline, after: EndedRun | None, limit: int, *, is_untrusted: bool | None = None
) -> list[EndedRun]:
    """Return up to `limit` of a pipeline's oldest finished runs that have logs and are not pinned.

    `after` is the last run of the previous page, or None for the first page. A run `is_read` if its logs are
    still needed, and must not be dropped.
    """
    cursor = (-1, "") if after is None else (after.finished_at, after.run_id)  # (-1, "") sorts before every run
    rows = await snapshot.rows(OLDEST.format(_is_run_of_group(is_untrusted)), (*pipeline, *cursor, limit))
    return [
        EndedRun(run_id=run_id, finished_at=finished_at, output_bytes=output_bytes, is_read=bool(is_read))
        for run_id, finished_at, output_bytes, is_read in rows
    ]


async def history(snapshot: Snapshot, pipeline: Pipeline, *, is_untrusted: bool | None = None) -> RetainedTotals:
    """Count the finished, unpinned runs of a pipeline, in order to apply the retention policy.

    Runs whose logs were already deleted are counted too.
    """
    sql = f"SELECT TOTAL(runs) FROM retained_total WHERE project = ? AND name = ? AND {_IS_TOTAL_OF_GROUP}"
    count = await snapshot.value(sql, (*pipeline, is_untrusted))
    return RetainedTotals(runs=int(count), output_bytes=0)


async def oldest_runs(
    snapshot: Snapshot, pipeline: Pipeline, after: str, limit: int, *, now: int, is_untrusted: bool | None = None
) -> list[EndedRun]:
    """Return up to `limit` of a pipeline's finished, unpinned runs, oldest first.

    `after` is the id of the last run of the previous page. A run `is_read` if it is still needed, and must stay.
    """
    rows = await snapshot.rows(OLDEST_RUNS.format(_is_run_of_group(is_untrusted)), (now, *pipeline, after, limit))
    return [
        EndedRun(run_id=run_id, finished_at=finished_at, output_bytes=0, is_read=bool(is_needed))
        for run_id, finished_at, is_needed in rows
    ]


def _is_run_of_group(is_untrusted: bool | None) -> str:
    """Return the SQL condition for only untrusted runs, only trusted runs, or all runs if the argument is None."""
    return "1" if is_untrusted is None else f"{_IS_UNTRUSTED} = {int(is_untrusted)}"


# --- SQL for policies ---

_SETTINGS = "SELECT project, name, age_ms, bytes_max, runs_max, history_age_ms, history_runs_max FROM retention"
_SHORT_NAMES = "SELECT project, name, short_name FROM pipeline WHERE short_name IS NOT NULL"


# --- SQL for totals ---

# The expression by which the indexes `run_to_drop` and `run_to_remove` separate untrusted runs. In the table `run`,
# the column is 1 or NULL.
_IS_UNTRUSTED: Final = "(run.is_untrusted IS NOT NULL)"
# The runs that the limits for the history apply to. `IS_SUBJECT_TO_RETENTION` selects those that also still have logs.
_IS_IN_HISTORY: Final = "run.finished_at IS NOT NULL AND run.is_pinned = 0"
# Whether a row of `retained_total` is in the group that the parameter `is_untrusted` selects. NULL selects both.
_IS_TOTAL_OF_GROUP: Final = "COALESCE(? = is_untrusted, 1)"
# Whether `run` is counted in the row `total`. The unary `+` removes the column's type affinity, so that SQLite can use
# the index on the expression `_IS_UNTRUSTED`.
_IS_RUN_IN_TOTAL: Final = (
    f"run.project = total.project AND run.name = total.name AND {_IS_UNTRUSTED} = +total.is_untrusted"
)
# Both queries return the project, the pipeline, `is_untrusted`, the number of runs, the bytes of their logs (0 for the
# history), and when the oldest of those runs finished. For logs, the oldest run is the one that finished first. For the
# history, it is the one that was created first, which has the lowest id.
_LOG_TOTALS: Final = f"""
SELECT project, name, is_untrusted, runs_with_logs, output_bytes, (
  SELECT run.finished_at FROM run INDEXED BY run_to_drop WHERE {_IS_RUN_IN_TOTAL} AND {IS_SUBJECT_TO_RETENTION}
  ORDER BY run.finished_at LIMIT 1)
FROM retained_total AS total WHERE runs_with_logs > 0 ORDER BY project, name, is_untrusted
"""
_HISTORY_TOTALS: Final = f"""
SELECT project, name, is_untrusted, runs, 0, (
  SELECT run.finished_at FROM run INDEXED BY run_to_remove WHERE {_IS_RUN_IN_TOTAL} AND {_IS_IN_HISTORY}
  ORDER BY run.id LIMIT 1)
FROM retained_total AS total ORDER BY project, name, is_untrusted
"""
# TOTAL instead of SUM: the sizes that agents report could overflow an integer.
_SUM_OF_LOGS = "SELECT TOTAL(runs_with_logs) AS runs, TOTAL(output_bytes) AS output_bytes FROM retained_total"
#: The number and the size of the logs that remain of one pipeline, and of a whole project.
KEPT: Final = f"{_SUM_OF_LOGS} WHERE project = ? AND name = ?"
KEPT_OF_ALL: Final = f"{_SUM_OF_LOGS} WHERE project = ?"


# --- SQL for the oldest runs ---

# SQL expression: whether a notification about `run` is still pending.
_HAS_PENDING_NOTICE: Final = (
    "EXISTS (SELECT 1 FROM delivery WHERE delivery.run_id = run.id AND delivery.state = 'waiting')"
)
# SQL expression: whether an unfinished direct or indirect retry may resume from the checkpoints of `run`.
# `tried` collects the runs that unfinished runs retry, the runs that those retried, and so on.
_IS_RESUMED: Final = """
(EXISTS (SELECT 1 FROM artifact WHERE artifact.run_id = run.id) AND run.id IN (
  WITH RECURSIVE tried (id) AS (
    SELECT retry.retry_of FROM run AS retry WHERE retry.state IN ('queued', 'running') AND retry.retry_of IS NOT NULL
    UNION SELECT retry.retry_of FROM tried JOIN run AS retry ON retry.id = tried.id WHERE retry.retry_of IS NOT NULL)
  SELECT id FROM tried))
"""
#: The parameters are the project, the pipeline, the finish time and run id to start after, and the page size. The
#: caller adds a condition on the group with `format`. `is_read` is true in these cases:
#:
#: - `ARE_LOGS_NEEDED`: a pinned or unfinished run has taken over one of the run's tasks, or a rollback may need it.
#: - `IS_REUSED`: a run that still has its own logs has reused one of the run's results.
#: - `_IS_RESUMED`: a retry may resume from the run's checkpoints.
OLDEST: Final = f"""
SELECT run.id, run.finished_at, run.output_bytes, {ARE_LOGS_NEEDED} OR {IS_REUSED} OR {_IS_RESUMED} AS is_read
FROM run WHERE run.project = ? AND run.name = ? AND {IS_SUBJECT_TO_RETENTION}
AND (run.finished_at, run.id) > (?, ?) AND {{}}
ORDER BY run.finished_at, run.id LIMIT ?
"""
#: The parameters are the current time, the project, the pipeline, the run id to start after, and the page size.
#: The caller adds a condition on the group with `format`. `is_needed` is true in any of these cases:
#:
#: - `IS_SHOWN`: a later run shows tasks of this run, because it carried them over in a retry or reused their results.
#: - `IS_FOLLOWED`: an `after` trigger is still due.
#: - `_HAS_PENDING_NOTICE`, `IS_UNPOSTED`: a notification or the final commit status is still to be sent.
#: - `_IS_RESUMED`: a retry may resume from the run's checkpoints.
#: - `IS_RELEASE`: a rollback may need the run, because it has a part in one of an environment's latest deployments.
#: - `KEPT_UNTIL`: one of the run's artifacts is to be kept beyond the current time.
OLDEST_RUNS: Final = f"""
SELECT run.id, run.finished_at,
  {IS_SHOWN} OR {IS_FOLLOWED} OR {_HAS_PENDING_NOTICE} OR {IS_UNPOSTED} OR {_IS_RESUMED} OR {IS_RELEASE}
  OR COALESCE({KEPT_UNTIL} > ?, 0) AS is_needed
FROM run WHERE run.project = ? AND run.name = ? AND run.id > ? AND {_IS_IN_HISTORY} AND {{}} ORDER BY run.id LIMIT ?
"""
