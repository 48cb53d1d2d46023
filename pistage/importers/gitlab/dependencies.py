"""Converts the order of GitLab jobs to the `needs` of tasks, and passes on their artifacts and dotenv variables.

A GitLab job waits for the jobs in its `needs`, or else for all earlier stages. Pistage has no stages. With the stages
build, test and deploy, each test task therefore needs the build tasks, and each deploy task needs the test tasks.

A job becomes several tasks if its rules have several outcomes. Each is a `GitLabJob`, whose `name` is the task's name,
and whose `origin` is the job's name in the GitLab file.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from pistage.core.values.nodes import MapNode, Node, shortened
from pistage.importers.conversion import (
    NotConvertedError,
    as_items,
    as_mapping,
    as_text,
    as_texts,
    atom,
    escaped,
    literal,
)
from pistage.importers.gitlab.jobs import GitLabJob
from pistage.importers.skipped_gates import has_condition, pass_skipped_gates
from pistage.value import replace


def connect(job: GitLabJob, jobs: Sequence[GitLabJob]) -> list[GitLabJob]:
    """Convert a GitLab job's stage or `needs` to task dependencies, and give it the dotenv variables of earlier jobs.

    Return the jobs whose artifacts it gets.
    """
    job.variables.conversion.spend(len(jobs))  # counts the search through all jobs towards the limit on work
    has_needs = job.node.get("needs") is not None
    awaited, sources = _predecessors_by_needs(job, jobs) if has_needs else _predecessors_by_stage(job, jobs)
    if job.task.get("when") == "failure" and not awaited:
        job.variables.conversion.change(job.node, f"'{shortened(job.name)}' can never run: no job before it can fail")
    dependencies_key = job.node.get("dependencies")
    if dependencies_key is not None:
        sources = [other for other in sources if other.origin in as_texts(dependencies_key)]
    with_outputs = [other for other in sources if "outputs" in other.task]
    job.task["needs"] = list(dict.fromkeys(other.name for other in (*awaited, *with_outputs)))
    _take_dotenv_variables(job, with_outputs)
    return sources


def take_artifacts(job: GitLabJob, sources: Sequence[GitLabJob]) -> None:
    """Give a job the artifacts of `sources`. `TASK.files` names the artifact `files` of the task TASK."""
    names = [other.name for other in sources if other.task.get("artifacts")]
    if names:
        job.task["files"] = [escaped(f"{name}.files") for name in names]
        job.task["needs"] = list(dict.fromkeys([*job.task["needs"], *names]))


def pass_absent_jobs(job: GitLabJob, jobs: Sequence[GitLabJob]) -> None:
    """Let a deployment run although the rules have left out a manual job or a deployment before it.

    GitLab refuses a pipeline that lacks a job which another one requires in `needs`, so that gate stays shut.
    """
    if not job.task.get("deploys") or "todo" in job.task:
        return
    by_name = {other.name: other for other in jobs}
    upstream = dict.fromkeys(job.task.get("needs", ()))
    pending = list(upstream)
    for name in pending:  # the list grows during the loop
        needs = by_name[name].task.get("needs", ())
        job.variables.conversion.spend(1 + len(needs))
        pending += (need for need in needs if need not in upstream)
        upstream.update(dict.fromkeys(needs))
    required = {name for name, item in _items_of_needs(job).items() if not _has_option(item, "optional", "true")}
    task_counts = Counter(other.origin for other in jobs)  # of a job with several tasks, all but one are always skipped
    gates = []
    for other in (by_name[name] for name in upstream):
        is_gate = bool(other.task.get("deploys") or other.task.get("approve")) and has_condition(other.task)
        if is_gate and (other.origin not in required or task_counts[other.origin] > 1):
            gates.append(other.name)
    tasks = {other.name: other.task for other in jobs}
    pass_skipped_gates(job.name, gates, tasks, job.variables.conversion, job.node)


class _Predecessors(NamedTuple):
    """The jobs that come before one job."""

    awaited: list[GitLabJob]  # the job starts only after these
    sources: list[GitLabJob]  # the job gets the artifacts and dotenv variables of these


def _predecessors_by_needs(job: GitLabJob, jobs: Sequence[GitLabJob]) -> _Predecessors:
    """Return the predecessors of a job with `needs`.

    An item of `needs` is a job's name, or a mapping such as `{job: build, artifacts: false, optional: true}`.

    This also changes the task of each optional manual job that is needed, so that its rejection stops `job`.
    """
    item_by_name = _items_of_needs(job)
    for name in sorted(item_by_name.keys() - {other.origin for other in jobs}):
        if not _has_option(item_by_name[name], "optional", "true"):
            job.variables.conversion.todo(job.task, job.node, f"'needs': there is no task '{shortened(name)}'")
    awaited = [other for other in jobs if other.origin in item_by_name]
    sources = [other for other in awaited if not _has_option(item_by_name[other.origin], "artifacts", "false")]
    for needed in awaited:
        _warn_if_skip_is_ignored(
            job, needed, is_need_optional=_has_option(item_by_name[needed.origin], "optional", "true")
        )
        if needed.is_optional:
            # Remove the manual job's `may_fail`, or `job` would run after that job is rejected.
            needed.task["may_fail"] = None
    return _Predecessors(awaited, sources)


def _items_of_needs(job: GitLabJob) -> dict[str, Node]:
    """Return the items of a job's `needs`, by the name of the needed job."""
    items = [
        as_mapping(item, "job", "artifacts", "optional") if isinstance(item, MapNode) else item
        for item in as_items(job.node.get("needs"))
    ]
    return {as_text(item.get("job") if isinstance(item, MapNode) else item): item for item in items}


def _predecessors_by_stage(job: GitLabJob, jobs: Sequence[GitLabJob]) -> _Predecessors:
    """Return the predecessors of a job without `needs`, which are in the earlier stages."""
    earlier = [other for other in jobs if other.stage < job.stage]
    earlier.sort(key=lambda other: other.stage)
    required = [other for other in earlier if not other.is_optional]
    # Leave out the stages that a needed job already waits for. With the stages build, test and deploy, a deploy job
    # need not list the build jobs if a test job waits for them. If no job waits like that, list all stages from 0.
    first_listed_stage = max((other.stage for other in required if _waits_for_stages(other)), default=0)
    awaited = [other for other in required if other.stage >= first_listed_stage]
    # People start manual jobs in order, so a manual job gets the artifacts of an optional one.
    is_manual = bool(job.task.get("approve"))  # a manual job becomes a task that waits for an approval
    sources = earlier if is_manual else required
    return _Predecessors(awaited, sources)


def _waits_for_stages(job: GitLabJob) -> bool:
    """Return whether the job runs only after all earlier stages have passed.

    A job that depends on it then need not list the jobs of those stages.
    """
    return job.node.get("needs") is None and job.task.get("when") not in {"always", "failure"}


def _warn_if_skip_is_ignored(job: GitLabJob, needed: GitLabJob, *, is_need_optional: bool) -> None:
    """Tell the user if the task of `job` could run although the task of `needed` was skipped.

    In GitLab, a job does not run without a job that it needs, unless that item of `needs` has `optional: true`
    (`is_need_optional`). In Pistage, a skipped task blocks nothing.
    """
    conversion = job.variables.conversion
    name = shortened(needed.origin)
    own_rule = job.rule
    needed_rule = needed.rule
    if needed.task.get("when") == "failure" and job.task.get("when") != "always":
        conversion.todo(job.task, job.node, f"'needs': '{name}' runs only after a failure: make both jobs one task")
    elif own_rule and needed_rule and not is_need_optional:  # a rule is None if its job could not be converted
        # Stay silent if `needed` always runs, has the condition of `job`, or has the default of a job without rules.
        condition_without_rules = ".git.event != 'pull_request'"
        is_implied = needed_rule.condition in {"true", own_rule.condition, condition_without_rules}
        has_other_paths = bool(needed_rule.paths) and needed_rule.paths != own_rule.paths
        if not is_implied or has_other_paths:
            conversion.change(job.node, f"tasks that need '{name}' run even if it is skipped, which GitLab refuses")


def _take_dotenv_variables(job: GitLabJob, sources: Sequence[GitLabJob]) -> None:
    """Give a job the dotenv variables of `sources`. An empty output leaves the variable's earlier value."""
    expressions = dict(job.variables.given)
    for source in sources:
        task = f".{source.name}" if source.name.isidentifier() else f"[{literal(source.name)}]"
        for name in source.task["outputs"]:
            output = f".needs{task}.outputs.{name}"
            default = job.variables.written.get(name, "")
            if "$" in default:
                raise NotConvertedError(f"a dotenv report overrides {shortened(name)}, which has variables: rename one")
            # An expression for the variable's value so far, or "" if it has none.
            earlier = expressions.get(name, literal(default) if default else "")
            if earlier:
                expressions[name] = f"{output} if {output} != '' else {atom(earlier)}"
            else:
                expressions[name] = output
    job.variables = replace(job.variables, given=expressions)


def _has_option(node: Node, key: str, word: str) -> bool:
    return isinstance(node, MapNode) and as_text(node.get(key)) == word
