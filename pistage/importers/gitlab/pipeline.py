"""Converts a GitLab CI pipeline: its variables and `workflow`, and the order of its jobs. Stages become `needs`.

A `NotConvertedError` within `conversion.attempt` becomes a `todo` note in the draft, and `conversion.change` tells the
user of a difference. Conditions are the source text of Pistage expressions, so "true" means always and "false" never.

`JobVariables` describes the variables that a job sees:

- `written` has each variable's text from the file.
- `given` overrides that with a Pistage expression where the run decides the value, such as `.stage` for an input.
- `free` names the inputs that accept any text. Only scripts and conditions may read those.

A `JobRule` is one outcome of GitLab's `rules`: a `condition`, and the `paths` of its `changes`.

A GitLab job becomes several tasks if its rules have several outcomes. Each is a `GitLabJob`, whose `name` is the task's
name, and whose `origin` is the job's name in the GitLab file. Its `is_optional` marks a manual job that later stages do
not wait for.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.other_tools.documents import GITLAB_SETTINGS
from pistage.core.definition.templates.untrusted_inputs import chooses_code
from pistage.core.values.nodes import MapNode, Node, shortened, text_values
from pistage.importers.conversion import (
    Conversion,
    Draft,
    KeyRule,
    NotConvertedError,
    as_items,
    as_mapping,
    as_text,
    as_texts,
    atom,
    either,
    escaped,
    literal,
    report_conversion,
)
from pistage.importers.gitlab.documents import whole_document
from pistage.importers.gitlab.jobs import CANCELS, OF_REGISTRY, GitLabJob, convert_job, jobs_of, texts_in
from pistage.importers.gitlab.rules import JobRule, JobVariables, changed_files, rules_of, variables_in
from pistage.importers.gitlab.sharing import share_repeated
from pistage.importers.writer import ORIGINAL
from pistage.value import replace

#: Only gitlab.com's registry is known. `.invalid` never resolves, so no login can reach a wrong host.
_REGISTRY: Final = (
    "{{ 'registry.gitlab.com' if .git.url | starts_with('https://gitlab.com/') else 'registry.invalid' }}"
)


def converted_pipeline(root: MapNode, conversion: Conversion) -> Draft:
    """Convert a GitLab CI file to an equivalent draft pipeline."""
    draft: Draft = {"name": "CI", "compat": "gitlab", "on": {"push": True, "tag": True}}
    has_lfs = "filter=lfs" in (conversion.read(".gitattributes") or "")
    draft["checkout"] = {"depth": 20} | ({"lfs": True} if has_lfs else {})  # the defaults of GitLab's runner
    root = whole_document(root, conversion, draft)  # resolves `include`, `extends` and references
    all_text = texts_in(root)  # one string, with all strings of the file
    _add_mentioned_events(draft, all_text)
    variables = JobVariables(conversion=conversion, written={})  # used if the file's variables cannot be converted
    with conversion.attempt(draft, root.keys.get("variables", root), "variables"):
        variables = _global_variables(root, draft, conversion)
    workflow = as_mapping(root.get("workflow"))
    with conversion.attempt(draft, workflow.keys.get("rules", root), "rules"):
        variables = _set_workflow(draft, variables, workflow.get("rules"))
    # None marks a key that is already converted, and a string is the reason for dropping a key. `apply` reports those
    # reasons, and makes a `todo` of any other key.
    key_rules: dict[str, KeyRule] = {"rules": None, "name": "it only names pipelines", "auto_cancel": CANCELS}
    conversion.apply(workflow, key_rules, draft, hints={})
    if "$[[" in all_text and "spec" in root.entries:
        conversion.todo(draft, root.keys["spec"], "'spec': write its 'inputs', and {{ .name }} for $[[ inputs.name ]]")
    # Without rules in `workflow`, a merge request runs only the jobs that opt in.
    must_opt_in = "pull_request" in draft["on"] and not workflow.get("rules")
    visible = (name for name in root.entries if not name.startswith("."))  # a hidden job is only a template
    names = (name for name in visible if name not in GITLAB_SETTINGS)
    jobs = [job for name in names for job in jobs_of(name, root, variables, has_merges=must_opt_in)]
    _convert_jobs(jobs, root, conversion)
    draft["tasks"] = {job.name: job.task for job in jobs}
    _note_settings(root, draft, conversion)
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


def _convert_jobs(jobs: Sequence[GitLabJob], root: MapNode, conversion: Conversion) -> None:
    """Connect and convert each job. Then pass on the artifacts, which are known only once all jobs are converted."""
    sources: dict[str, list[GitLabJob]] = {}  # for each task name, the jobs whose artifacts the task gets
    for job in jobs:
        with conversion.attempt(job.task, job.node, "needs"):
            sources[job.name] = _connect(job, jobs)
        with conversion.attempt(job.task, root.keys[job.origin], job.origin):
            convert_job(job)
        job.task[ORIGINAL] = text_values(job.node)  # the job's source, which is written as a comment for a `todo`
    for job in jobs:
        _take_artifacts(job, sources.get(job.name, ()))


def _note_settings(root: MapNode, draft: Draft, conversion: Conversion) -> None:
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


def _global_variables(root: MapNode, draft: Draft, conversion: Conversion) -> JobVariables:
    """Read the global variables. Those that GitLab shows in the form "Run pipeline" become inputs."""
    written = variables_in(root.get("variables"))
    given = {}  # the Pistage expression of each variable whose value the run decides
    free = set()  # the inputs that accept any text
    for name, node in as_mapping(root.get("variables")).entries.items():
        if not isinstance(node, MapNode):
            continue
        is_in_form = "description" in node.entries or "options" in node.entries
        if not is_in_form:
            continue
        options = as_texts(node.get("options"))
        is_plain = "$" not in written[name] and name.isidentifier()
        # An input that selects code must not accept free text.
        if not is_plain or (not options and chooses_code(name)):
            hint = "to choose it in a manual run, declare an input with 'options'"
            conversion.change(node, f"the form's variable {shortened(name)} always has its default: {hint}")
            continue
        declaration: Draft = {"default": written[name]}
        if options:
            declaration["options"] = options
        if description := as_text(node.get("description")):
            declaration["description"] = description
        draft.setdefault("inputs", {})[name] = declaration
        draft["on"]["manual"] = True
        given[name] = f".{name}"
        if not options:
            free.add(name)
    given |= _registry_variables(root, draft, conversion, written)
    return JobVariables(conversion=conversion, written=written, given=given, free=frozenset(free))


def _registry_variables(root: MapNode, draft: Draft, conversion: Conversion, written: dict[str, str]) -> dict[str, str]:
    """Return an expression for each of GitLab's registry variables, such as CI_REGISTRY, that the file only reads.

    The expressions use the parameter `registry`, which is added to the draft.
    """
    names = [name for name in OF_REGISTRY if name not in written and re.search(rf"{name}\b", texts_in(root))]
    if names:
        draft["with"] = {"registry": _REGISTRY}
        conversion.change(root, "$CI_REGISTRY is known only for gitlab.com: elsewhere, set 'registry' in 'with'")
        conversion.variables["CI_REGISTRY"] = None  # adds it to the set of variables that the user may have to set
    return {name: OF_REGISTRY[name] for name in names}


def _set_workflow(draft: Draft, variables: JobVariables, node: Node | None) -> JobVariables:
    """Convert the `rules` of `workflow`, and return the global variables with those that the rules set."""
    # `usual` is the default of `when`. A file without rules is treated as having one rule that always matches.
    rules = rules_of(node, variables, usual="always") if node else [JobRule(condition="true")]
    _set_changed_files(draft, rules, variables.conversion)
    condition = either(rule.condition for rule in rules)
    draft["when"] = None if condition == "true" else condition  # None: the pipeline needs no `when`
    if condition == "false":
        draft["when"] = False
        variables.conversion.change(node or as_mapping(None), "the pipeline can never run: none of its rules can match")
    return _with_rule_variables(variables, rules)


def _set_changed_files(draft: Draft, rules: Sequence[JobRule], conversion: Conversion) -> None:
    """Convert the `changes` of the workflow's rules to `on.changed`.

    `on.changed` filters every run, so the `changes` must apply to every run too. A rule's `unless` is the condition
    under which its paths are ignored, so there must be a single rule whose `unless` is "false".
    """
    has_changes = any(rule.paths for rule in rules)
    applies_to_every_run = len(rules) == 1 and rules[0].unless == "false"
    if has_changes and not applies_to_every_run:
        raise NotConvertedError("only some of them have 'changes': write 'changed' in 'on' or in the tasks")
    if files := changed_files(rules[0], conversion):
        draft["on"]["changed"] = files


def _with_rule_variables(variables: JobVariables, rules: Sequence[JobRule]) -> JobVariables:
    """Give each variable that a rule sets an expression of the form `VALUE if CONDITION else EARLIER_VALUE`."""
    given = dict(variables.given)
    for rule in rules:
        for name, text in rule.variables:
            default = variables.written.get(name, "")
            reads_variables = "$" in text or "$" in default
            if reads_variables or name in variables.given:
                raise NotConvertedError(f"{shortened(name)} depends on other variables: write it in 'env'")
            otherwise = given.get(name, literal(default))
            given[name] = f"{literal(text)} if {atom(rule.condition)} else {otherwise}"
    return replace(variables, given=given)


def _connect(job: GitLabJob, jobs: Sequence[GitLabJob]) -> list[GitLabJob]:
    """Convert a GitLab job's stage or `needs` to task dependencies, and give it the dotenv variables of earlier jobs.

    Return the jobs whose artifacts it gets.
    """
    job.variables.conversion.spend(len(jobs))  # counts the search through all jobs towards the limit on work
    if job.node.get("needs") is None:
        needed, sources = _by_stage(job, jobs)
    else:
        needed, sources = _by_needs(job, jobs)
    if job.task.get("when") == "failure" and not needed:
        job.variables.conversion.change(job.node, f"'{shortened(job.name)}' can never run: no job before it can fail")
    chosen = job.node.get("dependencies")
    if chosen is not None:
        sources = [one for one in sources if one.origin in as_texts(chosen)]
    with_outputs = [one for one in sources if "outputs" in one.task]
    job.task["needs"] = list(dict.fromkeys(one.name for one in (*needed, *with_outputs)))
    _take_outputs(job, with_outputs)
    return sources


def _by_needs(job: GitLabJob, jobs: Sequence[GitLabJob]) -> tuple[list[GitLabJob], list[GitLabJob]]:
    """Return the jobs that a job with `needs` waits for, and the jobs whose artifacts it gets.

    An item of `needs` is a job's name, or a mapping such as `{job: build, artifacts: false, optional: true}`.

    This also changes the task of each optional manual job that is needed, so that its rejection stops `job`.
    """
    items = [
        as_mapping(one, "job", "artifacts", "optional") if isinstance(one, MapNode) else one
        for one in as_items(job.node.get("needs"))
    ]
    item_by_name = {as_text(one.get("job") if isinstance(one, MapNode) else one): one for one in items}
    for name in sorted(item_by_name.keys() - {one.origin for one in jobs}):
        if not _has_option(item_by_name[name], "optional", "true"):
            job.variables.conversion.todo(job.task, job.node, f"'needs': there is no task '{shortened(name)}'")
    needed = [one for one in jobs if one.origin in item_by_name]
    sources = [one for one in needed if not _has_option(item_by_name[one.origin], "artifacts", "false")]
    for one in needed:
        _check_need(job, one, is_need_optional=_has_option(item_by_name[one.origin], "optional", "true"))
        if one.is_optional:
            # `one` is an optional manual job. Remove its `may_fail`, or `job` would run after `one` is rejected.
            one.task["may_fail"] = None
    return needed, sources


def _by_stage(job: GitLabJob, jobs: Sequence[GitLabJob]) -> tuple[list[GitLabJob], list[GitLabJob]]:
    """Return the jobs that a job without `needs` waits for, and the jobs whose artifacts it gets."""
    earlier = [one for one in jobs if one.stage < job.stage]
    earlier.sort(key=lambda one: one.stage)
    required = [one for one in earlier if not one.is_optional]
    # Leave out the stages that a needed job already waits for. With the stages build, test and deploy, a deploy job
    # need not list the build jobs if a test job waits for them. If no job waits like that, list all stages from 0.
    first_listed_stage = max((one.stage for one in required if _waits_for_stages(one)), default=0)
    needed = [one for one in required if one.stage >= first_listed_stage]
    # People start manual jobs in order, so a manual job gets the artifacts of an optional one.
    is_manual = bool(job.task.get("approve"))  # a manual job becomes a task that waits for an approval
    sources = earlier if is_manual else required
    return needed, sources


def _take_outputs(job: GitLabJob, sources: Sequence[GitLabJob]) -> None:
    """Give a job the dotenv variables of `sources`. An empty output leaves the variable's earlier value."""
    given = dict(job.variables.given)
    for source in sources:
        task = f".{source.name}" if source.name.isidentifier() else f"[{literal(source.name)}]"
        for name in source.task["outputs"]:
            output = f".needs{task}.outputs.{name}"
            default = job.variables.written.get(name, "")
            if "$" in default:
                raise NotConvertedError(f"a dotenv report overrides {shortened(name)}, which has variables: rename one")
            earlier = given.get(name, literal(default) if default else "")  # an expression, or "" if there is no value
            if earlier:
                given[name] = f"{output} if {output} != '' else {atom(earlier)}"
            else:
                given[name] = output
    job.variables = replace(job.variables, given=given)


def _check_need(job: GitLabJob, needed: GitLabJob, *, is_need_optional: bool) -> None:
    """Tell the user if the task of `job` could run although the task of `needed` was skipped.

    In GitLab, a job does not run without a job that it needs, unless that item of `needs` has `optional: true`
    (`is_need_optional`). In Pistage, a skipped task blocks nothing.
    """
    conversion = job.variables.conversion
    name = shortened(needed.origin)
    own = job.rule
    other = needed.rule
    if needed.task.get("when") == "failure" and job.task.get("when") != "always":
        conversion.todo(job.task, job.node, f"'needs': '{name}' runs only after a failure: make both jobs one task")
    elif own and other and not is_need_optional:  # a rule is None if its job could not be converted
        # Stay silent if `needed` always runs, has the condition of `job`, or has the default of a job without rules.
        condition_without_rules = ".git.event != 'pull_request'"
        is_implied = other.condition in {"true", own.condition, condition_without_rules}
        has_other_paths = bool(other.paths) and other.paths != own.paths
        if not is_implied or has_other_paths:
            conversion.change(job.node, f"tasks that need '{name}' run even if it is skipped, which GitLab refuses")


def _take_artifacts(job: GitLabJob, sources: Sequence[GitLabJob]) -> None:
    """Give a job the artifacts of `sources`. `TASK.files` names the artifact `files` of the task TASK."""
    names = [one.name for one in sources if one.task.get("artifacts")]
    if names:
        job.task["files"] = [escaped(f"{name}.files") for name in names]
        job.task["needs"] = list(dict.fromkeys([*job.task["needs"], *names]))


def _waits_for_stages(job: GitLabJob) -> bool:
    """Return whether the job runs only after all earlier stages have passed.

    A job that depends on it then need not list the jobs of those stages.
    """
    return job.node.get("needs") is None and job.task.get("when") not in {"always", "failure"}


def _has_option(node: Node, key: str, word: str) -> bool:
    return isinstance(node, MapNode) and as_text(node.get(key)) == word
