"""Converts the steps of a GitHub Actions job to Pistage steps.

A `run` step becomes a script. An action becomes a script, a `build` or `dep` step, or only a setting of the task.

A job with a matrix runs as several "matrix jobs", which are identified by their indexes. If they need different
scripts, the step is copied once for each group of matrix jobs that can share a script.

An `ExpressionScope` evaluates the `${{ }}` expressions of one step. It also holds the Pistage step that is being built,
`scope.step`, because converting an expression such as `secrets.TOKEN` adds to that step. The result is a term:

- A `KnownTerm` is computed during the import.
- A `PlannedTerm` becomes a template. Template conditions are strings, with "true" and "false" for constants.
- A `RunningTerm` becomes shell code.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from pistage.core.definition.document.foreign_hints import hint_for_action
from pistage.core.values.nodes import MapNode, Node, shortened, text_values
from pistage.importers.conversion import Draft, NotConvertedError, as_items, as_mapping, as_text, both, escaped
from pistage.importers.github.actions import ACTIONS, DROPPED, SELF_CONTAINED, inputs_of, script_for
from pistage.importers.github.caches import with_caches
from pistage.importers.github.contexts import converted_script
from pistage.importers.github.drafts import ActionStep, JobDraft
from pistage.importers.github.expressions import (
    ExpressionScope,
    KnownTerm,
    RunningTerm,
    Term,
    VariesError,
    planned_condition,
)
from pistage.importers.github.run_scripts import convert_run_script
from pistage.importers.github.syntax import parts_of, tree_of
from pistage.importers.writer import ORIGINAL
from pistage.value import Frozen, replace

_COMMON_KEYS: Final = ("name", "id", "if", "env", "timeout-minutes", "continue-on-error")
_COPIES_MAX: Final = 20
_PLAIN: Final = re.compile(r"[\w./:@+,= -]*")  # such a value behaves the same in a variable as when it is pasted
#: A script that only adds or removes problem matchers.
_MATCHERS: Final = re.compile(r"""(?:echo ["']?::(?:add|remove)-matcher[^\n;&|]*(?:\n|\Z))+""")
_STATUS_FUNCTION: Final = re.compile(r"\b(?:always|cancelled|failure|success)\(", re.IGNORECASE)


class _StepCondition(Frozen):
    """When a converted step runs. The keyword, the template and the script's test must all hold."""

    keyword: str  # `success`, `failure` or `always`
    template: str  # selects the matrix jobs of this copy of the step, and has the rest of the `if` where possible
    script_test: RunningTerm | None  # the rest of the `if`, if only the step's script can evaluate it
    is_certain: bool  # in its matrix jobs, the step depends only on `keyword`


class _StepDraft(Frozen):
    """One copy of a GitHub step, during its conversion."""

    job: JobDraft
    node: MapNode
    env: dict[str, str]  # the step's own `env`
    scope: ExpressionScope
    condition: _StepCondition


def add_steps(job: JobDraft, steps: Node) -> None:
    """Convert each GitHub step and add the result to the task: nothing, one or more steps, or a `todo`."""
    nodes = as_items(steps)
    # Converters look ahead in `job.later`, the steps after the current one. `steps` may be only a part of the job.
    after_these_steps = job.later
    for index, node in enumerate(nodes):
        job.later = (*nodes[index + 1 :], *after_these_steps)
        # A budget limits the import's time. Charge it for the lists that the conversion of this step may search.
        search_cost = len(job.scripts) + len(job.uploads) + len(job.contexts.env) + len(job.later) // 100
        job.conversion.spend(search_cost)
        _add_step(job, node)


def condition_in(node: Node | None, scope: ExpressionScope) -> tuple[str, Term]:
    """Convert a GitHub Actions `if` condition to a `when` keyword and a remaining condition.

    The keyword is `success`, `failure` or `always`, and reflects status functions such as `failure()`. Both the keyword
    and the remaining condition must hold.
    """
    source = as_text(node)
    parts = parts_of(source) if "${{" in source else [tree_of(source.strip() or "true")]
    if len(parts) != 1 or isinstance(tree := parts[0], str):
        raise NotConvertedError("the condition has text outside of ${{ }}, so it is always true: rewrite it as 'when'")
    term = scope.evaluate(tree)
    without_strings = re.sub("'[^']*'", "", source)
    if node is None or not _STATUS_FUNCTION.search(without_strings):
        return "success", term
    # Evaluate the condition for each outcome of the earlier steps, and choose the keyword that fits all three.
    after_failure = replace(scope, outcome="failure").evaluate(tree)
    after_cancel = replace(scope, outcome="cancelled").evaluate(tree)
    if_passed = _condition_text(term, scope)
    if_failed = _condition_text(after_failure, scope)
    if_cancelled = _condition_text(after_cancel, scope)

    def note_difference(state: str, does: str) -> None:
        scope.conversion.change(node, f"'{shortened(source)}' became '{state}', which {does} after a cancellation")

    if if_failed == "false":  # as with `success()`; `cancelled()` alone has no equivalent
        if if_cancelled != "false":
            raise NotConvertedError("only when: always runs after a cancellation, and it runs in every case")
        return "success", term
    if if_passed == if_failed:  # as with `always()` or `!cancelled()`
        if if_cancelled != if_passed:
            note_difference("always", "also runs")
        return "always", term
    if if_passed != "false":
        raise NotConvertedError("the condition differs after a failure: write two steps, one with when: failure")
    # What remains runs after a failure but never after a success, as with `failure()`.
    if if_cancelled != "false":
        note_difference("failure", "does not run")
    return "failure", after_failure


def minutes_in(node: Node | None, scope: ExpressionScope) -> str | None:
    """Convert `timeout-minutes` to a Pistage duration."""
    return None if node is None else f"{scope.text(as_text(node))}m"


def _add_step(job: JobDraft, node: Node) -> None:
    # If the conversion fails, `attempt` adds a "todo" key to this placeholder, which then takes the step's place.
    todo: Draft = {ORIGINAL: text_values(node)}
    with job.conversion.attempt(todo, node, _label_of(node)):
        step = as_mapping(node)
        action = as_text(step.get("uses")).partition("@")[0].lower()
        if action in DROPPED:
            job.conversion.drop(node, f"{action}: {DROPPED[action]}")
            return
        if _MATCHERS.fullmatch(as_text(step.get("run"))):
            job.conversion.drop(node, "a problem matcher: it only marks lines of the log")
            return
        own_keys = ("uses", "with") if action else ("run", "shell", "working-directory")
        as_mapping(step, *_COMMON_KEYS, *own_keys)  # rejects any other key
        converted = _convert_step(job, step)
        job.task["steps"] += converted
        if name := as_text(step.get("id")).lower():
            # Later steps can read a script's outputs, under the id that the script has in the variable GITHUB_ACTION.
            # An action therefore counts as a script if its conversion sets that variable.
            is_script = not action or any("GITHUB_ACTION" in one.get("env", ()) for one in converted)
            job.contexts.steps[name] = is_script
        script = as_text(step.get("run"))
        if "GITHUB_ENV" in script:  # the contexts search these scripts for the variables that they set
            job.contexts.env_scripts += f"{script}\n"
    if "todo" in todo:
        job.task["steps"].append(todo)


def _label_of(node: Node) -> str:
    """Return what messages call a step: its `uses`, or else its `name`, or else its `run`, up to the first `@`."""
    candidates = (node.get(key) for key in ("uses", "name", "run")) if isinstance(node, MapNode) else ()
    label = next((getattr(one, "text", "") for one in candidates if one), "step")
    return label.partition("@")[0]


def _convert_step(job: JobDraft, node: MapNode) -> list[Draft]:
    """Convert one GitHub Actions step to a list of Pistage steps.

    Where possible, `${{ env.NAME }}` in a script becomes a reference to the environment variable. Otherwise the value
    that the workflow declares for the variable is pasted into the script. An extra step then checks, during the run,
    that no earlier step has changed the variable.
    """
    # First choice: references to the variables. This fails if the step needs a value before its shell runs.
    referenced = re.findall(r"\benv\.([\w-]+)", as_text(node.get("run")).lower())
    declarations = [job.contexts.env[name] for name in referenced if name in job.contexts.env]
    declared_values = [value for _name, value in declarations]
    if node.get("run") and all(map(_PLAIN.fullmatch, declared_values)):
        with suppress(NotConvertedError):
            return _convert_with_copies(job, node, job.scope.jobs, _COPIES_MAX)
    # Second choice: pasted values. Setting `contexts.assumed` tells the conversion to assume that variables keep their
    # declared values. It adds the name of each such variable to `assumed`, which serves as an ordered set.
    assumed: dict[str, None] = {}
    job.contexts.assumed = assumed
    try:
        steps = _convert_with_copies(job, node, job.scope.jobs, _COPIES_MAX)
        return [*(_unchanged_variable_check(job, name) for name in list(assumed)), *steps]
    finally:
        job.contexts.assumed = None


def _unchanged_variable_check(job: JobDraft, name: str) -> Draft:
    """Return a step that fails unless the variable `name` still has the value that the workflow declares."""
    scope = replace(job.scope, step={"name": f"Check that {shortened(name, 70)} has its declared value"})
    message = f"a script changed {name} through $GITHUB_ENV: check the value that this task uses for env.{name}"
    reference = scope.evaluate(("name", "env", name.lower()))  # the tuple is the syntax tree of `env.NAME`
    declared = scope.word(reference)
    return scope.step | {"run": escaped(f'[ "${{{name}-}}" = "{declared}" ] || {{ echo \'{message}\' >&2; exit 1; }}')}


def _convert_with_copies(job: JobDraft, node: MapNode, matrix_jobs: Sequence[int], copies_max: int) -> list[Draft]:
    """Convert a step for `matrix_jobs`, with one copy for each group of them that needs a different script."""
    try:
        return _convert_copy(job, node, matrix_jobs)
    except VariesError as error:
        groups: dict[str, list[int]] = {}
        for matrix_job, text in error.texts.items():
            groups.setdefault(text, []).append(matrix_job)
        if len(groups) > copies_max:
            raise
        # Each group of jobs that agree on this value may split again on another, so the groups share the limit.
        steps: list[Draft] = []
        for group in sorted(groups.values()):
            steps += _convert_with_copies(job, node, group, copies_max // len(groups))
        return steps


def _convert_copy(job: JobDraft, node: MapNode, matrix_jobs: Sequence[int]) -> list[Draft]:
    """Convert a step once for all `matrix_jobs`. Raise VariesError if that needs a value which differs between them."""
    env = {name: as_text(value) for name, value in as_mapping(node.get("env")).entries.items()}
    scope = _scope_of_step(job, node, matrix_jobs, env)
    keyword, term = condition_in(node.get("if"), scope)
    if isinstance(term, KnownTerm):  # the condition only selects matrix jobs, so keep the jobs for which it holds
        scope = replace(scope, jobs=scope.jobs_with(term))
        term = planned_condition("true" if scope.jobs else "false")

    condition = _condition_of(job, scope, keyword, term)
    if condition is None:
        is_only_copy = len(matrix_jobs) == len(job.scope.jobs)
        if is_only_copy:
            job.conversion.drop(node, f"a step with 'if: {shortened(as_text(node.get('if')))}': it never runs on Linux")
        return []

    draft = _StepDraft(job=job, node=node, env=env, scope=scope, condition=condition)
    return _convert_action(draft) if node.get("uses") else _convert_run(draft)


def _scope_of_step(job: JobDraft, node: MapNode, matrix_jobs: Sequence[int], env: dict[str, str]) -> ExpressionScope:
    """Return a scope with an empty Pistage step, whose expressions can read the step's `env` as well as the job's."""
    declarations = {name.lower(): (name, value) for name, value in env.items()}
    contexts = replace(job.contexts, at=node, env=declarations, of_job=job.contexts)
    return replace(job.scope, jobs=matrix_jobs, step={}, look_up=contexts.look_up)


def _condition_of(job: JobDraft, scope: ExpressionScope, keyword: str, term: Term) -> _StepCondition | None:
    """Decide whether a template or the script tests `term`. Return None if `term` is never true."""
    script_test: RunningTerm | None
    if isinstance(term, RunningTerm):
        script_test = term
        template = "true"
    else:
        script_test = None
        template = scope.planned(term).truth
    if template == "false":
        return None
    in_matrix_jobs = scope.rows.condition(scope.jobs, job.scope.jobs)
    return _StepCondition(
        keyword=keyword,
        template=both([in_matrix_jobs, template]),
        script_test=script_test,
        is_certain=script_test is None and template == "true",
    )


def _convert_run(draft: _StepDraft) -> list[Draft]:
    job = draft.job
    script, cd_lines = convert_run_script(job, draft.node, draft.scope, draft.env)
    _set_script(draft, script, cd_lines)
    _set_options(draft)
    job.scripts.append(script)
    job.contexts.has_own_script = True
    job.runs_programs = True  # the task's image must have the programs that the script may call
    return with_caches(job, draft.scope.step)  # attaches the caches of earlier actions, in extra steps if necessary


def _convert_action(draft: _StepDraft) -> list[Draft]:
    job = draft.job
    action = _read_action(draft)
    # `script_for` runs the action's converter, which returns a script or sets keys of `scope.step` or of the task.
    script = converted_script(script_for(action), draft.scope)
    if script:
        _set_script(draft, script)
        _set_options(draft)
        job.scripts.append(script)
        job.runs_programs |= action.name not in SELF_CONTAINED
        return with_caches(job, draft.scope.step)
    if draft.scope.step.keys() & {"build", "dep"}:
        return _finish_build_or_dep(draft, action)
    _drop_step_options(job, draft.node)
    return []


def _read_action(draft: _StepDraft) -> ActionStep:
    """Read a `uses` step. Raise NotConvertedError if its action has no converter."""
    node = draft.node
    uses = as_text(node.get("uses"))
    name, _, version = uses.partition("@")
    if name.lower() not in ACTIONS:
        raise NotConvertedError(f"actions are not run: {hint_for_action(uses) or 'write its commands as run'}")
    inputs = inputs_of(as_mapping(node.get("with")))
    return ActionStep(
        job=draft.job,
        scope=draft.scope,
        at=node,
        name=name.lower(),
        version=version,
        given=inputs,
        state=draft.condition.keyword,
        is_certain=draft.condition.is_certain,
        is_tested_by_script=draft.condition.script_test is not None,
        id=as_text(node.get("id")),
    )


def _finish_build_or_dep(draft: _StepDraft, action: ActionStep) -> list[Draft]:
    """Finish an action that became a `build` or `dep` step, which has no script.

    If the step needs values that only a shell can compute, the script step `action.preparation` is put before it.
    """
    job = draft.job
    node = draft.node
    scope = draft.scope
    if draft.condition.script_test is not None:
        raise NotConvertedError("only a script can test this condition: write the step with a 'when' of its own")
    if env := as_mapping(node.get("env")).entries:
        # Find the variables that the generated steps read, as `${NAME` or `from_env: NAME`, anywhere in their drafts.
        read = re.findall(r"(?:\$\{|'from_env': ')(\w+)", repr([action.preparation, scope.step]))
        for name in read:
            if name in env:
                raise NotConvertedError(f"write the expression of env.{shortened(name)} in 'with', and import again")
        job.conversion.drop(node, f"'env' of {action.name}: the step does not read it")
    _set_options(draft)
    if not (script := action.preparation.get("run")):
        return [scope.step]
    job.scripts.append(script)
    options = {"name": "Prepare the next step", "when": scope.step["when"], "run": escaped(script)}
    return [action.preparation | options, scope.step]


def _drop_step_options(job: JobDraft, node: MapNode) -> None:
    """Report the keys that have no effect because the step's action became a setting of the task."""
    for key in node.entries.keys() & {"env", "timeout-minutes", "continue-on-error"}:
        job.conversion.drop(node, f"'{key}' of an action: the action became a task setting, so no step runs")


def _set_script(draft: _StepDraft, script: str, cd_lines: Sequence[str] = ()) -> None:
    """Set the step's `run`: the exports of its `env`, the test of its condition, `cd_lines`, and then `script`."""
    scope_without_step_env = replace(draft.scope, look_up=draft.job.contexts.look_up)
    preamble = _exports(draft.env, of_job=scope_without_step_env)
    if draft.condition.script_test is not None:
        preamble.append(_exit_unless(draft.condition.script_test, draft.job, draft.scope))
    preamble += cd_lines
    text = "".join(f"{line}\n" for line in preamble) + script
    draft.scope.step["run"] = escaped(text)  # so that it is not read as a Pistage template


def _exports(env: dict[str, str], of_job: ExpressionScope) -> list[str]:
    """Convert the `env` of a GitHub Actions step, and return the `export` lines that the step's script needs.

    Expressions in `env` are evaluated in `of_job`, so they can read the job's variables but not those of the step.
    """
    # `set_variable` adds a variable to the step's `env` or `secrets`, and returns "". If only the shell can compute the
    # value, it returns an assignment for the script instead.
    assignments = {name: of_job.set_variable(name, text) for name, text in env.items()}
    exported = " ".join(filter(None, assignments.values()))
    for name in re.findall(r"\$\{(\w+):?-", exported):  # the variables that the assignments read, as in `${NAME-}`
        # The assignment should read the job's value. If the step sets the same variable, the script sees that instead.
        is_set_by_step = assignments.get(name) == ""  # it went into the step's `env` or `secrets`
        if is_set_by_step:
            raise NotConvertedError(f"'env' both reads and replaces {shortened(name)}: let the script do that")
    return [f"export {exported}"] if exported else []


def _exit_unless(condition: RunningTerm, job: JobDraft, scope: ExpressionScope) -> str:
    """Return a bash line that ends the script successfully unless `condition` holds. Like GitHub, it ignores case."""
    shell = scope.step.get("shell") or job.task.get("shell") or "bash"
    if not shell.startswith("bash"):
        raise NotConvertedError("a condition with values of earlier steps needs bash: test it in the script")
    return f"(shopt -s nocasematch; {scope.test(condition)}) || exit 0"


def _set_options(draft: _StepDraft) -> None:
    """Set the step's `when`, `timeout`, `may_fail` and `name`."""
    node = draft.node
    scope = draft.scope
    step = scope.step
    defaults = {"success", "true"}
    parts = [part for part in (draft.condition.keyword, draft.condition.template) if part not in defaults]
    if len(parts) == 2:
        step["when"] = parts
    else:
        step["when"] = "".join(parts) or None  # the only part, if there is one
    step["timeout"] = minutes_in(node.get("timeout-minutes"), scope)
    step["may_fail"] = True if scope.text(as_text(node.get("continue-on-error"))) == "true" else None
    step["name"] = step.get("name") or _name_of(node, scope)


def _name_of(node: MapNode, scope: ExpressionScope) -> str | None:
    """Choose the name of a step converted from GitHub Actions.

    Expressions are evaluated or replaced with placeholders, because step names cannot contain templates.

    If the conversion prepended lines to an unnamed script, the script's original first line becomes the name.
    """
    name = as_text(node.get("name")) or as_text(node.get("uses")).partition("@")[0].rpartition("/")[2]
    first_line = as_text(node.get("run")).strip().partition("\n")[0]
    if not name and not scope.step["run"].strip().startswith(first_line):
        name = first_line.replace("::set-output", "set-output")  # the planner refuses that command, even in a name
    with suppress(NotConvertedError):
        name = replace(scope, step={}).text(name)  # with a scratch step, so that the name adds nothing to the real one
    # An expression that ends in `matrix.os` becomes "OS". Any other becomes "…".
    name = re.sub(r"\$\{\{(?:[^{}]*matrix\.([\w-]+) *|.{0,500}?)\}\}", lambda found: (found[1] or "…").upper(), name)
    printable = "".join(char for char in name if char.isprintable())
    return shortened(printable, 100) or None


def _condition_text(term: Term, scope: ExpressionScope) -> str:
    """Return the shell test or template condition under which `term` is true, or "false" if it never is."""
    return term.test if isinstance(term, RunningTerm) else scope.planned(term).truth
