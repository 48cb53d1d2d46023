"""Converts a GitLab CI job to a task, whose steps are the job's scripts.

The conversion has two passes. `jobs_of` reads what other jobs depend on, such as the stage, rules and outputs. After
`pipeline` has connected the jobs, `convert_job` reads the rest, with the help of `containers` and `stored_files`. Both
passes fill `job.task`, the draft of the task. A key that is None in a draft is left out of the generated file.

A rule's outcome is its `when`, `allow_failure` and `variables`. A job that runs automatically on `main` and manually
elsewhere has two outcomes, and becomes two tasks. A rule's conditions are the source text of Pistage expressions, so
"true" means always and "false" means never.

What cannot be converted raises `NotConvertedError`, which `conversion.attempt` turns into a `todo` in the task.
`conversion.change` and `conversion.drop` tell the user of a difference, and `conversion.spend` charges estimated work
to the import's budget.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from copy import deepcopy
from functools import partial
from itertools import product
from math import prod
from typing import Final

from pistage.core import limits
from pistage.core.definition.document.units import LABEL
from pistage.core.values.nodes import MapNode, Node, ScalarNode, shortened, walk_nodes
from pistage.importers.conversion import (
    Draft,
    KeyRule,
    NotConvertedError,
    as_boolean,
    as_items,
    as_mapping,
    as_text,
    as_texts,
    escaped,
    has_command,
    has_word,
)
from pistage.importers.gitlab.containers import add_service, set_image
from pistage.importers.gitlab.rules import JobRule, JobVariables, changed_files, refs_rule_of, rules_of, variables_in
from pistage.importers.gitlab.scripts import (
    UnsetVariable,
    dotenv_names,
    kaniko_build,
    only_publishes_images,
    unset_variables,
)
from pistage.importers.gitlab.stored_files import convert_duration, set_artifacts, set_cache
from pistage.importers.matrix_rows import MatrixRows
from pistage.value import Mutable, field, replace

#: Keys that apply to all jobs if they are at the top level of the file, as they do under `default`.
_GLOBAL_DEFAULT_KEYS: Final = ("image", "services", "cache", "before_script", "after_script")
_HINTS: Final = {
    "trigger": "convert that pipeline, and write dep: ./FILE",
    "release": "write a step that creates the release through the Git provider's API",
    "secrets": "write secrets: {VARIABLE: name}, and store it with pistage secret set",
    "id_tokens": "write 'id_tokens', and let its audience trust Pistage",
    "resource_group": "write 'concurrency' with this group in the task, or 'deploys'",
}
#: The reason shown for dropping a setting that cancels superseded jobs, such as `interruptible`.
CANCELS: Final = "a new commit cancels the older runs of its pull request"
#: Maps a GitLab job's `when` to the task's `when`. On both sides, "" means that there is no `when`.
_TASK_WHEN: Final = {"": "", "on_success": "", "manual": "", "on_failure": "failure", "always": "always"}
#: Tags that select no particular machine, and so become no agent label.
_GENERIC_TAG: Final = re.compile(r"docker|linux|shared|gitlab-org|saas-linux-\w+-amd64")
#: Variables that connect a job to its `dind` (Docker-in-Docker) service.
_DIND_VARIABLE: Final = re.compile(r"DOCKER_(?:HOST|TLS_CERTDIR|TLS_VERIFY|CERT_PATH|DRIVER)")
_DIND_HOSTS: Final = ("docker", "dind", "docker-dind", "thedockerhost", "localhost", "127.0.0.1")
#: The Pistage expression for each GitLab variable that names the container registry.
OF_REGISTRY: Final = {"CI_REGISTRY": ".registry", "CI_REGISTRY_IMAGE": ".registry ~ '/' ~ (.git.repository | lower)"}


class GitLabJob(Mutable):
    """A job, or one of the tasks that it becomes if its rules have several outcomes."""

    origin: str  # the job's name
    name: str  # the task's name
    node: MapNode
    # `variables.written` has the unexpanded text from the file. `variables.given` takes precedence, and has a Pistage
    # expression for each variable whose value the run decides, such as an input.
    variables: JobVariables
    task: Draft = field(default_factory=dict)
    stage: int = 0
    rule: JobRule | None = None  # None if the job cannot be converted at all
    exports: dict[str, str] = field(default_factory=dict)  # assignments that need a shell, by variable
    is_optional: bool = False  # an optional manual job, which later stages do not wait for


def jobs_of(name: str, root: MapNode, variables: JobVariables, *, has_merges: bool) -> list[GitLabJob]:
    """Read a job as far as other jobs depend on it, and return it once for each outcome of its rules.

    Set `has_merges` if merge requests trigger the pipeline and the file has no `workflow` rules. GitLab then runs a job
    for a merge request only if the job's own `rules` or `only` say so.
    """
    conversion = variables.conversion
    job = GitLabJob(origin=name, name=name, node=as_mapping(None), variables=variables)
    rules: list[JobRule] = []  # stays empty if the job cannot be converted at all
    with conversion.attempt(job.task, root.keys[name], name):
        node = job.node = _with_defaults(as_mapping(root.get(name)), root)
        if re.search("windows|macos", " ".join(as_texts(node.get("tags")))):
            conversion.drop(root.keys[name], f"the job '{shortened(name)}', by its tags: agents run on Linux")
            return []
        _set_stage_and_variables(job, root)
        rules = [JobRule()]  # the fallback if the job's own rules cannot be converted
        with conversion.attempt(job.task, node, "parallel"):
            _set_matrix(job)
        with conversion.attempt(job.task, node.keys.get("rules", node), "rules" if node.get("rules") else "only"):
            rules = _read_rules(job, has_merges=has_merges)
        with conversion.attempt(job.task, node, "dotenv"):
            _set_outputs(job)
    if not rules:
        return [job]
    return _job_for_each_rule(job, rules)


def convert_job(job: GitLabJob) -> None:
    """Convert the keys of a GitLab job that only concern the job itself, and store the result in `job.task`."""
    task = job.task
    node = job.node
    conversion = job.variables.conversion
    if job.rule is None:
        return
    if job.origin == "pages":
        conversion.todo(task, node, "'pages': GitLab Pages is not supported: add a step that uploads the site")
    with conversion.attempt(task, node.keys.get("variables", node), "variables"):
        _set_variables(job)
    key_rules: dict[str, KeyRule] = {
        # None marks a key that is converted elsewhere, and a string is the reason for dropping a key.
        **dict.fromkeys(("stage", "variables", "inherit", "parallel", "needs", "dependencies", "before_script")),
        **dict.fromkeys(("rules", "only", "except", "when", "allow_failure")),
        "image": partial(set_image, task, job.variables),
        "services": partial(_add_services, job),
        "script": partial(_add_script, job),
        "after_script": lambda script: _add_step(
            job, "after_script", before=[], lines=as_texts(script), when="always", may_fail=True
        ),
        "cache": partial(set_cache, task, job.variables, job.name),
        "artifacts": partial(set_artifacts, task, job.variables),
        "environment": partial(_set_environment, job),
        "timeout": lambda value: task.update(timeout=convert_duration(as_text(value))),
        "retry": partial(_set_retry, job),
        "tags": partial(_set_agent, job),
        "interruptible": CANCELS,
        "coverage": "it only shows a number; 'reports' reads coverage here",
    }
    if node.get("environment"):
        key_rules["resource_group"] = "'deploys' lets one task run at a time"
    conversion.apply(node, key_rules, task, _HINTS)
    if task.get("when") in {"always", "failure"} and job.rule.condition != "true":
        _move_condition_to_step(task, job.rule.condition)
    if "todo" not in task:
        _check_is_runnable(task)


def texts_in(node: Node) -> str:
    return " ".join(one.text for one in walk_nodes(node) if isinstance(one, ScalarNode))


# --- first pass: what other jobs depend on ---


def _with_defaults(job: MapNode, root: MapNode) -> MapNode:
    default = as_mapping(root.get("default"))
    entries = {name: root.entries[name] for name in _GLOBAL_DEFAULT_KEYS if name in root.entries} | default.entries
    taken = {name: node for name, node in entries.items() if _inherits(job, "default", name)}
    return replace(job, entries=taken | job.entries, keys=root.keys | default.keys | job.keys)


def _inherits(job: MapNode, kind: str, name: str) -> bool:
    """Return whether a job inherits the default or variable `name`. `inherit.KIND` is a boolean or a list of names."""
    setting = as_mapping(job.get("inherit"), "default", "variables").get(kind)
    if setting is None:
        return True
    words = as_texts(setting)
    return "true" in words or name in words


def _set_stage_and_variables(job: GitLabJob, root: MapNode) -> None:
    """Set a job's stage and variables: the predefined ones that it uses, then the inherited ones, then its own."""
    node = job.node
    variables = job.variables
    stages = [".pre", *(as_texts(root.get("stages")) or ("build", "test", "deploy")), ".post"]
    stage = as_text(node.get("stage")) or "test"
    if stage not in stages:
        raise NotConvertedError(f"there is no stage '{shortened(stage)}'")
    job.stage = stages.index(stage)
    variables.conversion.spend(len(variables.written) + len(stages))
    inherited = {name: text for name, text in variables.written.items() if _inherits(node, "variables", name)}
    # GitLab predefines the registry's variables, so `inherit` does not apply to them.
    given = {
        name: one for name, one in variables.given.items() if name in OF_REGISTRY or _inherits(node, "variables", name)
    }
    predefined = _predefined_variables(node, stage)
    texts = " ".join((texts_in(node), *inherited.values()))
    used = {name: text for name, text in predefined.items() if re.search(rf"{name}\b", texts)}
    job.variables = replace(variables, written=used | inherited, given=given)
    job.variables = job.variables.overridden(variables_in(node.get("variables")))


def _predefined_variables(job: MapNode, stage: str) -> dict[str, str]:
    """Return GitLab's predefined variables that follow from a job's environment and stage, and two old aliases."""
    environment = job.get("environment")  # a mapping, or just the name
    settings: Mapping[str, Node | None] = (
        environment.entries if isinstance(environment, MapNode) else {"name": environment}
    )
    predefined = {
        f"CI_ENVIRONMENT_{key.upper()}": as_text(settings[key]) for key in ("name", "url") if settings.get(key)
    }
    predefined |= {"CI_JOB_STAGE": stage, "CI_BUILD_REF": "$CI_COMMIT_SHA", "CI_BUILD_REF_NAME": "$CI_COMMIT_REF_NAME"}
    return predefined


def _set_matrix(job: GitLabJob) -> None:
    """Convert `parallel`, a number or a matrix, to a matrix whose values the steps get as variables."""
    node = job.node.get("parallel")
    if node is None:
        return
    rows = _matrix_rows(job, node)
    has_variables = any("$" in "".join(row.values()) for row in rows)
    if not 0 < len(rows) <= limits.LEGS_MAX or has_variables:
        raise NotConvertedError("it must be a number, or a matrix of plain values")
    written = job.variables.written
    matrix = MatrixRows(rows)
    # A matrix variable that overrides one of the job's variables must do so in every row.
    overridden = {name for name in matrix.names if name in written}
    if any(overridden.difference(row) for row in rows):
        raise NotConvertedError("a variable is in some items of the matrix only: give it a value in each")
    job.variables = replace(job.variables.overridden(rows[0]), matrix=frozenset(matrix.names))
    job.task["matrix"] = matrix.written()
    job.task["env"] = {name: f"{{{{ .matrix.{name} }}}}" for name in matrix.names}  # OS: "{{ .matrix.OS }}"


def _matrix_rows(job: GitLabJob, parallel: Node) -> list[dict[str, str]]:
    """Return the variables of each matrix job. The result is empty if `parallel` is neither a number nor a matrix."""
    if isinstance(parallel, ScalarNode) and re.fullmatch("[0-9]{1,3}", parallel.text):
        total = parallel.text
        return [{"CI_NODE_INDEX": str(index), "CI_NODE_TOTAL": total} for index in range(1, int(total) + 1)]
    if not isinstance(parallel, MapNode):
        return []
    rows: list[dict[str, str]] = []
    for item in as_items(as_mapping(parallel, "matrix").get("matrix")):
        # An item such as {OS: [linux, bsd], ARCH: [x86, arm]} gives one row for each combination.
        lists = {name: as_texts(values) for name, values in as_mapping(item).entries.items()}
        row_count = prod(map(len, lists.values()))
        job.variables.conversion.spend(row_count * 20)
        rows += (dict(zip(lists, values, strict=True)) for values in product(*lists.values()))
    return rows


def _read_rules(job: GitLabJob, *, has_merges: bool) -> list[JobRule]:
    """Convert a job's `rules`, or its `only` and `except` if it has no rules."""
    rules_node = job.node.get("rules")
    if rules_node and as_items(rules_node):
        default_when = as_text(job.node.get("when")) or "on_success"
        return rules_of(rules_node, job.variables, usual=default_when)
    # With `has_merges`, a job without `only` needs a condition that excludes merge requests. `has_workflow=True` omits
    # that condition.
    return [refs_rule_of(job.node, job.variables, has_workflow=not has_merges)]


def _set_outputs(job: GitLabJob) -> None:
    """Declare the variables of the job's dotenv reports as outputs."""
    lines = [line for key in ("before_script", "script", "after_script") for line in as_texts(job.node.get(key))]
    reports = as_mapping(as_mapping(job.node.get("artifacts")).get("reports"))
    for file in as_texts(reports.get("dotenv")):
        if job.task.get("matrix"):
            raise NotConvertedError("a matrix has several values for each variable: write them as 'outputs'")
        job.task.setdefault("outputs", {}).update({name: {"default": ""} for name in dotenv_names(lines, file)})


def _job_for_each_rule(job: GitLabJob, rules: list[JobRule]) -> list[GitLabJob]:
    """Copy `job` for each outcome of its rules, and give each copy its own name and its rule's settings."""
    conversion = job.variables.conversion
    name = job.origin
    jobs = [replace(job, task=deepcopy(job.task), exports={}, rule=rule) for rule in rules]
    for number, (variant, rule) in enumerate(zip(jobs, rules, strict=True)):
        if number > 0:  # the first task keeps the job's name, and the others get a suffix
            variant.name = f"{name} (manual)" if rule.when == "manual" and len(jobs) == 2 else f"{name} ({number + 1})"
            variant.variables = variant.variables.overridden({"CI_JOB_NAME": name})
        with conversion.attempt(variant.task, job.node, "rules" if job.node.get("rules") else "when"):
            _set_rule(variant, rule)
    return jobs


def _set_rule(job: GitLabJob, rule: JobRule) -> None:
    """Convert one outcome of a job's rules to the task's `when`, `approve`, `may_fail` and `changed`."""
    conversion = job.variables.conversion
    job.variables = job.variables.overridden(dict(rule.variables))
    job_when = as_text(job.node.get("when"))
    when = rule.when or job_when
    if when not in _TASK_WHEN:
        raise NotConvertedError(f"'when: {shortened(when)}' is not converted")
    may_fail = _may_fail(job.node, rule, is_manual_job=job_when == "manual")
    job.is_optional = when == "manual" and may_fail
    if job.is_optional:
        message = f"'{shortened(job.name)}' waits for an approval, and its run ends only when that is decided"
        conversion.change(job.node, message)
    _set_when(job, rule.condition, status=_TASK_WHEN[when])
    job.task["approve"] = {"self": True} if when == "manual" else None  # `self`: the run's starter may approve too
    job.task["may_fail"] = may_fail or None
    files = changed_files(rule, conversion)
    has_exemption = rule.unless != "false"  # under some condition, the job runs even if none of the files changed
    job.task["changed"] = {"files": files, "unless": rule.unless} if files and has_exemption else files


def _may_fail(job: MapNode, rule: JobRule, *, is_manual_job: bool) -> bool:
    """Return the rule's `allow_failure` if it has one, or else the job's. By default, only a manual job may fail."""
    allowed = job.get("allow_failure")
    if isinstance(allowed, MapNode):
        raise NotConvertedError("'may_fail' does not support exit codes: test them in the script")
    if rule.allow_failure:  # a string, which is "" if the rule has no such key
        return rule.allow_failure == "true"
    return as_boolean(allowed, default=is_manual_job)


def _set_when(job: GitLabJob, condition: str, *, status: str) -> None:
    """Set the task's `when` to a status, such as `always`, if there is one, and otherwise to the rule's condition."""
    if condition == "false":
        hint = "if a variable or an API call switched it on at GitLab, declare an input and test it in 'when'"
        job.variables.conversion.change(
            job.node, f"'{shortened(job.name)}' can never run, because none of its rules can match: {hint}"
        )
        job.task["when"] = False
    elif status:
        job.task["when"] = status  # `convert_job` moves any condition to the step
    else:
        job.task["when"] = None if condition == "true" else condition


# --- second pass: variables and scripts ---


def _set_variables(job: GitLabJob) -> None:
    """Convert a job's variables to `env`, or to `checkout` for those that configure GitLab's runner.

    A value that refers to variables that only exist at run time needs a shell, so it goes to `job.exports`.
    """
    checkout: Draft = {}
    given = {name: one for name, one in job.variables.given.items() if name not in job.variables.matrix}
    job.task.setdefault("env", {}).update({name: f"{{{{ {one} }}}}" for name, one in given.items()})
    for name in (name for name in job.variables.written if name not in (*job.variables.matrix, *given)):
        if _DIND_VARIABLE.fullmatch(name) and not _has_remote_engine(job):
            continue
        # Expand the reference `${NAME}`, or the variable's text if its name cannot be used in a reference.
        unexpanded = f"${{{name}}}" if name.isidentifier() else job.variables.written[name]
        value = job.variables.constant(unexpanded)  # None if it is only known at run time
        if name == "GIT_DEPTH" and re.fullmatch("[0-9]{1,6}", value or ""):
            checkout["depth"] = int(value or "")
        elif name == "GIT_SUBMODULE_STRATEGY":
            checkout["submodules"] = value != "none"
        elif name in {"GIT_CHECKOUT", "GIT_CLONE_PATH", "GIT_SUBMODULE_PATHS", "GIT_SUBMODULE_UPDATE_FLAGS"}:
            raise NotConvertedError(f"{name} has no effect on the checkout here: see 'checkout'")
        elif value is not None:
            job.task["env"][name] = escaped(value)
        else:
            job.exports[name] = _export_command(job.variables, name)
    needs_checkout = job.variables.written.get("GIT_STRATEGY") not in {"none", "empty"}
    job.task["checkout"] = checkout if needs_checkout else False


def _export_command(variables: JobVariables, name: str) -> str:
    """Return the shell command that sets the variable `name`, such as `export PATH="/opt/bin:${PATH}"`."""
    word = ""
    # Each part is literal text and the unexpanded variable after it. `chain` keeps `name` from expanding to itself.
    for plain, variable in variables.parts(variables.written[name], chain=(name,)):
        word += re.sub(r'[\\$`"]', r"\\\g<0>", plain)  # escaped for the shell's double quotes
        if variable:
            word += f"${{{variable}}}"
    return f'export {name}="{word}"'


def _add_script(job: GitLabJob, node: Node) -> None:
    """Convert `script` to a step. A job that does nothing but run kaniko, an image builder, gets a `build` step."""
    before = as_texts(job.node.get("before_script"))
    lines = as_texts(node)
    is_alone = not (job.node.get("after_script") or job.node.get("cache") or job.task.get("outputs"))
    if is_alone and (build := kaniko_build([*before, *lines], job.variables.template)):
        job.task |= {"steps": [{"build": build}], "image": None, "pull": None}
        message = (
            "kaniko became a 'build' step, without its login: store one with pistage registry login, or write 'login'"
        )
        job.variables.conversion.change(node, message)
    else:
        _add_step(job, "script", before, lines)


def _add_step(job: GitLabJob, name: str, before: list[str], lines: list[str], **keys: object) -> None:
    """Add a step that runs `before` and `lines` in one shell, and check the variables and programs that they use."""
    if not lines:
        return
    conversion = job.variables.conversion
    exports = list(job.exports.values())
    commands = [line.rstrip("\n") for line in (*exports, *before, *lines)]
    # Estimate the work of analyzing the script from its length and its number of assignments.
    conversion.spend(sum(len(line) // 10 + 20 * line.count("=") for line in commands))
    step: Draft = {"name": name, **keys}
    job.task.setdefault("steps", []).append(step)
    _handle_unset_variables(job, step, commands)
    # Keep the three parts of the script apart, so that the module `sharing` can find those that several tasks repeat.
    exports_end = len(exports)
    before_end = exports_end + len(before)
    parts = {
        "variables": commands[:exports_end],
        "before_script": commands[exports_end:before_end],
        name: commands[before_end:],
    }
    step["run"] = {key: "\n".join(part).strip("\n") for key, part in parts.items() if part}
    _check_programs(job, "\n".join(commands))


def _handle_unset_variables(job: GitLabJob, step: Draft, commands: list[str]) -> None:
    """Add a secret, a `todo` or a remark for each variable that `commands` read and the file does not set.

    Such a variable comes from the GitLab project's settings, or from the image. If it is doubtful whether the variable
    will be set, a check is put before the first command that reads it. This changes `commands` in place.
    """
    variables = job.variables
    conversion = variables.conversion
    known = {*(variables.written.keys() - job.exports.keys()), *variables.matrix, *variables.given}
    if job.task.get("docker"):
        known.add("DOCKER_HOST")
    for variable, kind, at in list(unset_variables(commands, known)):
        problem = f"nothing in this file sets ${shortened(variable)}"
        if kind is UnsetVariable.SECRET:
            step.setdefault("secrets", {})[variable] = conversion.secret(variable)
        elif kind is UnsetVariable.MISSING:
            conversion.todo(job.task, job.node, f"{problem}: give it a value in 'env' or 'secrets'")
        else:
            is_guarded = kind is UnsetVariable.DOUBTFUL
            if is_guarded:  # `: "${NAME:?}"` fails the script if NAME is unset or empty
                commands[at] = f': "${{{variable}:?}}"\n' + commands[at]
            effect = "the script fails without it" if is_guarded else "the script treats it as optional"
            conversion.change(
                job.node, f"{problem}, and {effect}: if the project set it, write it in 'env' or 'secrets'"
            )
            conversion.variables[variable] = None  # adds it to the set of variables that the user may have to set


def _move_condition_to_step(task: Draft, condition: str) -> None:
    """Put a job's condition on its only step, because the task's `when` already holds a status such as `always`."""
    steps = task.get("steps", ())
    if len(steps) != 1 or "deploys" in task:
        raise NotConvertedError(f"a task has either when: {task['when']} or a condition: test it in the scripts")
    steps[0]["when"] = condition


def _check_is_runnable(task: Draft) -> None:
    steps = task.get("steps", ())
    if not steps:
        raise NotConvertedError("it has no script")
    if not task.get("image") and "build" not in steps[0]:
        raise NotConvertedError("its runner chose the image: set 'image'")


# --- second pass: services and the job's Docker engine ---


def _add_services(job: GitLabJob, node: Node) -> None:
    for item in as_items(node):
        written_image = as_text(item.get("name") if isinstance(item, MapNode) else item)
        if re.search(r"\bdind\b", written_image):
            _add_dind(job, item)
        else:
            add_service(job.task, job.variables, item, job_image=job.node.get("image"), exported=job.exports)


def _add_dind(job: GitLabJob, item: Node) -> None:
    """Convert a Docker-in-Docker service to `docker: true`, unless the job uses a remote engine."""
    job.task["docker"] = None if _has_remote_engine(job) else True
    if isinstance(item, MapNode) and (item.get("command") or as_text(item.get("alias")) not in {"", "docker"}):
        job.variables.conversion.drop(item, "the options of 'dind': the engine's only host name is 'docker'")


def _check_programs(job: GitLabJob, script: str) -> None:
    """Reject a script that needs its runner's machine. One that only publishes images gets a private Docker engine."""
    if has_command(script, "systemctl|snap"):
        raise NotConvertedError("containers have no systemd: use 'services'")
    if _has_remote_engine(job):
        return
    if found := re.search(r"\$\{?(DOCKER_(?:TLS_CERTDIR|TLS_VERIFY|CERT_PATH|DRIVER))\b", script):
        raise NotConvertedError(
            f"the engine of docker: true needs no TLS and no options: remove the use of ${found[1]}"
        )
    if job.task.get("docker"):
        return
    if not has_word(script, "docker|docker-compose"):
        if job.variables.written.get("DOCKER_HOST"):
            message = "DOCKER_HOST of jobs without 'dind': if they use the runner's engine, write docker: true"
            job.variables.conversion.drop(job.node, message)
        return
    if not only_publishes_images(script):
        hint = "write docker: true if no image or container must outlast the task, and otherwise run it over SSH"
        raise NotConvertedError(f"it uses the Docker engine of the runner's machine: {hint}")
    job.task["docker"] = True
    job.variables.conversion.change(job.node, f"'{shortened(job.name)}' gets an empty Docker engine, not the runner's")


def _has_remote_engine(job: GitLabJob) -> bool:
    """Return whether the job's DOCKER_HOST names an engine other than a `dind` service."""
    if not job.variables.written.get("DOCKER_HOST"):
        return False
    address = job.variables.constant("$DOCKER_HOST") or ""
    services = [texts_in(one) for one in as_items(job.node.get("services"))]
    # The words include the image names and the aliases of the `dind` services.
    words = re.split(r"[\s,:]", " ".join(one for one in services if "dind" in one))
    # GitLab gives a service two host names from its image, with each `/` replaced by `-` and by `__`.
    hosts = {*_DIND_HOSTS, *(word.replace("/", slash) for word in words for slash in ("-", "__"))}
    found = re.fullmatch(r"tcp://([\w.-]+)(?::\d+)?/?", address)
    is_service = found is not None and found[1] in hosts
    return not address.startswith("unix:") and not is_service


# --- second pass: other keys ---


def _set_environment(job: GitLabJob, node: Node) -> None:
    if isinstance(node, MapNode) and (node.get("on_stop") or as_text(node.get("action")) == "stop"):
        raise NotConvertedError(
            "write deploys: review/NAME, and retires: review/NAME in a task for pull_request_closed"
        )
    name = as_text(
        as_mapping(node, "name", "url", "deployment_tier").get("name") if isinstance(node, MapNode) else node
    )
    job.task["deploys"] = job.variables.template(name)
    job.variables.conversion.note_environment(node, name, "GitLab")


#: The causes in `retry.on` for each value of GitLab's `retry:when`.
_RETRY_CAUSES: Final = {
    "always": ("failure", "oom", "timeout", "lost", "pull"),
    "script_failure": ("failure", "oom", "pull"),
    "runner_system_failure": ("lost", "pull"),
    **dict.fromkeys(("job_execution_timeout", "server_timeout_running"), ("timeout",)),
    **dict.fromkeys(("runner_configuration_error", "runner_external_dependency_failure"), ("pull",)),
    **dict.fromkeys(("runner_interrupted", "no_updates_running", "stuck_or_timeout_failure"), ("lost",)),
    "unknown_failure": ("lost",),
}


def _set_retry(job: GitLabJob, node: Node) -> None:
    mapping = as_mapping(node, "max", "when") if isinstance(node, MapNode) else None
    count = as_text(mapping.get("max") if mapping else node)
    limit = int(count) if re.fullmatch("[0-9]", count) else count
    reasons = (as_texts(mapping.get("when")) if mapping else []) or ["always"]
    if unknown := [reason for reason in reasons if reason not in _RETRY_CAUSES]:
        job.variables.conversion.drop(node, f"'retry' after '{shortened(unknown[0])}': no task fails for that reason")
    causes = list(dict.fromkeys(cause for reason in reasons for cause in _RETRY_CAUSES.get(reason, ())))
    if causes and limit:
        job.task["retry"] = {"limit": limit, "on": causes}


def _set_agent(job: GitLabJob, node: Node) -> None:
    tags = [job.variables.template(tag) for tag in as_texts(node)]
    labels = [tag for tag in tags if not _GENERIC_TAG.fullmatch(tag)]
    if not all(re.fullmatch(LABEL, label) or "{{" in label for label in labels):
        raise NotConvertedError("they are not valid labels: if the job needs a certain machine, write 'agent'")
    job.task["agent"] = labels
    for label in labels:
        job.variables.conversion.change(
            node, f"tasks with the tag '{shortened(label)}' wait for an agent with that label"
        )
    if not labels:
        job.variables.conversion.drop(node, "'tags': they match any Linux runner")
