"""Converts a GitLab CI pipeline: stages become `needs`, and the scripts of each job become steps."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import partial
from itertools import product
from math import prod
from typing import Final

from pistage.core import limits
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.importers.conversion import (
    SECRET_LIKE,
    Conversion,
    Draft,
    KeyRule,
    NotConvertedError,
    as_boolean,
    as_items,
    as_mapping,
    as_text,
    as_texts,
    check_script,
    escaped,
    health_of,
    report_conversion,
)
from pistage.core.definition.importers.documents import GITLAB_SETTINGS
from pistage.core.definition.importers.gitlab_documents import whole_document
from pistage.core.definition.importers.gitlab_rules import JobRule, JobVariables, refs_rule_of, rule_of
from pistage.core.definition.importers.matrix_rows import MatrixRows
from pistage.core.definition.importers.variables import is_of_system
from pistage.core.definition.importers.writer import ORIGINAL
from pistage.core.plans.compat import is_set_by
from pistage.core.plans.plan import Compat
from pistage.core.values.nodes import MapNode, Node, ScalarNode, shortened, text_values, walk_nodes
from pistage.value import Mutable, field, replace

_PULL_POLICIES: Final = {"always": "always", "if-not-present": "missing", "never": "never"}
_OF_ALL_JOBS: Final = ("image", "services", "cache", "before_script", "after_script")
_HINTS: Final = {
    "trigger": "convert that pipeline, and write dep: ./FILE",
    "release": "write a step that creates the release through the Git provider's API",
    "secrets": "write secrets: {VARIABLE: name}, and store it with pistage secret set",
    "id_tokens": "write 'id_tokens', and let its audience trust Pistage",
    "resource_group": "write 'deploys', or 'concurrency' for the pipeline",
}
_STATES: Final = {"": "", "on_success": "", "manual": "", "on_failure": "failure", "always": "always"}
_ANY_RUNNER: Final = re.compile(r"docker|linux|shared|gitlab-org|saas-linux-\w+-amd64")
#: Matches where a script sets a variable. `NAME=$NAME` does not count, because it only forwards an outside value.
_ASSIGNED: Final = re.compile(
    r'\b(?:for|read(?: -r)?) +([A-Z]\w*)|\b([A-Z]\w{0,99})=(?!"\$\{?\2\}?"|\$(?:\2\b|\{\2\})(?!:))'
)
_UNITS: Final = {"d": 86_400, "h": 3_600, "m": 60, "s": 1, "w": 604_800, "mo": 2_592_000, "y": 31_536_000}
#: An artifact is rooted at the common parent directory of its paths. Adding this dummy path leaves no common parent, so
#: the full paths are preserved.
_WHOLE_PATHS: Final = ".keep-whole-paths"


class _Job(Mutable):
    name: str
    node: MapNode
    variables: JobVariables
    task: Draft = field(default_factory=dict)
    stage: int = 0
    exports: dict[str, str] = field(default_factory=dict)  # assignments that need a shell, by variable
    is_optional: bool = False  # an optional manual job, which later stages do not wait for


def converted_pipeline(root: MapNode, conversion: Conversion) -> Draft:
    """Convert a GitLab CI file to an equivalent draft pipeline."""
    draft: Draft = {"name": "CI", "compat": "gitlab", "on": {"push": True, "tag": True}}
    has_lfs = "filter=lfs" in (conversion.read(".gitattributes") or "")
    draft["checkout"] = {"depth": 20} | ({"lfs": True} if has_lfs else {})  # the defaults of GitLab's runner
    root = whole_document(root, conversion, draft)
    texts = " ".join(one.text for one in walk_nodes(root) if isinstance(one, ScalarNode))
    draft["on"] |= {"pull_request": True} if "merge_request" in texts.lower() else {}
    draft["on"] |= {"manual": True} if re.search(r"\bweb\b(?![/.-])", texts) else {}
    if re.search(r"\bschedules?\b", texts):
        conversion.change(root, "schedules are settings at GitLab, and not in the file: add 'schedule'")
    variables = JobVariables(conversion=conversion, written={})
    with conversion.attempt(draft, root.keys.get("variables", root), "variables"):
        variables = replace(variables, written=_variables_in(root.get("variables")))
    workflow = as_mapping(root.get("workflow"))
    rules: dict[str, KeyRule] = {"rules": partial(_set_workflow, draft, variables), "name": "it only names pipelines"}
    conversion.apply(workflow, rules, draft, {})
    stages = [".pre", *(as_texts(root.get("stages")) or ("build", "test", "deploy")), ".post"]
    jobs = {}
    for name in (name for name in root.entries if name not in GITLAB_SETTINGS and not name.startswith(".")):
        job = _Job(name=name, node=as_mapping(None), variables=variables)
        with conversion.attempt(job.task, root.keys[name], name):
            job.node = _with_defaults(as_mapping(root.get(name)), root)
            if re.search("windows|macos", " ".join(as_texts(job.node.get("tags")))):
                conversion.drop(root.keys[name], f"the job '{shortened(name)}', by its tags: agents run on Linux")
                continue
            _convert(job, stages, has_merges="pull_request" in draft["on"] and not workflow.get("rules"))
        jobs[name] = job
    for job in jobs.values():
        with conversion.attempt(job.task, job.node, "needs"):
            _connect(job, jobs)
        job.task[ORIGINAL] = text_values(job.node)
    draft["tasks"] = {name: job.task for name, job in jobs.items()}
    _share_variables(draft)
    return draft


def ported_pipeline(root: MapNode, report: DocumentReport) -> Node:
    """Report the remarks of `pistage import` about a GitLab CI file as `lint` diagnostics."""
    return report_conversion(root, report, converted_pipeline, "a GitLab CI pipeline")


def _set_workflow(draft: Draft, variables: JobVariables, node: Node) -> None:
    rule = rule_of(node, variables, usual="always")
    if rule.paths:
        draft["on"]["paths"] = list(rule.paths)
    draft["when"] = {"true": None, "false": False}.get(rule.condition, rule.condition)


def _variables_in(node: Node | None) -> dict[str, str]:
    found = {}
    for name, value in as_mapping(node).entries.items():
        said = as_mapping(value, "value", "description", "options", "expand") if isinstance(value, MapNode) else None
        text = as_text(said.get("value") if said else value)
        found[name] = text if not said or as_boolean(said.get("expand"), default=True) else text.replace("$", "$$")
    return found


def _with_defaults(job: MapNode, root: MapNode) -> MapNode:
    default = as_mapping(root.get("default"))
    entries = {name: root.entries[name] for name in _OF_ALL_JOBS if name in root.entries} | default.entries
    taken = {name: node for name, node in entries.items() if _inherits(job, "default", name)}
    return replace(job, entries=taken | job.entries, keys=root.keys | default.keys | job.keys)


def _inherits(job: MapNode, kind: str, name: str) -> bool:
    said = as_mapping(job.get("inherit"), "default", "variables").get(kind)
    return said is None or not {"true", name}.isdisjoint(as_texts(said))


def _convert(job: _Job, stages: list[str], *, has_merges: bool) -> None:
    """Convert one GitLab job to a Pistage task, and store the result in `job.task`.

    Set `has_merges` if merge requests trigger the pipeline but run only the jobs that opt in.
    """
    task, node, conversion = job.task, job.node, job.variables.conversion
    if (stage := as_text(node.get("stage")) or "test") not in stages or job.name == "pages":
        raise NotConvertedError(
            "GitLab Pages is not supported" if job.name == "pages" else f"there is no stage '{shortened(stage)}'"
        )
    conversion.spend(len(job.variables.written) + len(stages))
    inherited = {name: text for name, text in job.variables.written.items() if _inherits(node, "variables", name)}
    job.stage, job.variables = (
        stages.index(stage),
        replace(job.variables, written=inherited | _variables_in(node.get("variables"))),
    )
    with conversion.attempt(task, node, "parallel"):
        _set_matrix(job)
    with conversion.attempt(task, node.keys.get("variables", node), "variables"):
        _set_variables(job)
    rules: dict[str, KeyRule] = {
        **dict.fromkeys(("stage", "variables", "inherit", "parallel", "needs", "dependencies", "before_script")),
        **dict.fromkeys(("rules", "only", "except", "when", "allow_failure")),
        "image": partial(_set_image, job),
        "services": partial(_add_services, job),
        "script": lambda script: _add_step(job, "script", [*as_texts(node.get("before_script")), *as_texts(script)]),
        "after_script": lambda script: _add_step(job, "after_script", as_texts(script), when="always", may_fail=True),
        "cache": partial(_set_cache, job),
        "artifacts": partial(_set_artifacts, job),
        "environment": partial(_set_environment, job),
        "timeout": lambda value: task.update(timeout=_duration(as_text(value))),
        "retry": partial(_set_retry, job),
        "tags": partial(_check_tags, job),
        "interruptible": "a new commit cancels the older runs of its pull request",
        "coverage": "it only shows a number; 'reports' reads coverage here",
    } | ({"resource_group": "'deploys' lets one task run at a time"} if node.get("environment") else {})
    conversion.apply(node, rules, task, _HINTS)
    with conversion.attempt(task, node.keys.get("rules", node), "rules" if node.get("rules") else "only"):
        if said := node.get("rules"):
            _set_rule(job, rule_of(said, job.variables, usual=as_text(node.get("when")) or "on_success"))
        else:
            _set_rule(job, refs_rule_of(node, job.variables, has_workflow=not has_merges))
    if "todo" not in task and not (task.get("steps") and task.get("image")):
        raise NotConvertedError("it has no script" if task.get("image") else "its runner chose the image: set 'image'")


def _set_rule(job: _Job, rule: JobRule) -> None:
    own = as_text(job.node.get("when"))
    if (when := rule.when or own) not in _STATES:
        raise NotConvertedError(f"'when: {shortened(when)}' is not converted")
    allowed = job.node.get("allow_failure")
    if isinstance(allowed, MapNode):
        raise NotConvertedError("'may_fail' does not support exit codes: test them in the script")
    default = when == "manual" and not job.node.get("rules")
    may_fail = rule.allow_failure == "true" if rule.allow_failure else as_boolean(allowed, default=default)
    job.is_optional = when == "manual" and may_fail
    if job.is_optional:
        said = f"'{shortened(job.name)}' waits for an approval, and its run ends only when that is decided"
        job.variables.conversion.change(job.node, said)
    condition = {"true": None, "false": False}.get(rule.condition, rule.condition)
    job.task |= {"when": _STATES[when] or condition, "approve": {"self": True} if when == "manual" else None}
    job.task |= {"may_fail": may_fail or None, "paths": list(rule.paths)}
    if _STATES[when] and condition is not None:
        # A task's `when` is either a status or a condition, so the condition moves to its step.
        if len(job.task.get("steps", ())) != 1 or "deploys" in job.task:
            raise NotConvertedError(f"a task has either when: {_STATES[when]} or a condition: test it in the scripts")
        job.task["steps"][0]["when"] = condition


def _set_matrix(job: _Job) -> None:
    if (node := job.node.get("parallel")) is None:
        return
    rows: list[dict[str, str]] = []
    for item in as_items(as_mapping(node, "matrix").get("matrix")) if isinstance(node, MapNode) else ():
        lists = {name: as_texts(values) for name, values in as_mapping(item).entries.items()}
        job.variables.conversion.spend(prod(map(len, lists.values())) * 20)
        rows += (dict(zip(lists, values, strict=True)) for values in product(*lists.values()))
    if isinstance(node, ScalarNode) and re.fullmatch("[0-9]{1,3}", node.text):
        rows = [{"CI_NODE_INDEX": str(number + 1), "CI_NODE_TOTAL": node.text} for number in range(int(node.text))]
    if not 0 < len(rows) <= limits.LEGS_MAX or any("$" in value for row in rows for value in row.values()):
        raise NotConvertedError("it must be a number, or a matrix of plain values")
    written = job.variables.written
    matrix = MatrixRows(rows)
    if any(name in written and name not in row for row in rows for name in matrix.names):
        raise NotConvertedError("a variable is in some items of the matrix only: give it a value in each")
    job.variables = replace(job.variables, written={**written, **rows[0]}, matrix=frozenset(matrix.names))
    job.task["matrix"] = matrix.written()
    job.task["env"] = {name: f"{{{{ .matrix.{name} }}}}" for name in matrix.names}


def _set_variables(job: _Job) -> None:
    checkout: Draft = {}
    for name in (name for name in job.variables.written if name not in job.variables.matrix):
        value = job.variables.constant(f"${{{name}}}" if name.isidentifier() else job.variables.written[name])
        if name == "GIT_DEPTH" and re.fullmatch("[0-9]{1,6}", value or ""):
            checkout["depth"] = int(value or "")
        elif name == "GIT_SUBMODULE_STRATEGY":
            checkout["submodules"] = value != "none"
        elif name in {"GIT_CHECKOUT", "GIT_CLONE_PATH", "GIT_SUBMODULE_PATHS", "GIT_SUBMODULE_UPDATE_FLAGS"}:
            raise NotConvertedError(f"{name} has no effect on the checkout here: see 'checkout'")
        elif value is not None:
            job.task.setdefault("env", {})[name] = escaped(value)
        else:
            parts = job.variables.parts(job.variables.written[name], (name,))
            word = "".join(re.sub(r'[\\$`"]', r"\\\g<0>", plain) + (one and f"${{{one}}}") for plain, one in parts)
            job.exports[name] = f'export {name}="{word}"'
    job.task["checkout"] = job.variables.written.get("GIT_STRATEGY") not in {"none", "empty"} and checkout


def _add_step(job: _Job, name: str, lines: list[str], **keys: object) -> None:
    """Add a step that runs `lines`, and check the variables that it reads.

    A variable that the file does not set must come from the GitLab project's settings. It becomes a secret if its name
    suggests one, and otherwise a `todo`.
    """
    if not lines:
        return
    script = "".join(f"{line.rstrip(chr(10))}\n" for line in (*job.exports.values(), *lines))
    step: Draft = {"name": name, "run": escaped(script), **keys}
    job.task.setdefault("steps", []).append(step)
    check_script(script)
    assigned = {one or other for one, other in _ASSIGNED.findall(script)}
    known = (job.variables.written.keys() - job.exports.keys()) | job.variables.matrix | assigned
    for variable, has_default in dict.fromkeys(re.findall(r"(?<!\\)\$\{?([A-Z][A-Z0-9_]*)\b(:?[-=+])?", script)):
        if variable in known or is_of_system(variable) or is_set_by(Compat.GITLAB, variable):
            continue
        if SECRET_LIKE.search(variable) and not variable.startswith("CI_"):
            step.setdefault("secrets", {})[variable] = job.variables.conversion.secret(variable)
        elif variable.startswith(("CI_", "GITLAB_")) or not (has_default and f"${{{variable}{has_default}" in script):
            said = f"nothing in this file sets ${shortened(variable)}: give it a value in 'env' or 'secrets'"
            job.variables.conversion.todo(job.task, job.node, said)


def _set_image(job: _Job, node: Node) -> None:
    said = as_mapping(node, "name", "entrypoint", "pull_policy") if isinstance(node, MapNode) else None
    if said and any(as_texts(said.get("entrypoint"))):
        raise NotConvertedError("scripts do not run through an entrypoint: call it in the script")
    job.task["image"] = job.variables.template(as_text(said.get("name") if said else node))
    if pull := _pull_of(node):
        job.task["pull"] = pull


def _pull_of(image: Node | None) -> str:
    """Convert the `pull_policy` of a GitLab image.

    Return "" if it is absent. Also return "" for `always` followed by a fallback policy, since that is Pistage's
    default.
    """
    policies = as_texts(image.get("pull_policy")) if isinstance(image, MapNode) else []
    if not _PULL_POLICIES.keys() >= set(policies):
        raise NotConvertedError("'pull_policy' is always, if-not-present or never")
    has_fallback = len(set(policies)) > 1 and policies[0] == "always"
    return _PULL_POLICIES[policies[0]] if policies and not has_fallback else ""


def _add_services(job: _Job, node: Node) -> None:
    for item in as_items(node):
        known = ("name", "alias", "command", "variables", "pull_policy")
        said = as_mapping(item, *known) if isinstance(item, MapNode) else None
        image = job.variables.template(as_text(said.get("name") if said else item))
        if "dind" in image:
            raise NotConvertedError("steps have no Docker engine: use dep: Build and Push Image")
        hosts = as_text(said and said.get("alias")).replace(",", " ").split()
        hosts = hosts or [re.sub(r"(?::[^/]*|@.*)$", "", image).replace("/", "-")]
        if len(hosts) > 1 or not hosts[0]:
            raise NotConvertedError("a service needs an image and a single name: choose one of its aliases")
        own = {
            name: job.variables.template(text) for name, text in _variables_in(said and said.get("variables")).items()
        }
        service = {"image": image, "env": job.task.get("env", {}) | own, "health": health_of(image)}
        # In GitLab, a service does not inherit the pull policy of its job's image, and defaults to `always`.
        service["pull"] = _pull_of(item) or (_pull_of(job.node.get("image")) and "always")
        service["command"] = [escaped(word) for word in as_texts(said and said.get("command"))]
        job.task.setdefault("services", {})[hosts[0]] = {key: value for key, value in service.items() if value}
        if missing := ", ".join(name for name in job.exports if name not in own):
            hint = "if it needs them, set them in its 'env' or 'secrets'"
            job.variables.conversion.change(item, f"the service '{hosts[0]}' does not get {missing}: {hint}")
        if not service["health"]:
            job.variables.conversion.change(
                item, f"steps do not wait for the port of '{hosts[0]}': add a 'health' check"
            )


def _set_cache(job: _Job, node: Node) -> None:
    caches = [as_mapping(one, "paths", "key", "policy", "when", "fallback_keys") for one in as_items(node)]
    paths = [job.variables.template(path) for one in caches for path in as_texts(one.get("paths"))]
    if not paths or not job.task.get("steps"):
        return
    keys = [one.get("key") for one in caches]
    files = [
        file
        for key in keys
        if isinstance(key, MapNode)
        for file in as_texts(as_mapping(key, "files", "prefix").get("files"))
    ]
    name = "-".join(as_text(key.get("prefix") if isinstance(key, MapNode) else key) for key in keys)
    # Remove the ref from the key, since Pistage already scopes caches by ref.
    name = re.sub(
        r"\$\{?CI_COMMIT_REF_(?:SLUG|NAME)\}?", "", re.sub(r"\$\{?CI_JOB_NAME(?:_SLUG)?\}?", lambda _: job.name, name)
    )
    cache = {"paths": paths, "key": job.variables.template(name.strip("-")) or "default"}
    job.task["steps"][0]["cache"] = cache | ({"files": files} if files else {})
    said = "it is saved after each success, and an older one is restored if no exact one exists"
    job.variables.conversion.change(node, f"'cache': {said}")


def _set_artifacts(job: _Job, node: Node) -> None:
    said = as_mapping(node, "paths", "exclude", "when", "expire_in", "reports", "name", "expose_as")
    keep, when = as_text(said.get("expire_in")), as_text(said.get("when")).removeprefix("on_")
    files: Draft = {
        key: [job.variables.template(one) for one in as_texts(said.get(key))] for key in ("paths", "exclude")
    }
    files |= {"when": when.removesuffix("success"), "keep": keep and _duration(keep), "missing": "ignore"}
    job.task["artifacts"] = {"files": {key: value for key, value in files.items() if value}} if files["paths"] else {}
    for kind, report in as_mapping(said.get("reports")).entries.items():
        if kind == "dotenv":
            raise NotConvertedError("write the values of 'dotenv' as 'outputs' of the task")
        if kind in {"junit", "coverage_report"}:
            paths = as_texts(report.get("path") if isinstance(report, MapNode) else report)
            job.task.setdefault("reports", {})[kind.removesuffix("_report")] = list(map(job.variables.template, paths))
        else:
            job.variables.conversion.drop(report, f"the report '{shortened(kind)}': it is only for display")
    if said.entries.keys() & {"name", "expose_as"}:
        job.variables.conversion.drop(node, "'name' and 'expose_as' of artifacts: they only name downloads")


def _set_environment(job: _Job, node: Node) -> None:
    name = as_text(
        as_mapping(node, "name", "url", "deployment_tier").get("name") if isinstance(node, MapNode) else node
    )
    job.task["deploys"] = job.variables.template(name)
    job.variables.conversion.note_environment(node, name, "GitLab")


def _set_retry(job: _Job, node: Node) -> None:
    said = as_mapping(node, "max", "when") if isinstance(node, MapNode) else None
    count = as_text(said.get("max") if said else node)
    if said and (causes := as_texts(said.get("when"))) and {"always", "script_failure"}.isdisjoint(causes):
        job.variables.conversion.drop(node, "'retry' for failures of the runner: such tasks are retried anyway")
    else:
        job.task["retry"] = int(count) if re.fullmatch("[0-9]", count) else count


def _check_tags(job: _Job, node: Node) -> None:
    if not all(map(_ANY_RUNNER.fullmatch, as_texts(node))):
        raise NotConvertedError("if the job needs a certain machine, write 'agent' with its labels")
    job.variables.conversion.drop(node, "'tags': they match any Linux runner")


def _duration(text: str) -> str:
    parts = re.findall(r"([0-9]{1,9}) *(?:(mo|[dhmswy])[a-z]*)?(?:[ ,]|and)*", text.lower())
    if text == "never" or not parts or re.search(r"[^\w ,]", text):
        return "forever" if text == "never" else text
    seconds = sum(int(number) * _UNITS[unit or "s"] for number, unit in parts)
    return next(f"{seconds // _UNITS[unit]}{unit}" for unit in "dhms" if seconds % _UNITS[unit] == 0)


def _connect(job: _Job, jobs: Mapping[str, _Job]) -> None:
    """Convert a GitLab job's stage or `needs` to task dependencies.

    Also make the task download the artifacts of earlier jobs and copy them to their original paths, as GitLab does.
    """
    job.variables.conversion.spend(len(jobs))
    if job.node.get("needs") is None:
        sources = sorted(
            (one for one in jobs.values() if one.stage < job.stage and not one.is_optional), key=lambda one: one.stage
        )
        last = max((one.stage for one in sources if _waits_for_stages(one)), default=0)
        needs = [one.name for one in sources if one.stage >= last]
    else:
        items = [
            as_mapping(one, "job", "artifacts", "optional") if isinstance(one, MapNode) else one
            for one in as_items(job.node.get("needs"))
        ]
        named = {as_text(one.get("job") if isinstance(one, MapNode) else one): one for one in items}
        needs = [name for name, one in named.items() if name in jobs or not _says(one, "optional", "true")]
        sources = [jobs[name] for name in needs if name in jobs and not _says(named[name], "artifacts", "false")]
    if (chosen := job.node.get("dependencies")) is not None:
        sources = [one for one in sources if one.name in as_texts(chosen)]
    files: dict[str, str] = {}
    directories = []
    for one in (one for one in sources if one.task.get("artifacts")):
        paths = one.task["artifacts"]["files"]["paths"]
        paths += [] if _WHOLE_PATHS in paths else [_WHOLE_PATHS]
        directory = f".artifacts/{len(files) + 1}-{re.sub('[^A-Za-z0-9]+', '-', one.name)}"
        files[directory] = escaped(f"{one.name}.files")
        directories.append(directory + ("/*" if one.task.get("matrix") else ""))
        needs.append(one.name)
    job.task |= {"needs": list(dict.fromkeys(needs)), "files": files}
    if files and job.task.get("steps"):
        copy = (
            f'for one in {" ".join(directories)}; do [ ! -d "$one" ] || cp -RPf "$one/." .; done; rm -rf .artifacts\n'
        )
        job.task["steps"][0]["run"] = copy + job.task["steps"][0]["run"]


def _waits_for_stages(job: _Job) -> bool:
    """Return whether the job runs only after all earlier stages have passed.

    A job that depends on it then need not list the jobs of those stages.
    """
    return job.node.get("needs") is None and job.task.get("when") not in {"always", "failure"}


def _says(node: Node, key: str, word: str) -> bool:
    return isinstance(node, MapNode) and as_text(node.get(key)) == word


def _share_variables(draft: Draft) -> None:
    """Move the variables that are equal in all tasks to the pipeline's `env`."""
    first, *others = [task.get("env", {}) for task in draft["tasks"].values()] or [{}]
    draft["env"] = {
        name: text
        for name, text in first.items()
        if ".matrix" not in text and all(one.get(name) == text for one in others)
    }
    for task in draft["tasks"].values():
        task["env"] = {name: text for name, text in task.get("env", {}).items() if name not in draft["env"]}
