"""Evaluation of the `when` key, which decides whether a task or step runs.

Its value is either a keyword (`success`, `failure` or `always`) or a condition. Keywords take effect during the run.
Conditions are decided during planning, unless they read runtime values.
"""

from __future__ import annotations

import re
from contextlib import suppress
from functools import partial

from pistage.core.definition.document.fields import wrong_kind
from pistage.core.definition.document.findings import DocumentReport, LintReport
from pistage.core.definition.document.foreign_hints import hint_for_condition
from pistage.core.definition.readers.runtime_expressions import as_when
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

_WORDS = frozenset(When)
#: GitHub Actions' `failure()`, optionally followed by `&& CONDITION`. The groups are the keyword and the condition.
_STATUS_FUNCTION = re.compile(r"(success|failure|always)\(\)(?:\s*(?:&&|and\b)\s*(.+))?", re.DOTALL)
_DENIALS = frozenset({"no", "off", "n", "0", "null", "none"})  # strings that a user may have intended as false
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
    if isinstance(node, ScalarNode) and node.kind is ScalarKind.TEXT:
        node = replace(node, text=node.text.strip())  # a YAML block scalar ends with a newline
        _check_its_meaning(node, scope, renderer, report)
    match node:
        case None:
            return ConditionResult()
        case ScalarNode() if node.kind is ScalarKind.BOOLEAN or (
            node.text.lower() in {"true", "false"} and node.text not in scope.entries
        ):
            return _result_of(is_true(node), node)
        case ScalarNode() if node.text in _WORDS:
            return ConditionResult(when=When(node.text))
        case ScalarNode() if renderer.is_late(node, scope):
            late = renderer.late_condition(node, scope, report)
            return ConditionResult(late=as_when(late) if late and is_template(node.text) else late)
        # A condition in the syntax of another CI tool.
        case ScalarNode() if (hint := hint_for_condition(node.text)) and node.text not in scope.entries:
            wrong_kind(report, node, "when", _EXPECTED, hint)
            return ConditionResult()
        # A bare word that is no parameter: a misspelled keyword, or a name that can never get a value.
        case ScalarNode() if (
            node.text.isidentifier()
            and node.text not in scope.entries
            and (_suggestion(node.text) or not _may_be_given_later(scope, renderer))
        ):
            wrong_kind(report, node, "when", _EXPECTED, _suggestion(node.text) or _HINT)
            return ConditionResult()
        case ScalarNode() if is_template(node.text):
            value, is_known = renderer.value(node, scope, report, SpecialValues.TEXT)
            if isinstance(value, str) and value.strip() in _WORDS:
                return ConditionResult(when=When(value.strip()))
            if isinstance(value, str) and (hint := _suggestion(value)):
                wrong_kind(report, replace(node, text=value), "when", _EXPECTED, hint)
            return _result_of(not is_known or _is_true_condition(value, node, report), node)
        case ScalarNode() if node.text.strip():
            return _result_of(_is_true_condition(renderer.condition(node, scope, report), node, report), node)
        case _:
            wrong_kind(report, node, "when", _EXPECTED, _HINT)
            return ConditionResult()


def evaluate_when_list(node: Node | None, scope: Scope, renderer: Renderer, report: DocumentReport) -> ConditionResult:
    """Evaluate the `when` key of a task or step, which may also be a keyword with a condition: `[always, .x == 1]`."""
    if not isinstance(node, ListNode):
        return evaluate_when(node, scope, renderer, report)
    words = [item.text if isinstance(item, ScalarNode) else "" for item in node.items]
    if len(words) == 2 and words[0] in _WORDS:
        result = evaluate_when(node.items[1], scope, renderer, report)
        if result.when is None:
            return replace(result, when=When(words[0]))
    wrong_kind(report, node, "when", _EXPECTED, "a list has one keyword and one condition: [always, .branch == 'main']")
    return ConditionResult()


def decide_when(
    node: Node | None, scope: Scope, renderer: Renderer, report: DocumentReport, *, may_be_list: bool = False
) -> ConditionResult:
    """Evaluate the `when` of a file, task or step, and note in `renderer` if the Git context may cause a skip."""
    node = _with_keyword(node, renderer)
    evaluate = evaluate_when_list if may_be_list else evaluate_when
    result = evaluate(node, scope, renderer, report)
    condition = node.items[-1] if isinstance(node, ListNode) and node.items else node
    if isinstance(condition, ScalarNode) and report.action is None:
        renderer.conditions[condition.line, condition.column] = condition
    is_keyword = isinstance(node, ScalarNode) and node.text in _WORDS
    may_skip = result.skip_reason is not None or result.late is not None or result.when is When.FAILURE
    is_decisive = may_skip and not is_keyword and not scope.is_skipped
    if is_decisive and renderer.reads_git(node, scope, is_condition=True):
        # Git does not matter if the condition is already false because of ordinary parameters.
        renderer.skips_by_git |= not _is_false_without_git(condition, scope, renderer)
    return result


def evaluate_effects(node: Node | None, scope: Scope, renderer: Renderer, report: DocumentReport) -> bool:
    """Evaluate the `effects` key, and return whether the pipeline file or action declares that it has side effects.

    A value that is invalid or not known yet counts as true.

    An invalid value is only a warning, because earlier releases ignored the key.
    """
    if node is None:
        return False
    own = LintReport()
    result = evaluate_when(node, scope, renderer, own.for_document(report.action))
    if own.findings or result.when is not None:
        message = "'effects' is not true, false or a condition on known parameters, so it counts as true"
        report.warn(node, "bad-effects", message, "write effects: true, or a condition such as effects: .push")
        return True
    return result.skip_reason is None


def _with_keyword(node: Node | None, renderer: Renderer) -> Node | None:
    """Rewrite `failure()` of GitHub Actions as `failure`, and `failure() && .x` as `[failure, .x]`."""
    if not isinstance(node, ScalarNode):
        return node
    found = _STATUS_FUNCTION.fullmatch(node.text.strip())
    if found is None:
        return node
    if found[2] is None:
        return replace(node, text=found[1])
    from pistage.core.definition.templates.expressions import conjuncts_of  # noqa: PLC0415 - Jinja2 takes long to import

    # Parse it with `true` in place of the function. The rewrite is valid only if `and` is the outermost operator, which
    # it is not in `failure() && .x || .y`.
    match renderer.segments_of(f"true and {found[2]}"):
        case [Expression() as whole] if len(list(conjuncts_of(whole))) > 1:
            items = tuple(replace(node, text=text) for text in found.groups())
            return ListNode(items=items, line=node.line, column=node.column, path=node.path)
    return node


def _is_false_without_git(node: Node | None, scope: Scope, renderer: Renderer) -> bool:
    """Return whether a condition is `a and b …` with a false operand that reads only ordinary parameters."""
    from pistage.core.definition.templates.expressions import conjuncts_of  # noqa: PLC0415 - Jinja2 takes long to import

    segments = renderer.segments_of(node.text.strip()) if isinstance(node, ScalarNode) else ()
    if len(segments) != 1 or not isinstance(segments[0], Expression):
        return False
    for operand in conjuncts_of(segments[0]):
        names = operand.names | operand.guarded
        if not scope.reads_git(names) and not scope.late_names_in(names):
            with suppress(TemplateError):  # evaluated alone, an operand may fail because it relies on an earlier one
                value = value_of_expression(operand, scope.values, renderer.fuel)
                if not is_truthy(value):
                    return True
    return False


def _check_its_meaning(node: ScalarNode, scope: Scope, renderer: Renderer, report: DocumentReport) -> None:
    """Report a `when` condition that probably does not mean what its author intended.

    For example, `{{ .branch }} == 'main'` renders to a non-empty string, so it is always true. If an expression has
    several problems, only the most serious is reported.
    """
    if node.text.isidentifier():
        return
    from pistage.core.definition.templates.condition_warnings import condition_problems  # noqa: PLC0415 - Jinja2 takes long to import

    segments = renderer.segments_of(node.text)
    expressions = [one for one in segments if isinstance(one, Expression)]
    if expressions and any(isinstance(one, str) for one in segments):
        message = f"the condition {shortened(node.text)} is always true: what is outside its braces is plain text"
        hint = "write it without braces, as in when: .branch == 'main'"
        report.slip(node, "odd-condition", message, hint, effect="")
        return
    problems = [problem for one in expressions for problem in condition_problems(node.text, one.tree, scope)]
    if problems:
        problem = max(problems, key=lambda one: one.is_slip)
        add_finding = partial(report.slip, effect="") if problem.is_slip else report.warn
        add_finding(node, "odd-condition", f"in the condition {shortened(node.text)} {problem.what}", problem.hint)


def _suggestion(text: str) -> str:
    near = closest_match(text, _WORDS)
    return f"did you mean '{near}'?" if near else ""


def _may_be_given_later(scope: Scope, renderer: Renderer) -> bool:
    """Return whether a parameter without a value could still get one when a run starts.

    That is possible only during `lint`, and only in the top-level file rather than in a called action.
    """
    return scope.is_root and not renderer.is_strict


def _is_true_condition(value: Value, node: ScalarNode, report: DocumentReport) -> bool:
    if isinstance(value, str) and value.strip().lower() in _DENIALS:
        message = f"the condition {shortened(node.text)} is true, because the string '{shortened(value)}' is not false"
        report.warn(node, "odd-condition", message, "use the value false to skip it")
    return is_truthy(value)


def _result_of(holds: bool, node: ScalarNode) -> ConditionResult:
    return (
        ConditionResult() if holds else ConditionResult(skip_reason=f"its condition is false: {shortened(node.text)}")
    )
