"""Renders a plan for `pistage plan`, as an indented list of its tasks and their steps.

The functions read the JSON form of `core.plans.plan.Plan`, which is how a master returns it.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final

from pistage.cli.screen import artifacts_and_caches, stdio, terminal
from pistage.cli.screen.task_tree import TaskTree
from pistage.core.wording import displayed

_AT_RUN_TIME: Final = "  (evaluated at run time)"


def plan_lines(plan: Mapping[str, Any]) -> Iterator[str]:
    """Yield the lines that show a plan."""
    dialect = " (pipeline JSON)" if plan["dialect"] == "pipeline" else ""  # only the other file format is pointed out
    yield terminal.styled(terminal.one_line(plan["name"]), bold=True) + dialect
    if plan.get("concurrency"):
        yield f"  {_concurrency_line(plan['concurrency'])}, overflow {plan['concurrency']['overflow']}"
    if plan.get("run_timeout_s"):
        yield f"  run_timeout {stdio.duration(plan['run_timeout_s'])}"
    for network in plan.get("networks") or []:
        yield f"  network {terminal.one_line(network['name'])} ({network['driver']})"
    for volume in plan.get("volumes") or []:
        yield f"  volume {terminal.one_line(volume['name'])} ({volume['driver']})"
    for pin in plan.get("pins") or []:
        yield _pin_line(pin)
    tree = TaskTree(plan["tasks"])
    for top in tree.uncalled:  # the tasks of a called pipeline appear below their caller
        for indent, task in tree.walk(top["name"]):
            heading = _task_heading(task, tree.needs_of(task))
            yield f"{indent}task {terminal.styled(terminal.one_line(heading), bold=True)}"
            yield from (indent + line for line in _task_lines(task))


def _pin_line(pin: Mapping[str, Any]) -> str:
    """Describe a pin, which is the exact version of an action, or of another repository's file, that a plan uses."""
    if pin.get("commit"):  # only a file has a commit
        return f"  file {terminal.one_line(pin['name'])} (commit {pin['commit']})"
    version = f"version {pin['version']}" if pin["version"] else "from --actions"
    origin = "predefined" if pin["is_predefined"] else version
    return f"  action {terminal.one_line(pin['name'])} ({origin}, sha256 {pin['sha256'][:12]})"


def _task_heading(task: Mapping[str, Any], needs: Sequence[str]) -> str:
    """Return a task's name and conditions, such as "deploy after build, test (when always)"."""
    after = f" after {', '.join(needs)}" if needs else ""
    call = task.get("call")
    calls = f" calls {call['pipeline']}" if call else ""
    # A task without steps shows no `timeout`, which limits only steps. A wait and an approval have their own lines.
    has_steps = bool(task["body"]["children"] or task.get("variants"))
    terms = _options_in_parentheses(task if has_steps else {"when": task["when"]})
    skipped = f" — skipped: {task['skip_reason']}" if task.get("skip_reason") else ""
    return f"{task['name']}{after}{calls}{terms}{skipped}"


def _task_lines(task: Mapping[str, Any]) -> Iterator[str]:
    """Yield the lines below a task's heading.

    A task with `variants` has a separate plan for each matrix job. The jobs' services and steps are then shown instead
    of the task's.
    """
    if task.get("variants"):
        yield from _matrix_job_lines(task)
        return
    for service in task.get("services") or []:
        yield f"  service {terminal.one_line(service['name'])} [{terminal.one_line(service['image'])}]"
    yield from (f"  {terminal.one_line(line)}" for line in _task_setting_lines(task))
    contexts_by_id = {context["id"]: context for context in task["contexts"]}  # the containers in which steps run
    yield from _block_lines(task["body"], contexts_by_id, "  ")


def _matrix_job_lines(task: Mapping[str, Any]) -> Iterator[str]:
    """Yield the settings of a task with `variants`, and then the lines of each matrix job."""
    yield from (f"  {terminal.one_line(line)}" for line in _task_setting_lines(task))
    for job in task["variants"]:
        job_values = job["matrix"]["include"][1:-1]  # a JSON list, without its brackets
        yield f"  for {terminal.one_line(job_values)}"
        # Leave out what was already shown for the task as a whole.
        yield from (f"  {line}" for line in _task_lines({**job, "matrix": None, "approval": None, "outputs": None}))


def _task_setting_lines(task: Mapping[str, Any]) -> Iterator[str]:
    """Yield the lines of `pistage plan` that describe how a task is configured.

    The lines cover the task's matrix, approval, outputs, artifacts and caches, and the expressions that are evaluated
    during the run.
    """
    late = task.get("late") or []  # the expressions that are evaluated during the run
    yield from _matrix_lines(task.get("matrix") or {}, late)
    if approval := task.get("approval"):
        by = " or ".join(approval["by"]) or "a user with the runner role"
        message = f": {approval['message']}" if approval["message"] else ""
        yield f"waits up to {stdio.duration(approval['timeout_s'])} for an approval by {by}{message}"
    if wait := task.get("wait"):
        yield _wait_line(wait)
    if task.get("concurrency"):
        yield _concurrency_line(task["concurrency"])
    if task.get("queue_timeout_s"):
        yield f"queue_timeout {stdio.duration(task['queue_timeout_s'])}"
    for output in task.get("outputs") or []:
        declaration = "" if output["declared"] == "{}" else f" {output['declared']}"
        yield f"output {output['name']}{declaration}"
    yield from artifacts_and_caches.lines_of_task(task)
    yield from _run_time_expression_lines(late)


def _matrix_lines(matrix: Mapping[str, Any], late: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield lines such as "for each python in [3.12, 3.13]". `late` has the task's run-time expressions."""
    late_lists = {one["name"] for one in late if one["kind"] == "matrix"}
    for name, text in matrix.get("lists") or []:
        yield f"for each {name} in {text}{_AT_RUN_TIME if name in late_lists else ''}"
    for key in ("include", "exclude"):
        if matrix.get(key, "[]") != "[]":  # the value is JSON text, not a list
            yield f"{key} {matrix[key]}"


def _run_time_expression_lines(late: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield a line for each `env` value and `when` condition that is evaluated during the run."""
    for expression in late:
        if expression["kind"] not in {"env", "when"}:
            continue
        # This is the id of a step, the id of an agent constraint ("a1", "a2", ...), or "" for the task itself.
        owner_id = expression["at"]
        is_of_agent_constraint = owner_id.startswith("a")
        if is_of_agent_constraint:
            continue  # its condition only repeats the condition of a step
        where = f" of step {owner_id}" if owner_id else ""
        named = f"{expression['name']} = " if expression["name"] else ""
        yield f"{expression['kind']} {named}{expression['text']['template']}{where}{_AT_RUN_TIME}"


def _block_lines(node: Mapping[str, Any], contexts: Mapping[str, Any], indent: str) -> Iterator[str]:
    for child in node["children"]:
        if child["kind"] == "step":
            yield from _step_lines(child, contexts, indent)
            continue
        asynchronous = " async" if child.get("is_async") else ""
        yield f"{indent}{child['kind']}{asynchronous} {terminal.one_line(child.get('name') or '')}".rstrip()
        yield from _block_lines(child, contexts, indent + "  ")


def _step_lines(step: Mapping[str, Any], contexts: Mapping[str, Any], indent: str) -> Iterator[str]:
    absent = "no container" if step.get("publish") else "no image: an agent without containers"
    image = contexts[step["context"]]["image"] or absent
    asynchronous = " async" if step.get("is_async") else ""
    skipped = f" — skipped: {step['skip_reason']}" if step.get("skip_reason") else ""
    options = _options_in_parentheses(step)
    about = f"{step['id']}. {step['name']} — {step['context']} [{image}]{asynchronous}{options}{skipped}"
    yield indent + terminal.one_line(about)
    for line in _command_lines(step):
        yield f"{indent}     {line}"
    if tools := step.get("tools"):
        yield f"{indent}   tools {terminal.one_line(', '.join(f'{name} {version}' for name, version in tools))}"
    for line in artifacts_and_caches.lines_of_step(step):
        yield f"{indent}   {terminal.one_line(line)}"
    for parameter in step.get("parameters") or []:
        assignment = f"{parameter['name']} = {parameter['value']}  ({displayed(parameter['origin'])})"
        yield f"{indent}   with {terminal.one_line(assignment)}"


def _options_in_parentheses(work: Mapping[str, Any]) -> str:
    """Format the condition, timeout, shell and retries of a task or step, if they differ from the defaults."""
    terms = []
    if work.get("when", "success") != "success":
        terms.append(f"when {work['when']}")
    if work.get("timeout_s"):
        terms.append(f"timeout {stdio.duration(work['timeout_s'])}")
    if work.get("shell"):
        terms.append(" ".join(work["shell"]))
    retry_limits = (work.get("retry") or {}).get("limits") or {}
    # A step has a number of `retries`. A task has a `retry` policy, with a limit for each class of failure.
    causes = work.get("retried_once_begun")
    repeats_failed_steps = causes is None or "failure" in causes
    retries = work.get("retries") or (repeats_failed_steps and retry_limits.get("failure"))
    if retries:
        terms.append(f"retry {retries}")
    return f" ({', '.join(terms)})" if terms else ""


def _command_lines(step: Mapping[str, Any]) -> Sequence[str]:
    """Return the lines that show what a step runs: a script, a program, an image build or a container's command."""
    if step.get("script") is not None:
        return [f"$ {line}" for line in terminal.clean(step["script"]).splitlines()]
    if (program := step.get("program")) is not None:
        words = shlex.join([*program["command"], f"script{program['ending']}", *program["args"]])
        needs = f", with {', '.join(program['requirements'])}" if program["requirements"] else ""
        about = f"{program['language']}: {words}{needs}{' and standard input' if program['stdin'] else ''}"
        return [terminal.one_line(about), *(f"| {line}" for line in terminal.clean(program["text"]).splitlines())]
    for key in ("build", "publish"):
        if step.get(key):
            return [terminal.one_line(f"{key} {line}") for line in _build_options(step[key])]
    entrypoint = step.get("entrypoint")
    command = step.get("command")
    summary = f"entrypoint {entrypoint if entrypoint is not None else 'of the image'}"
    return [terminal.one_line(f"{summary}, command {command if command is not None else 'of the image'}")]


def _build_options(build: Mapping[str, Any]) -> Iterator[str]:
    for option in ("image", "context", "dockerfile", "target", "args", "labels", "tags", "platforms", "push", "cache"):
        setting = build.get(option, ())  # one `BuildValue` as a mapping, or a list of them
        values = [setting] if isinstance(setting, Mapping) else setting
        for value in values:
            text = f"${value['variable']}" if value["variable"] else value["text"]
            if text:
                prefix = f"{value['name']}=" if value["name"] else ""
                yield f"{option}: {prefix}{text}"


def _concurrency_line(concurrency: Mapping[str, Any]) -> str:
    return terminal.one_line(f"concurrency {concurrency['group']}, limit {concurrency['limit']}")


def _wait_line(wait: Any) -> str:
    """Describe what a task waits for: a point in time, a probe, runs of other pipelines, or only a duration."""
    if wait["until"] is not None:
        return f"waits until {datetime.fromtimestamp(wait['until'] // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
    has_probe = bool(wait["every_s"])
    awaited = f"its probe, every {stdio.duration(wait['every_s'])}" if has_probe else ", ".join(wait["runs"])
    awaited += f" of {wait['date']}" if wait.get("date") else ""
    duration = stdio.duration(wait["duration_s"])
    return f"waits up to {duration} for {awaited}" if awaited else f"waits {duration}"
