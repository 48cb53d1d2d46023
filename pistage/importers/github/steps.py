"""Converts the steps of a GitHub Actions job. A step is duplicated if its matrix jobs need different scripts.

Matrix jobs are identified by their indexes. An expression evaluates to one of three terms: a `KnownTerm` is computed
during the import, a `PlannedTerm` becomes a template, and a `RunningTerm` becomes shell code. Conditions in templates
are strings, with "true" and "false" for constants.

`job` is always the GitHub job, and `jobs` is a subset of its matrix jobs. `job.scope.jobs` has all of them. `escaped`
protects text from being read as a Pistage template.

Two objects take part in the conversion of every step:

- The `contexts` know what names such as `env.NAME` and `steps.ID.outputs.NAME` mean at this point of the workflow.
- The `scope` evaluates expressions for the matrix jobs `scope.jobs`. It converts a term to a template condition with
  `planned(term).truth`, to a bash test with `test`, and to shell text with `word`. `scope.step` is the Pistage step
  that is being built. For example, converting `${{ secrets.TOKEN }}` to shell text also adds that secret to the step.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from pistage.core.definition.document.foreign_hints import hint_for_action
from pistage.core.plans.compat import is_set_by
from pistage.core.plans.plan import Compat
from pistage.core.plans.shells import is_shell
from pistage.core.values.nodes import MapNode, Node, shortened, text_values
from pistage.importers.conversion import (
    Draft,
    NotConvertedError,
    as_items,
    as_mapping,
    as_text,
    both,
    escaped,
    has_command,
)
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
from pistage.importers.github.syntax import parts_of, tree_of
from pistage.importers.writer import ORIGINAL
from pistage.value import replace

_KEYS: Final = ("name", "id", "if", "env", "timeout-minutes", "continue-on-error")
_COPIES_MAX: Final = 20
#: Takes the place of a template condition if only the step's script can test the step's `if`.
_TESTED_BY_SCRIPT: Final = ""
_PLAIN: Final = re.compile(r"[\w./:@+,= -]*")  # such a value behaves the same in a variable as when it is pasted
#: A script that only adds or removes problem matchers.
_MATCHERS: Final = re.compile(r"""(?:echo ["']?::(?:add|remove)-matcher[^\n;&|]*(?:\n|\Z))+""")
_STATUS_FUNCTION: Final = re.compile(r"\b(?:always|cancelled|failure|success)\(", re.IGNORECASE)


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
        as_mapping(step, *_KEYS, *own_keys)  # rejects any other key
        made = _steps_for(job, step)
        job.task["steps"] += made
        if name := as_text(step.get("id")).lower():
            # Later steps can read a script's outputs, under the id that the script has in the variable GITHUB_ACTION.
            # An action therefore counts as a script if its conversion sets that variable.
            is_script = not action or any("GITHUB_ACTION" in one.get("env", ()) for one in made)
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


def _steps_for(job: JobDraft, node: MapNode) -> list[Draft]:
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
            return _copies(job, node, job.scope.jobs, _COPIES_MAX)
    # Second choice: pasted values. Setting `contexts.assumed` tells the conversion to assume that variables keep their
    # declared values. It adds the name of each such variable to `assumed`, which serves as an ordered set.
    assumed: dict[str, None] = {}
    job.contexts.assumed = assumed
    try:
        steps = _copies(job, node, job.scope.jobs, _COPIES_MAX)
        return [*(_check_of(job, name) for name in list(assumed)), *steps]
    finally:
        job.contexts.assumed = None


def _check_of(job: JobDraft, name: str) -> Draft:
    """Return a step that fails unless the variable `name` still has the value that the workflow declares."""
    scope = replace(job.scope, step={"name": f"Check that {shortened(name, 70)} has its declared value"})
    message = f"a script changed {name} through $GITHUB_ENV: check the value that this task uses for env.{name}"
    reference = scope.evaluate(("name", "env", name.lower()))  # the tuple is the syntax tree of `env.NAME`
    declared = scope.word(reference)
    return scope.step | {"run": escaped(f'[ "${{{name}-}}" = "{declared}" ] || {{ echo \'{message}\' >&2; exit 1; }}')}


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
    after_failure, after_cancel = (replace(scope, outcome=one).evaluate(tree) for one in ("failure", "cancelled"))
    # Each of these is the condition under which the step runs after that outcome, or "false" if it never does.
    if_passed, if_failed, if_cancelled = (
        one.test if isinstance(one, RunningTerm) else scope.planned(one).truth
        for one in (term, after_failure, after_cancel)
    )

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


def _copies(job: JobDraft, node: MapNode, jobs: Sequence[int], most: int) -> list[Draft]:
    """Convert a step for the matrix jobs `jobs`. If they need different scripts, make at most `most` copies."""
    try:
        return _converted(job, node, jobs)
    except VariesError as error:
        groups: dict[str, list[int]] = {}
        for matrix_job, text in error.texts.items():
            groups.setdefault(text, []).append(matrix_job)
        if len(groups) > most:
            raise
        # Each group of jobs that agree on this value may split again on another, so the groups share the limit.
        return [step for group in sorted(groups.values()) for step in _copies(job, node, group, most // len(groups))]


def _converted(job: JobDraft, node: MapNode, jobs: Sequence[int]) -> list[Draft]:
    """Convert a step once for all of `jobs`. Raise VariesError if that needs a value which differs between them.

    The step's `if` is split into a keyword (`state`), such as `failure`, and a remaining condition (`term`). If a
    template can express `term`, that template condition is `truth`. Otherwise the start of the script tests `term`.
    `when` combines `truth` with the condition that selects the matrix jobs of this copy of the step.

    A `run` step becomes a script. An action becomes a script, a `build` or `dep` step, or only a setting of the task.
    """
    env = {name: as_text(value) for name, value in as_mapping(node.get("env")).entries.items()}
    scope = _scope_of_step(job, node, jobs, env)
    state, term = condition_in(node.get("if"), scope)
    if isinstance(term, KnownTerm):  # the condition only selects matrix jobs, so keep the jobs for which it holds
        scope = replace(scope, jobs=scope.jobs_with(term))
        term = planned_condition("true" if scope.jobs else "false")
    truth = _TESTED_BY_SCRIPT if isinstance(term, RunningTerm) else scope.planned(term).truth
    if truth == "false":
        is_for_all_jobs = len(jobs) == len(job.scope.jobs)  # otherwise another copy of the step may still run
        if is_for_all_jobs:
            job.conversion.drop(node, f"a step with 'if: {shortened(as_text(node.get('if')))}': it never runs on Linux")
        return []
    matrix_condition = scope.rows.condition(scope.jobs, job.scope.jobs)  # true only in this copy's matrix jobs
    when = both([matrix_condition, "true" if truth == _TESTED_BY_SCRIPT else truth])
    action = _action_of(job, node, scope, state, truth=truth) if node.get("uses") else None
    if action is None:
        script, cd_lines = _own_script(job, node, scope, env)
    else:
        # `script_for` runs the action's converter, which returns a script or sets keys of `scope.step` or of the task.
        script = converted_script(script_for(action), scope)
        cd_lines = []
        if not script:
            if scope.step.keys() & {"build", "dep"}:
                return _without_script(action, node, when=None if isinstance(term, RunningTerm) else when)
            _drop_step_options(job, node)
            return []
    step = scope.step
    scope_without_step_env = replace(scope, look_up=job.contexts.look_up)
    preamble = _exports(env, of_job=scope_without_step_env)
    if isinstance(term, RunningTerm):
        preamble.append(_exit_unless(term, job, scope))
    step["run"] = escaped("".join(f"{line}\n" for line in (*preamble, *cd_lines)) + script)
    _set_options(node, scope, state, when)
    _note_script(job, script, is_own=action is None)
    # This flag later affects the choice of the task's image: the script may call programs that the image must have.
    job.runs_programs |= action is None or action.name not in SELF_CONTAINED
    return with_caches(job, step)  # attaches the caches of earlier actions, in extra steps before this one if necessary


def _scope_of_step(job: JobDraft, node: MapNode, jobs: Sequence[int], env: dict[str, str]) -> ExpressionScope:
    """Return a scope with an empty Pistage step, whose expressions can read the step's `env` as well as the job's."""
    declarations = {name.lower(): (name, value) for name, value in env.items()}
    contexts = replace(job.contexts, at=node, env=declarations, of_job=job.contexts)
    return replace(job.scope, jobs=jobs, step={}, look_up=contexts.look_up)


def _drop_step_options(job: JobDraft, node: MapNode) -> None:
    """Report the keys that have no effect because the step's action became a setting of the task."""
    for key in node.entries.keys() & {"env", "timeout-minutes", "continue-on-error"}:
        job.conversion.drop(node, f"'{key}' of an action: the action became a task setting, so no step runs")


def _exit_unless(condition: RunningTerm, job: JobDraft, scope: ExpressionScope) -> str:
    """Return a bash line that ends the script successfully unless `condition` holds. Like GitHub, it ignores case."""
    shell = scope.step.get("shell") or job.task.get("shell") or "bash"
    if not shell.startswith("bash"):
        raise NotConvertedError("a condition with values of earlier steps needs bash: test it in the script")
    return f"(shopt -s nocasematch; {scope.test(condition)}) || exit 0"


def _without_script(action: ActionStep, node: MapNode, when: str | None) -> list[Draft]:
    """Finish a step that became `build` or `dep`. `when` is None if only a script can evaluate the step's condition.

    If the step needs values that only a shell can compute, the script step `action.preparation` is put before it.
    """
    job = action.job
    scope = action.scope
    if when is None:
        raise NotConvertedError("only a script can test this condition: write the step with a 'when' of its own")
    if env := as_mapping(node.get("env")).entries:
        # Find the variables that the generated steps read, as `${NAME` or `from_env: NAME`, anywhere in their drafts.
        read = re.findall(r"(?:\$\{|'from_env': ')(\w+)", repr([action.preparation, scope.step]))
        for name in read:
            if name in env:
                raise NotConvertedError(f"write the expression of env.{shortened(name)} in 'with', and import again")
        job.conversion.drop(node, f"'env' of {action.name}: the step does not read it")
    _set_options(node, scope, action.state, when)
    if not (script := action.preparation.get("run")):
        return [scope.step]
    _note_script(job, script, is_own=False)
    options = {"name": "Prepare the next step", "when": scope.step["when"], "run": escaped(script)}
    return [action.preparation | options, scope.step]


def _set_options(node: MapNode, scope: ExpressionScope, state: str, when: str) -> None:
    """Set the step's `when`, `timeout`, `may_fail` and `name`. `state` is the keyword from `condition_in`."""
    step = scope.step
    parts = [one for one in (state, when) if one not in {"success", "true"}]  # these two are the defaults
    if len(parts) == 2:
        step["when"] = parts
    else:
        step["when"] = "".join(parts) or None  # the only part, if there is one
    step["timeout"] = minutes_in(node.get("timeout-minutes"), scope)
    step["may_fail"] = True if scope.text(as_text(node.get("continue-on-error"))) == "true" else None
    step["name"] = step.get("name") or _name_of(node, scope)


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


def _name_of(node: MapNode, scope: ExpressionScope) -> str | None:
    """Choose the name of a step converted from GitHub Actions.

    Expressions are evaluated or replaced with placeholders, because step names cannot contain templates.

    If the conversion prepended lines to an unnamed script, the script's original first line becomes the name.
    """
    name = as_text(node.get("name")) or as_text(node.get("uses")).partition("@")[0].rpartition("/")[2]
    first_line = as_text(node.get("run")).strip().partition("\n")[0]
    if not name and not scope.step["run"].strip().startswith(first_line):
        name = first_line
    with suppress(NotConvertedError):
        name = replace(scope, step={}).text(name)  # with a scratch step, so that the name adds nothing to the real one
    # An expression that ends in `matrix.os` becomes "OS". Any other becomes "…".
    name = re.sub(r"\$\{\{(?:[^{}]*matrix\.([\w-]+) *|.{0,500}?)\}\}", lambda found: (found[1] or "…").upper(), name)
    printable = "".join(char for char in name if char.isprintable())
    return shortened(printable, 100) or None


def _action_of(job: JobDraft, node: MapNode, scope: ExpressionScope, state: str, *, truth: str) -> ActionStep:
    """Read a `uses` step. `truth` is the condition for `when`, or `_TESTED_BY_SCRIPT`."""
    uses = as_text(node.get("uses"))
    name, _, version = uses.partition("@")
    if name.lower() not in ACTIONS:
        raise NotConvertedError(f"actions are not run: {hint_for_action(uses) or 'write its commands as run'}")
    given = inputs_of(as_mapping(node.get("with")))
    return ActionStep(
        job=job,
        scope=scope,
        at=node,
        name=name.lower(),
        version=version,
        given=given,
        state=state,
        is_certain=truth == "true",
        is_tested_by_script=truth == _TESTED_BY_SCRIPT,
        id=as_text(node.get("id")),
    )


def _own_script(job: JobDraft, node: MapNode, scope: ExpressionScope, env: dict[str, str]) -> tuple[str, list[str]]:
    """Convert a GitHub Actions `run` step.

    Return the converted script, and any lines that must be prepended to it, such as a `cd`.
    """
    if not (source := as_text(node.get("run"))).strip():
        raise NotConvertedError("a step needs 'run' or 'uses'")
    shell = scope.text(as_text(node.get("shell")) or job.defaults.get("shell", ""))
    if shell == "python":
        source = f"python - <<'END_OF_PYTHON'\n{source.rstrip()}\nEND_OF_PYTHON\n"
    elif shell and not is_shell(shell.split()[0] if shell.strip() else ""):
        raise NotConvertedError(f"write the code for '{shortened(shell)}' as 'script', with 'language'")
    elif shell:
        # On GitHub, a command with `{0}`, the script's path, gets no default options. So `bash {0}` becomes `bash +e`.
        scope.step["shell"] = re.sub(r"^(\S+) \{0\}$", r"\1 +e", shell).removesuffix(" {0}")
    source = _with_playwright_libraries(_without_set_output(source))
    script = converted_script(source, scope)
    _refuse_unsupported(script, {*env, *job.contexts.env})
    _refuse_conflicting_writes(job, source, env)
    if name := as_text(node.get("id")):
        scope.step.setdefault("env", {})["GITHUB_ACTION"] = name  # lets later steps read this step's outputs
    return script, _enter_directory(job, node, scope)


def _without_set_output(source: str) -> str:
    """Rewrite `echo "::set-output name=a::b"` as `echo >>"$GITHUB_OUTPUT" "a=b"`."""
    if re.search("%(?:0A|0D|25)", source):  # only `::set-output` decodes these escapes
        return source
    return re.sub(r"""\becho (["']?)::set-output name=([\w-]+)::""", r'echo >>"$GITHUB_OUTPUT" \1\2=', source)


def _with_playwright_libraries(source: str) -> str:
    """Make `playwright install` also install the system libraries for browsers, which GitHub's runners come with."""
    return re.sub(r"\bplaywright install(?![\w-]|.*--with-deps)", r"\g<0> --with-deps", source)


def _refuse_conflicting_writes(job: JobDraft, source: str, env: dict[str, str]) -> None:
    """Raise NotConvertedError if a script writes a variable to $GITHUB_ENV that both its step and its job declare."""
    # In Pistage, a value written to $GITHUB_ENV overrides only the `env` of the step that wrote it, so the job's `env`
    # would still win.
    writes = re.findall(r"\b(\w{1,99})(?:=|<<)", source) if "GITHUB_ENV" in source else ()
    for name in writes:
        if name in env and name.lower() in job.contexts.env:
            raise NotConvertedError(f"the job, this step and $GITHUB_ENV all set {name}: rename the step's variable")


def _enter_directory(job: JobDraft, node: MapNode, scope: ExpressionScope) -> list[str]:
    """Convert `working-directory`. Set the step's `workdir` if possible, or else return a `cd` line for the script."""
    directory = as_text(node.get("working-directory")) or job.defaults.get("working-directory", "")
    term = scope.term(directory)
    path = scope.text(directory) if scope.is_constant(term) else None
    # The first component of the path, such as `web` for `/workspace/web/app`.
    top = posixpath.normpath(path or ".").removeprefix("/workspace/").partition("/")[0]
    # Pistage creates a `workdir` before the first step, which would break a `mkdir` in an earlier script.
    may_be_made_earlier = top != "." and any(top in one for one in job.scripts)
    if path is None or ".." in path or may_be_made_earlier:
        return [f'cd "{scope.word(term)}" || exit']
    scope.step["workdir"] = None if top == "." else escaped(path)
    return []


def _refuse_unsupported(script: str, variables: set[str]) -> None:
    """Raise NotConvertedError if a script needs something that only a runner has. `variables` are set by `env`."""
    if has_command(script, r"systemctl|snap|service \w+ start"):
        raise NotConvertedError("containers have no systemd: use 'services'")
    # A push with GITHUB_TOKEN starts no workflow, whereas one with any other token would start this pipeline again.
    if has_command(script, "git push"):
        raise NotConvertedError(
            "the checkout has no credentials: push with a secret, and keep that from starting a loop"
        )
    if found := re.search(r"::(?:set-output|set-env|add-path|save-state)\b", script):
        raise NotConvertedError(f"{found[0]} has no effect: use $GITHUB_OUTPUT, $GITHUB_ENV or $GITHUB_PATH")
    known = {name.upper() for name in variables} | set(re.findall(r"\b([A-Z_]+)=", script))
    for name in re.findall(r"\$\{?((?:GITHUB|RUNNER|ACTIONS)_\w+)", script):
        if name not in known and not is_set_by(Compat.GITHUB, name):
            raise NotConvertedError(f"${shortened(name)} is not set here: give it a value in 'env' or 'secrets'")


def _note_script(job: JobDraft, script: str, *, is_own: bool) -> None:
    """Record that a converted step runs `script`. `is_own` means that the user wrote it."""
    job.scripts.append(script)
    job.contexts.has_own_script |= is_own
