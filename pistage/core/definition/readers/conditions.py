"""Evaluation of the `when` key, which decides whether a task or step runs.

Its value is either a keyword (`success`, `failure` or `always`) or a condition. Keywords take effect during the run.
Conditions are decided during planning, unless they read runtime values. Such a condition is called "late".

There are three entry points, each of which builds on the one before:

- `evaluate_when` evaluates a single keyword or condition.
- `evaluate_when_list` also accepts a list of both, such as `[always, .x == 1]`.
- `decide_when` also accepts `failure()` of GitHub Actions, and records facts about the condition for later checks. The
  planner uses it to decide what runs.

`scope` has the values that a condition can read, and `renderer` evaluates templates. A template consists of "segments":
expressions and the literal text between them. A "slip" is a probable mistake. It is an error in a newly submitted file,
but only a warning in a stored file or a called action.
"""

from __future__ import annotations

import re
from contextlib import suppress

from pistage.core.definition.document.fields import wrong_kind
from pistage.core.definition.document.findings import DocumentReport, LintReport
from pistage.core.definition.document.foreign_hints import hint_for_condition
from pistage.core.definition.readers.runtime_expressions import as_when
from pistage.core.definition.templates.denials import may_test_text, problem_of_denial, problem_of_denial_in_text
from pistage.core.definition.templates.rendering import Renderer, SpecialValues
from pistage.core.definition.templates.runtime_expressions import RuntimeString
from pistage.core.definition.templates.scope import Scope
from pistage.core.definition.templates.template import is_template, value_of_expression
from pistage.core.definition.templates.values import Expression, TemplateError, Value, is_truthy
from pistage.core.plans.plan import When
from pistage.core.values.nodes import ListNode, Node, ScalarNode, is_true, shortened
from pistage.core.values.scalars import ScalarKind
from pistage.errors import closest_match
from pistage.value import Frozen, replace
lazy from pistage.core.definition.templates.condition_warnings import condition_problems
lazy from pistage.core.definition.templates.expressions import conjuncts_of

_KEYWORDS = frozenset(When)
#: GitHub Actions' `failure()`, optionally followed by `&& CONDITION`. The groups are the keyword and the condition.
_STATUS_FUNCTION = re.compile(r"(success|failure|always)\(\)(?:\s*(?:&&|and\b)\s*(.+))?", re.DOTALL)
_EXPECTED = "success, failure, always or a condition"
_HINT = "a condition refers to known parameters, as in .branch == 'main'"


class ConditionResult(Frozen, kw_only=False):
    """The result of evaluating the `when` condition of a task or step before the run starts.

    - `when` holds a keyword such as `failure` or `always`, which takes effect during the run.
    - `skip_reason` is set if the condition is false.
    - `late` holds a condition that must wait for the run, for example because it reads another task's output.

    All three are None if there is no condition or the condition is true.
    """

    when: When | None = None
    skip_reason: str | None = None
    late: RuntimeString | None = None  # a condition that is evaluated during the run


def evaluate_when(  # noqa: PLR0911  # one return for each form of `when`
    node: Node | None, scope: Scope, renderer: Renderer, report: DocumentReport
) -> ConditionResult:
    """Evaluate the `when` key of a file, task or step during planning.

    The result is a keyword such as `always`, a decision to run or skip, or a condition that must wait for the run.
    """
    if node is None:
        return ConditionResult()
    if not isinstance(node, ScalarNode):
        return _report_invalid(node, _HINT, report)
    if node.kind is ScalarKind.TEXT:
        node = replace(node, text=node.text.strip())  # a YAML block scalar ends with a newline
        _report_odd_condition(node, scope, renderer, report)
    if _is_boolean(node, scope):
        return _result_of(is_true(node), node)
    if node.text in _KEYWORDS:
        return ConditionResult(when=When(node.text))
    if renderer.is_late(node, scope):
        late = renderer.late_condition(node, scope, report)  # None after an error
        if late and may_test_text(renderer.segments_of(node.text)):
            late = RuntimeString(replace(late.late, refuses_denials=True))
        # A template could render to `failure` or `always`, which must be known before the run starts. `as_when` marks
        # it, so that such a result is an error.
        return ConditionResult(late=as_when(late) if late and is_template(node.text) else late)
    if hint := _hint_if_mistaken(node.text, scope, renderer):
        return _report_invalid(node, hint, report)
    if is_template(node.text):
        return _evaluate_template(node, scope, renderer, report)
    if not node.text.strip():
        return _report_invalid(node, _HINT, report)
    value = renderer.condition(node, scope, report)
    return _result_of(_is_true_condition(value, node, scope, renderer, report), node)


def evaluate_when_list(node: Node | None, scope: Scope, renderer: Renderer, report: DocumentReport) -> ConditionResult:
    """Evaluate the `when` key of a task or step, which may also be a keyword with a condition: `[always, .x == 1]`."""
    if not isinstance(node, ListNode):
        return evaluate_when(node, scope, renderer, report)
    words = [item.text if isinstance(item, ScalarNode) else "" for item in node.items]
    if len(words) == 2 and words[0] in _KEYWORDS:
        result = evaluate_when(node.items[1], scope, renderer, report)
        if result.when is None:
            return replace(result, when=When(words[0]))
    wrong_kind(report, node, "when", _EXPECTED, "a list has one keyword and one condition: [always, .branch == 'main']")
    return ConditionResult()


def decide_when(
    node: Node | None, scope: Scope, renderer: Renderer, report: DocumentReport, *, may_be_list: bool = False
) -> ConditionResult:
    """Evaluate the `when` of a file, task or step, and record two things in `renderer`.

    `renderer.conditions` collects the conditions of the top-level file for later checks. `renderer.skips_by_git` is set
    if the Git context, such as `.git.branch`, may cause a skip.
    """
    node = _without_status_function(node, renderer)
    evaluate = evaluate_when_list if may_be_list else evaluate_when
    result = evaluate(node, scope, renderer, report)
    condition = node.items[-1] if isinstance(node, ListNode) and node.items else node
    is_in_top_level_file = report.action is None
    if isinstance(condition, ScalarNode) and is_in_top_level_file:
        renderer.conditions[condition.line, condition.column] = condition
    # A literal keyword reads no Git values. But a template that does read them may have rendered to `failure`.
    is_keyword = isinstance(node, ScalarNode) and node.text in _KEYWORDS
    may_skip = result.skip_reason is not None or result.late is not None or result.when is When.FAILURE
    # If the enclosing task or action is skipped anyway (`scope.is_skipped`), this condition makes no difference.
    may_cause_skip = may_skip and not is_keyword and not scope.is_skipped
    if may_cause_skip and renderer.reads_git(node, scope, is_condition=True):
        # Git does not matter if the condition is already false because of ordinary parameters.
        renderer.skips_by_git |= not _is_false_without_git(condition, scope, renderer)
    return result


def evaluate_effects(node: Node | None, scope: Scope, renderer: Renderer, report: DocumentReport | None = None) -> bool:
    """Evaluate the `effects` key, and return whether the pipeline file or action declares that it has side effects.

    A value that is invalid or not known yet counts as true, and is an error in `report` if that is given.
    """
    if node is None:
        return False
    scratch = LintReport()  # keeps the errors out of `report`
    result = evaluate_when(node, scope, renderer, scratch.for_document(report.action if report else None))
    if not scratch.findings and result.when is None:
        return result.skip_reason is None
    if report is not None:
        message = "'effects' is not true, false or a condition on known parameters, so it counts as true"
        hint = "write effects: true, or a condition such as effects: .push"
        report.slip(node, "bad-effects", message, hint, effect="")
    return True


def _is_boolean(node: ScalarNode, scope: Scope) -> bool:
    """Return whether `node` is true or false, also in quotes, unless a parameter has that name."""
    if node.kind is ScalarKind.BOOLEAN:
        return True
    return node.text.lower() in {"true", "false"} and node.text not in scope.entries


def _hint_if_mistaken(text: str, scope: Scope, renderer: Renderer) -> str:
    """Return a hint if `text` cannot be a valid `when`, or else "".

    The text may have the syntax of another CI tool. Or it is a bare word that is either a misspelled keyword, or the
    name of a parameter that can never get a value.
    """
    if text in scope.entries:  # the name of a parameter
        return ""
    if foreign_hint := hint_for_condition(text):
        return foreign_hint
    if not text.isidentifier():
        return ""
    if keyword_hint := _suggestion(text):
        return keyword_hint
    return "" if _may_be_given_later(scope, renderer) else _HINT


def _evaluate_template(node: ScalarNode, scope: Scope, renderer: Renderer, report: DocumentReport) -> ConditionResult:
    """Evaluate a `when` in braces, which may render to a keyword. A value that is not known yet counts as true."""
    # `SpecialValues.TEXT` lets the template read free-text inputs.
    value, is_known = renderer.value(node, scope, report, SpecialValues.TEXT)
    if isinstance(value, str) and value.strip() in _KEYWORDS:
        return ConditionResult(when=When(value.strip()))
    if isinstance(value, str) and (hint := _suggestion(value)):
        wrong_kind(report, replace(node, text=value), "when", _EXPECTED, hint)
    return _result_of(not is_known or _is_true_condition(value, node, scope, renderer, report), node)


def _report_invalid(node: Node, hint: str, report: DocumentReport) -> ConditionResult:
    wrong_kind(report, node, "when", _EXPECTED, hint)
    return ConditionResult()


def _without_status_function(node: Node | None, renderer: Renderer) -> Node | None:
    """Rewrite `failure()` of GitHub Actions as `failure`, and `failure() && .x` as `[failure, .x]`."""
    if not isinstance(node, ScalarNode):
        return node
    found = _STATUS_FUNCTION.fullmatch(node.text.strip())
    if found is None:
        return node
    keyword, condition = found.groups()
    if condition is None:
        return replace(node, text=keyword)
    # Parse it with `true` in place of the function. The rewrite is valid only if `and` is the outermost operator, which
    # it is not in `failure() && .x || .y`.
    match renderer.segments_of(f"true and {condition}"):
        case [Expression() as whole] if len(list(conjuncts_of(whole))) > 1:
            items = (replace(node, text=keyword), replace(node, text=condition))
            return ListNode(items=items, line=node.line, column=node.column, path=node.path)
    return node


def _is_false_without_git(node: Node | None, scope: Scope, renderer: Renderer) -> bool:
    """Return whether a condition is `a and b …` with a false operand that reads only ordinary parameters."""
    segments = renderer.segments_of(node.text.strip()) if isinstance(node, ScalarNode) else ()
    if len(segments) != 1 or not isinstance(segments[0], Expression):
        return False
    for operand in conjuncts_of(segments[0]):
        names = operand.names | operand.guarded  # the guarded names may lack a value, as in `.x | default(1)`
        if not scope.reads_git(names) and not scope.late_names_in(names):
            with suppress(TemplateError):  # evaluated alone, an operand may fail because it relies on an earlier one
                value = value_of_expression(operand, scope.values, renderer.fuel)
                if not is_truthy(value):
                    return True
    return False


def _report_odd_condition(node: ScalarNode, scope: Scope, renderer: Renderer, report: DocumentReport) -> None:
    """Report a `when` condition that probably does not mean what its author intended.

    For example, `{{ .branch }} == 'main'` renders to a non-empty string, so it is always true. If an expression has
    several problems, only the first is reported. A slip's message usually ends in "; it is ignored". The
    condition still applies, so `effect=""` omits that.
    """
    if node.text.isidentifier():
        return
    segments = renderer.segments_of(node.text)
    expressions = [one for one in segments if isinstance(one, Expression)]
    if expressions and any(isinstance(one, str) for one in segments):
        message = f"the condition {shortened(node.text)} is always true: what is outside its braces is plain text"
        hint = "write it without braces, as in when: .branch == 'main'"
        report.slip(node, "odd-condition", message, hint, effect="")
        return
    problems = [problem for one in expressions for problem in condition_problems(node.text, one.tree, scope)]
    if problems:
        message = f"in the condition {shortened(node.text)} {problems[0].what}"
        report.slip(node, "odd-condition", message, problems[0].hint, effect="")


def _suggestion(text: str) -> str:
    near = closest_match(text, _KEYWORDS)
    return f"did you mean '{near}'?" if near else ""


def _may_be_given_later(scope: Scope, renderer: Renderer) -> bool:
    """Return whether a parameter without a value could still get one when a run starts.

    That is possible only during `lint`, and only in the top-level file rather than in a called action.
    """
    is_lint = not renderer.is_strict
    return scope.is_root and is_lint


def _is_true_condition(
    value: Value, node: ScalarNode, scope: Scope, renderer: Renderer, report: DocumentReport
) -> bool:
    """Return whether a condition's value is true, and report a string such as "no" that it takes for true."""
    segments = renderer.segments_of(node.text)
    problem = problem_of_denial(segments, scope.values, value)
    if problem is not None and not problem_of_denial_in_text(segments, scope.values):  # rendering has reported those
        renderer.refuse_denial(problem, node, scope, report)
    return is_truthy(value)


def _result_of(holds: bool, node: ScalarNode) -> ConditionResult:
    return (
        ConditionResult() if holds else ConditionResult(skip_reason=f"its condition is false: {shortened(node.text)}")
    )
