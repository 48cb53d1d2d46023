"""Converts the `needs` and `if` of a GitHub Actions job to `needs` and `when`, and models the results of jobs.

GitHub skips a job if any job before it was skipped or has failed, unless its condition has a status function. Pistage
skips a task only after a failure. A task therefore repeats the conditions of the jobs before it. If the job can run
after a failure or a cancellation, its condition reads `.needs.TASK.state` instead.

Conditions are strings that hold Pistage expressions, with "true" and "false" for constants. Each job has two forms. The
green form assumes that no job has failed or was cancelled, and is enough for a task with the default `when`. The exact
form holds for any states of the earlier tasks.

For example, `test` needs `build`, which has the condition `.debug`. The green form of `test` is `.debug` too. Its exact
form is that `.needs.build.state` is "succeeded".

A `Term` is the value of a GitHub expression. A `PlannedTerm` is one that is written as a Pistage expression, and its
`truth` is the condition under which GitHub treats it as true. `planned_choice(cases, otherwise)` builds the term for a
string with few possible values, from the condition for each value. `both`, `either` and `negated` are AND, OR and NOT.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from pistage.importers.conversion import NotConvertedError, among, both, either, literal, negated
from pistage.importers.github.contexts import WorkflowContexts
from pistage.importers.github.expressions import (
    ExpressionScope,
    PlannedTerm,
    Term,
    planned_choice,
    planned_condition,
    planned_text,
)
from pistage.importers.github.syntax import Tree, has_status_function, parts_of, tree_of
from pistage.value import Frozen, field, replace

#: For each result of a GitHub job, the states of a Pistage task that correspond to it.
_STATES: Final = {"success": ["succeeded"], "failure": ["failed", "lost"], "cancelled": ["cancelled"]}


class JobCondition(Frozen):
    """When a job runs.

    `condition_of` returns it for the job itself. In a `ConvertedJob`, it serves the jobs that come after that job, so
    `waits` and `earlier` then include the job's own tasks.
    """

    events: frozenset[str]  # the GitHub events in which the job may run
    keyword: str = "success"  # the keyword for `when`: success, failure or always
    if_green: tuple[str, ...] = ()  # all of these must hold, if no job has failed or was cancelled
    exact: str = "true"  # the condition for any states of the earlier tasks
    if_failed: str = "false"  # the condition after a failure
    waits: tuple[str, ...] = ()  # the tasks that `needs` must list, so that any earlier failure is noticed
    earlier: tuple[str, ...] = ()  # all earlier tasks
    # The `needs` context for the job's other expressions: in the green form with `success`, and otherwise exact.
    values: Mapping[str, Term] = field(default_factory=dict)

    @property
    def is_impossible(self) -> bool:
        return not self.events or self.exact == "false" or self.when is False

    @property
    def when(self) -> Any:
        """Return the value of the task's `when` key.

        That is a keyword, a condition, a list of both, False if the task never runs, or None to omit the key.
        """
        if self.keyword != "success":
            condition = self.exact if self.keyword == "always" else self.if_failed
            return self.keyword if condition == "true" else [self.keyword, condition]
        condition = both(self.if_green)
        if condition == "true":
            return None  # the key is omitted
        return False if condition == "false" else condition


class ConvertedJob(Frozen):
    """What later jobs need to know about a job, whether it became one task, several or none."""

    condition: JobCondition
    results: Mapping[str, str]  # the exact condition for each result; if `skipped` is absent, it is any other case
    outputs: Mapping[str, Term] = field(default_factory=dict)


def condition_of(
    source: str,
    scope: ExpressionScope,
    contexts: WorkflowContexts,
    needs: Mapping[str, ConvertedJob],
    *,
    earlier: Sequence[ConvertedJob],
    caller: JobCondition,
) -> JobCondition:
    """Convert `source`, the `if` of a job.

    `needs` has the job's direct dependencies, and `earlier` has the indirect ones too. The job also inherits the
    condition `caller`, under which its whole workflow runs.
    """
    job_if = _JobIf(tree=_tree_of(source), scope=scope, contexts=contexts)
    has_status = has_status_function(source)
    green_values = _context_of(needs, scope, is_green=True)
    exact_values = _context_of(needs, scope, is_green=False)
    # In a green run, every job that runs succeeds. There, `success()` means that the earlier jobs' conditions all hold.
    green_success = [condition for job in earlier for condition in job.condition.if_green]
    statuses = _status_conditions(needs, earlier)

    # Without a status function, GitHub implies `success()`, so the job is skipped whenever an earlier one is.
    if has_status:
        implied = JobCondition(events=caller.events)
    else:
        common_events = caller.events.intersection(*(job.condition.events for job in earlier))
        implied = JobCondition(events=common_events, if_green=tuple(green_success), exact=statuses["success"])

    # The job runs if three conditions hold: the caller's, the implied one, and its own `if`.
    own_green = job_if.truth(green_values, success=both(green_success))
    events = job_if.possible_events(implied.events, exact_values, statuses)
    own_exact = job_if.truth(exact_values, **statuses)
    condition = JobCondition(
        events=events,
        if_green=tuple(dict.fromkeys((*caller.if_green, *implied.if_green, own_green))),
        exact=both([caller.exact, implied.exact, own_exact]),
        waits=_merged([job.condition.waits for job in needs.values()] if needs else [caller.waits]),
        earlier=_merged([caller.earlier, *(job.condition.earlier for job in needs.values())]),
        values=exact_values,
    )

    # Only a status function can make a job run after an earlier job has failed or was cancelled.
    if_failed = if_cancelled = "false"
    if has_status and earlier:
        if_failed = job_if.truth(exact_values, failure="true")
        if_cancelled = job_if.truth(exact_values, cancelled="true")
    keyword = _keyword_for(condition, caller, if_failed=if_failed, if_cancelled=if_cancelled)
    if keyword == "success":  # the task runs only if nothing has failed, so the simpler green values are right
        return replace(condition, values=green_values)
    return replace(condition, keyword=keyword, if_failed=if_failed)


def converted_task(name: str, condition: JobCondition, *, may_fail: bool, outputs: Iterable[str]) -> ConvertedJob:
    """Describe a job that became the task `name`."""
    states = dict(_STATES)
    if may_fail:  # later jobs see a failure as a success
        states["success"] = _STATES["success"] + _STATES["failure"]
        states["failure"] = []
    states["skipped"] = ["skipped"]
    # If a task with the default `when` succeeds, no earlier task has failed, so later jobs need only wait for this
    # task. A task with another keyword can succeed after a failure, so later jobs must also list the earlier tasks.
    waits = (name,) if condition.keyword == "success" else (*condition.waits, name)
    return ConvertedJob(
        condition=replace(condition, waits=waits, earlier=(*condition.earlier, name)),
        results={result: among(f"{task_reference(name)}.state", task_states) for result, task_states in states.items()},
        outputs={one.lower(): planned_text(f"{task_reference(name)}.outputs.{one}") for one in outputs},
    )


def dropped_job(condition: JobCondition, outputs: Mapping[str, Term] | None = None) -> ConvertedJob:
    """Describe a job without a task. It counts as successful whenever it would have run."""
    if condition.is_impossible:
        condition = replace(condition, exact="false", if_green=("false",))
        empty_string = replace(_constant(""), truth="false")
        outputs = {"*": empty_string}  # "*" stands for an output of any name
    results = dict.fromkeys(_STATES, "false") | {"success": condition.exact}
    return ConvertedJob(condition=condition, results=results, outputs=outputs or {})


def converted_call(caller: JobCondition, jobs: Sequence[ConvertedJob]) -> ConvertedJob:
    """Describe a job that calls a reusable workflow.

    `jobs` has one converted call for each matrix job. The job counts as skipped if all of these calls are skipped.
    """
    passed = either(job.results["success"] for job in jobs)
    failed = either(job.results["failure"] for job in jobs)
    cancelled = either(job.results["cancelled"] for job in jobs)

    def own_condition(job: ConvertedJob) -> str:
        return both(one for one in job.condition.if_green if one not in caller.if_green)

    condition = replace(
        caller,
        if_green=(*caller.if_green, either(map(own_condition, jobs))),
        waits=_merged(job.condition.waits for job in jobs),
        earlier=_merged(job.condition.earlier for job in jobs),
    )
    results = {
        "success": both([passed, negated(failed), negated(cancelled)]),
        "failure": failed,
        "cancelled": cancelled,
    }
    return ConvertedJob(condition=condition, results=results)


def task_reference(name: str) -> str:
    """Return the expression with which a template reads the dependency `name`."""
    return f".needs.{name}" if name.isidentifier() else f".needs[{literal(name)}]"


class _JobIf(Frozen):
    """The parsed `if` of a job, which is converted several times under different assumptions."""

    tree: Tree
    scope: ExpressionScope
    contexts: WorkflowContexts

    def truth(self, values: Mapping[str, Term], **statuses: str) -> str:
        """Convert the `if` to a Pistage condition.

        `values` are added to the contexts. `statuses` gives the conditions under which `success()`, `failure()` and
        `cancelled()` are true. An omitted function is false.
        """
        functions = {f"{name}()": planned_condition(statuses.get(name, "false")) for name in _STATES}
        contexts = replace(self.contexts, values={**self.contexts.values, **values, **functions})
        # A scope without an `outcome` looks up the status functions in the contexts.
        scope = replace(self.scope, outcome="", look_up=contexts.look_up)
        return scope.planned(scope.evaluate(self.tree)).truth

    def possible_events(
        self, events: Iterable[str], values: dict[str, Term], statuses: Mapping[str, str]
    ) -> frozenset[str]:
        """Return the `events` that the `if` does not rule out. `github.event_name == 'push'` leaves only `push`."""
        possible = []
        for event in events:
            if self.truth(values | {"github.event_name": _constant(event)}, **statuses) != "false":
                possible.append(event)
        return frozenset(possible)


def _status_conditions(needs: Mapping[str, ConvertedJob], earlier: Sequence[ConvertedJob]) -> dict[str, str]:
    """Return the exact conditions under which GitHub's `success()`, `failure()` and `cancelled()` are true."""
    return {
        "success": both(job.results["success"] for job in earlier),
        "failure": either(job.results["failure"] for job in earlier),
        "cancelled": either(job.results["cancelled"] for job in needs.values()),
    }


def _keyword_for(condition: JobCondition, caller: JobCondition, *, if_failed: str, if_cancelled: str) -> str:
    """Choose the keyword for a task's `when`.

    `if_failed` and `if_cancelled` are the conditions under which the job runs after a failure and after a cancellation.
    """
    if caller.keyword == "success" and if_failed == "false" and if_cancelled == "false":
        return "success"
    # A failure handler runs only after a failure: neither in a green run nor after a cancellation. Its `when` has only
    # `if_failed`, which lacks the caller's condition, so the caller must have none.
    is_handler = caller.exact == "true" and both(condition.if_green) == "false" and if_cancelled == "false"
    return "failure" if is_handler else "always"


def _tree_of(source: str) -> Tree:
    """Parse an `if`, which may be written with or without `${{ }}`. An empty one is true."""
    parts = parts_of(source) if "${{" in source else [tree_of(source.strip() or "true")]
    if len(parts) != 1 or isinstance(parts[0], str):
        raise NotConvertedError("the condition has text outside of ${{ }}, so it is always true: rewrite it as 'when'")
    return parts[0]


def _context_of(needs: Mapping[str, ConvertedJob], scope: ExpressionScope, *, is_green: bool) -> dict[str, Term]:
    """Return the values of GitHub's `needs` context by their dotted names, in the green or the exact form."""
    values: dict[str, Term] = {}
    results: dict[str, PlannedTerm] = {}
    for name, job in needs.items():
        result = _result_term({"success": both(job.condition.if_green)} if is_green else job.results)
        results[name] = result
        values[f"needs.{name}.result".lower()] = result
        values |= {f"needs.{name.lower()}.outputs.{key}": term for key, term in job.outputs.items()}
        # Charge the import's work budget, which stops a file from expanding without limit.
        scope.conversion.spend(len(values) + len(result.expression) // 10)
    if not any(job.outputs for job in needs.values()):
        values["needs.json"] = _needs_as_json(results)
    list_expression = f"[{', '.join(result.expression for result in results.values())}]"
    return values | {"needs.*.result": PlannedTerm(list_expression, truth="true", items=list(results.values()))}


def _result_term(conditions: Mapping[str, str]) -> PlannedTerm:
    """Return the term for `needs.JOB.result`, from the condition for each result. In any other case it is "skipped"."""
    choice = planned_choice(conditions, otherwise="skipped")
    if "skipped" not in conditions:
        return choice
    # A job that became a task has a direct condition for "skipped", which replaces "no other case holds".
    return replace(choice, cases={**choice.cases, **conditions})


def _needs_as_json(results: Mapping[str, PlannedTerm]) -> PlannedTerm:
    """Return the term for `toJSON(needs)` if no job has outputs: { "build": {"result": "{{ … }}", "outputs": {} } }."""
    members = [
        f'"{name}": {{"result": "{{{{ {result.expression} }}}}", "outputs": {{}} }}' for name, result in results.items()
    ]
    return PlannedTerm(expression="", truth="true", template=f"{{ {', '.join(members)} }}")


def _constant(text: str) -> PlannedTerm:
    return planned_choice(cases={}, otherwise=text)


def _merged(lists: Iterable[Iterable[str]]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(name for names in lists for name in names))
