"""The table of limits that users can reach, with the values of `pistage.core.limits`."""

from __future__ import annotations

import re
from typing import Final

from pistage.core import limits
from scripts.reference.markdown import table

#: By heading, what is limited and the limit. `{NAME}` stands for a constant.
_LIMITS: Final = {
    "Pipelines": {
        "Pipeline file": "{DOCUMENT_BYTES_MAX}, {DOCUMENT_NODES_MAX} keys and values (a step takes three or more), {DOCUMENT_DEPTH_MAX} levels of nesting",
        "Pipeline with all its actions": "{PLAN_BYTES_MAX} without defaults, {PLAN_TASKS_MAX} tasks, {PLAN_STEPS_MAX} steps, {DEP_DEPTH_MAX} levels of actions",
        "Name": "{NAME_CHARS_MAX} characters",
        "Parameters": "{PARAMETERS_MAX}",
        "Declared inputs": "{INPUTS_MAX}, with {INPUT_VALUE_BYTES_MAX} for each value and {INPUTS_BYTES_MAX} in total",
        "Template": "{TEMPLATE_BYTES_MAX}, or {TEMPLATE_OUTPUT_BYTES_MAX} when rendered",
        "Environment variable, or argument of `command`": "{WORD_BYTES_MAX}",
        "List of branches, tags or `paths`": "{FILTER_PATTERNS_MAX} patterns of {FILTER_PATTERN_CHARS_MAX} characters",
        "`paths` or `reuse.paths` with matrix values": "{JOB_PATTERNS_MAX} patterns in all jobs of a task",
        "Matrix": "{LEGS_MAX} jobs",
        "Services of a task": "{SERVICES_MAX}, each with {SERVICE_PORTS_MAX} ports",
        "`shm_size`": "{SHM_BYTES_MAX}",
        "Script of `pistage script`": "{SCRIPT_BYTES_MAX}, {SCRIPT_REQUIREMENTS_MAX} requirements",
        "Errors that `lint` reports": "{FINDINGS_MAX}",
    },
    "Runs": {
        "Tasks and matrix jobs of a run": "{RUN_TASKS_MAX}",
        "Stored jobs of a matrix with `.matrix` in keys such as `run`": "{JOB_PLANS_CHARS_MAX} characters, or about 30,000 short steps",
        "Stored tasks of a run whose calls make items during the run": "{RUN_PLAN_BYTES_MAX}, or about 50,000 short steps",
        "Size of a run that [history compaction](../operations/retention.md#history-compaction) accepts": (
            "{COMPACTED_BYTES_MAX} of definitions, outputs, summaries, test reports and events, or about 20,000 steps"
        ),
        "Task timeout": "{TASK_TIMEOUT_MAX_S}",
        "Retries of a task": "{RETRY_MAX}",
        "Processes in a container": "{PIDS_MAX}",
        "Open files of a process in a container": "{OPEN_FILES_MAX}, or the hard limit of the engine or agent if it is lower",
        "Outputs of a task": "{OUTPUTS_BYTES_MAX}",
        "Runtime expressions of a task": "{LATE_VALUES_BYTES_MAX} of results, from {READ_OUTPUTS_CHARS_MAX} characters of outputs",
        "Artifacts of a task": "{ARTIFACTS_MAX}, with {ARTIFACT_PATTERNS_MAX} paths each",
        "Files in an artifact or a cache": "{BUNDLE_FILES_MAX}",
        "Matching `reuse.paths` or `paths` with wildcards or `!`": "{REUSE_MATCHES_MAX} files times patterns per run",
        "[Summaries](../guides/summaries.md)": "{SUMMARY_BYTES_MAX} for a task, {RUN_SUMMARIES_BYTES_MAX} for a run",
        "Test report files of an attempt": "{REPORT_FILES_MAX} files, {REPORT_FILES_BYTES_MAX}",
        "A task with `split`": "{SPLIT_JOBS_MAX} jobs, {SPLIT_FILES_MAX} files, {LATE_VALUES_BYTES_MAX} of their names",
        "Pause on failure": "{HOLD_MAX_S}",
        "`wait`": "{WAIT_MAX_S}; {WAIT_PROBES_MAX} probes; {WAIT_PIPELINES_MAX} pipelines",
        "Awaited runs of one schedule": "{AWAITED_RUNS_MAX}",
        "Outputs of awaited runs": "{AWAITED_OUTPUTS_CHARS_MAX} characters, divided equally among the pipelines",
        "Approvals of a run": "{APPROVALS_OF_RUN_MAX}, each waiting up to {APPROVAL_TIMEOUT_MAX_S}",
        "Runs in one batch request": "{BATCH_RUNS_MAX}",
    },
    "Triggers and repositories": {
        "Schedules": "{SCHEDULES_OF_DEFINITION_MAX} per pipeline, {REPOSITORY_SCHEDULES_MAX} per repository, {SCHEDULES_MAX} per cluster",
        "Backfills": "{BACKFILL_TIMES_MAX} times each, {BACKFILL_PARALLEL_MAX} runs in parallel; a schedule keeps the results of {TIME_RESULTS_KEPT} times, and a project those of {FORMER_SCHEDULES_KEPT} removed schedules",
        "Webhooks": "{WEBHOOKS_MAX} per cluster, {WEBHOOK_BODY_BYTES_MAX} and {JSON_DEPTH_MAX} levels of nesting per payload",
        "Chain of runs started by `after`": "{AFTER_DEPTH_MAX} runs",
        "Notifications": "{NOTICES_OF_DEFINITION_MAX} per pipeline, {RECEIVERS_MAX} channels per project",
        "Repositories": "{REPOSITORIES_MAX} per cluster, {FORGES_MAX} Git providers per project",
        "Refs of a repository": "{HEADS_MAX} branches and tags, {PULL_REQUESTS_MAX} open pull requests",
        "Pipeline files in a commit": "{COMMIT_FILES_MAX} files, {COMMIT_FILES_BYTES_MAX} in total",
    },
    "Cluster": {
        "Projects": "{PROJECTS_MAX}",
        "Users": "{USERS_MAX}, with {USER_TOKENS_MAX} tokens each",
        "Secrets": "{SECRETS_MAX}, of {SECRET_BYTES_MAX} each",
        "Caches": "{CACHES_MAX}",
        "Debug shells": "{SHELLS_OF_ATTEMPT_MAX} per attempt, {SHELLS_OF_USER_MAX} per user, {SHELLS_MAX} per cluster",
        "API request": "{REQUEST_BODY_BYTES_MAX} and {REQUEST_DEPTH_MAX} levels of nesting; {PAGE_MAX} items per page",
        "Log readers on one master": "{READERS_MAX}",
    },
}


def limits_by_subject() -> str:
    """A table for each subject."""
    return "\n\n".join(
        f"## {subject}\n\n"
        + table(("Subject", "Maximum"), *((what, re.sub(r"{(\w+)}", _shown, text)) for what, text in rows.items()))
        for subject, rows in _LIMITS.items()
    )


def _shown(found: re.Match[str]) -> str:
    """A constant in the largest whole unit, which follows from its name."""
    name, value = found[1], int(getattr(limits, found[1]))
    sizes, times = {"MiB": limits.MIB, "KiB": limits.KIB, "bytes": 1}, {"days": 86_400, "hours": 3_600, "seconds": 1}
    for unit, size in (sizes if "_BYTES_" in name else times if name.endswith("_S") else {}).items():
        if value % size == 0 and (value > size or unit != "days"):
            return f"{value // size:,} {unit}"
    return f"{value:,}"
