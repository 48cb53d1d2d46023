"""Converts a GitLab CI file to a draft pipeline, which is plain data.

`global_settings` converts the file's `variables` and `workflow` rules, `jobs` turns each job into tasks, and
`dependencies` gives the tasks their `needs`.

What cannot be converted does not stop the rest: a `NotConvertedError` within `conversion.attempt` becomes a `todo` note
in the draft. `conversion.change` tells the user of a difference in behavior.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.other_tools.documents import GITLAB_SETTINGS
from pistage.core.values.nodes import MapNode, Node, shortened, text_values
from pistage.importers.conversion import (
    Conversion,
    Draft,
    KeyRule,
    as_mapping,
    report_conversion,
)
from pistage.importers.gitlab.dependencies import connect, pass_absent_jobs, take_artifacts
from pistage.importers.gitlab.documents import whole_document
from pistage.importers.gitlab.global_settings import convert_variables, convert_workflow_rules
from pistage.importers.gitlab.jobs import CANCELS, GitLabJob, convert_job, jobs_of, texts_in
from pistage.importers.gitlab.rules import JobVariables
from pistage.importers.gitlab.sharing import share_repeated
from pistage.importers.writer import ORIGINAL


def converted_pipeline(root: MapNode, conversion: Conversion) -> Draft:
    """Convert a GitLab CI file to an equivalent draft pipeline."""
    draft: Draft = {"name": "CI", "compat": "gitlab", "on": {"push": True, "tag": True}}
    draft["retry"] = 0  # GitLab repeats only the jobs that have `retry`
    has_lfs = "filter=lfs" in (conversion.read(".gitattributes") or "")
    draft["checkout"] = {"depth": 20} | ({"lfs": True} if has_lfs else {})  # the defaults of GitLab's runner
    root = whole_document(root, conversion, draft)  # resolves `include`, `extends` and references
    all_text = texts_in(root)  # one string, with all strings of the file
    _add_mentioned_events(draft, all_text)
    variables = _convert_global_settings(root, draft, conversion)
    if "$[[" in all_text and "spec" in root.entries:
        conversion.todo(draft, root.keys["spec"], "'spec': write its 'inputs', and {{ .name }} for $[[ inputs.name ]]")
    # Without rules in `workflow`, a merge request runs only the jobs that opt in.
    must_opt_in = "pull_request" in draft["on"] and not as_mapping(root.get("workflow")).get("rules")
    visible = (name for name in root.entries if not name.startswith("."))  # a hidden job is only a template
    names = (name for name in visible if name not in GITLAB_SETTINGS)
    jobs = [job for name in names for job in jobs_of(name, root, variables, has_merges=must_opt_in)]
    _convert_jobs(jobs, root, conversion)
    draft["tasks"] = {job.name: job.task for job in jobs}
    _report_external_state(root, draft, conversion)
    for job in jobs:
        pass_absent_jobs(job, jobs)
    share_repeated(draft)  # writes a value that several tasks repeat only once
    return draft


def ported_pipeline(root: MapNode, report: DocumentReport) -> Node:
    """Run `converted_pipeline` for `lint`, which shows the remarks of `pistage import` as diagnostics."""
    return report_conversion(root, report, converted_pipeline, "a GitLab CI pipeline")


def _add_mentioned_events(draft: Draft, texts: str) -> None:
    """Add pull requests and manual runs to `on` if `texts`, the strings of the GitLab file, refer to them."""
    if "merge_request" in texts.lower():
        draft["on"]["pull_request"] = True
    # A rule that tells pushes from manual pipelines: `web` (but not a path such as web/), `pushes`, or `!= "push"`.
    if re.search(r"\bweb\b(?![/.-])|\bpushes\b|!= *.push\b", texts):
        draft["on"]["manual"] = True


def _convert_global_settings(root: MapNode, draft: Draft, conversion: Conversion) -> JobVariables:
    """Convert `variables` and `workflow`, and return the variables that every job starts with."""
    variables = JobVariables(conversion=conversion, written={})  # used if the file's variables cannot be converted
    with conversion.attempt(draft, root.keys.get("variables", root), "variables"):
        variables = convert_variables(root, draft, conversion)
    workflow = as_mapping(root.get("workflow"))
    with conversion.attempt(draft, workflow.keys.get("rules", root), "rules"):
        variables = convert_workflow_rules(draft, variables, workflow.get("rules"))
    # None marks a key that is already converted, and a string is the reason for dropping a key. `apply` reports those
    # reasons, and makes a `todo` of any other key.
    key_rules: dict[str, KeyRule] = {"rules": None, "name": "it only names pipelines", "auto_cancel": CANCELS}
    conversion.apply(workflow, key_rules, draft, hints={})
    return variables


def _convert_jobs(jobs: Sequence[GitLabJob], root: MapNode, conversion: Conversion) -> None:
    """Connect and convert each job. Then pass on the artifacts, which are known only once all jobs are converted."""
    sources: dict[str, list[GitLabJob]] = {}  # for each task name, the jobs whose artifacts the task gets
    for job in jobs:
        with conversion.attempt(job.task, job.node, "needs"):
            sources[job.name] = connect(job, jobs)
        with conversion.attempt(job.task, root.keys[job.origin], job.origin):
            convert_job(job)
        job.task[ORIGINAL] = text_values(job.node)  # the job's source, which is written as a comment for a `todo`
    for job in jobs:
        take_artifacts(job, sources.get(job.name, ()))


def _report_external_state(root: MapNode, draft: Draft, conversion: Conversion) -> None:
    """Report what depends on state that GitLab keeps outside the file."""
    texts = texts_in(root)
    if re.search(r"\bschedules?\b", texts):
        conversion.change(root, "schedules are settings at GitLab, and not in the file: add 'schedule'")
    for name, task in draft["tasks"].items():
        if re.search(r"== 'schedule'", f"{draft.get('when')} {task.get('when')}"):
            conversion.change(root, f"whether '{shortened(name)}' runs depends on a schedule, and the file has none")
    for number in dict.fromkeys(re.findall(r"\bCI_PIPELINE_I?ID\b", texts)):
        hint = f"if versions or tags contain it, add the last number, as in $(({number} + 1000))"
        conversion.change(root, f"${number} is the run's number, which starts again at 1: {hint}")
