"""Interpreter for parsed and validated template expressions.

Each operation is charged to a budget (`Fuel`), which limits time and memory.

A `Number` or `Boolean` comes from a pipeline file or a parameter, and keeps its spelling, such as `3.10`. Python's own
`int`, `float` and `bool` are literals of the expression, or results of its operations.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from jinja2 import nodes

from pistage.core.definition.templates.date_arithmetic import is_date, shifted
from pistage.core.definition.templates.filters import FILTERS, TESTS
from pistage.core.definition.templates.values import (
    NODE_FUEL_BYTES,
    Boolean,
    Fuel,
    MissingParameter,
    Number,
    TemplateError,
    Value,
    boolean_in,
    is_truthy,
    text_of,
)
from pistage.core.values.scalars import ScalarKind, kind_of


def evaluate(  # noqa: PLR0911  # one return for each construct
    tree: nodes.Expr, names: Mapping[str, Value], fuel: Fuel
) -> Value:
    """Evaluate `tree`. A parameter without a value yields a MissingParameter, which is an error only when used."""
    fuel.spend(NODE_FUEL_BYTES)
    match tree:
        case nodes.Const():
            return tree.value if isinstance(tree.value, str | bool | int | float) else None
        case nodes.Name():
            return names.get(tree.name, MissingParameter(tree.name))
        case nodes.Getattr():
            return _item(tree.node, evaluate(tree.node, names, fuel), tree.attr)
        case nodes.Getitem():
            return _item(tree.node, evaluate(tree.node, names, fuel), _present(evaluate(tree.arg, names, fuel)))
        case nodes.List() | nodes.Tuple():
            return [_present(evaluate(item, names, fuel)) for item in tree.items]
        case nodes.Filter():
            return _filtered(tree, names, fuel)
        case nodes.Test():
            return _tested(tree, names, fuel)
        case nodes.CondExpr():
            branch = tree.expr1 if is_truthy(evaluate(tree.test, names, fuel)) else tree.expr2
            return "" if branch is None else evaluate(branch, names, fuel)
        case _:
            return _operation(tree, names, fuel)


def _operation(  # noqa: PLR0911  # one return for each operation
    tree: nodes.Expr, names: Mapping[str, Value], fuel: Fuel
) -> Value:
    match tree:
        case nodes.Not():
            return not is_truthy(evaluate(tree.node, names, fuel))
        case nodes.And() | nodes.Or():
            left = evaluate(tree.left, names, fuel)
            is_decided = is_truthy(left) if isinstance(tree, nodes.Or) else not is_truthy(left)
            return left if is_decided else _present(evaluate(tree.right, names, fuel))
        case nodes.Compare():
            return _compared(tree, names, fuel)
        case nodes.Concat():
            texts = [text_of(evaluate(item, names, fuel), fuel) for item in tree.nodes]
            fuel.spend(sum(map(len, texts)))
            return "".join(texts)
        case nodes.Add() | nodes.Sub():
            return _sum(tree, names, fuel)
        case nodes.Neg():
            return -_number(evaluate(tree.node, names, fuel), "-")
        case nodes.Pos():
            return _number(evaluate(tree.node, names, fuel), "+")
        case _:
            raise AssertionError(f"{type(tree).__name__} was not refused")


def _item(tree: nodes.Expr, owner: Value, key: Value) -> Value:
    """Look up `key` in the mapping or list `owner`. `tree` is the expression that produced `owner`, for messages."""
    name = key.text if isinstance(key, Number) else str(key)
    missing = MissingParameter(f"{_spelled(tree)}.{name}")
    match owner:
        case MissingParameter():
            return missing
        case Mapping():
            return owner.get(name, missing)
        case str() | None:
            pass  # an error; this case keeps a string from matching `Sequence` below
        case bool() | Boolean() if _spelled(tree) == "git.pull_request" and not is_truthy(owner):
            return _field_of_absent_pull_request(name)
        case Sequence():
            index = key.value if isinstance(key, Number) else key
            if isinstance(index, bool) or not isinstance(index, int):
                raise TemplateError(f"the list '{_spelled(tree)}' is indexed by a number, not by '{name}'")
            return owner[index] if -len(owner) <= index < len(owner) else missing
    raise TemplateError(
        f"'{name}' cannot be read from '{_spelled(tree)}', which is neither a mapping nor a list", f"remove '.{name}'"
    )


def _field_of_absent_pull_request(name: str) -> Value:
    """Return an empty value for a field of `.git.pull_request` in a run that has no pull request.

    `.git.pull_request` is false in such a run. Its fields can still be read, so that a condition such as
    `not .git.pull_request.is_draft` works for pushes too.
    """
    if name in {"is_fork", "is_draft"}:
        return False
    return [] if name == "labels" else ""


def _spelled(tree: nodes.Node) -> str:
    """Return a reference as text, such as "git.branch". Any other expression is shown as "(…)"."""
    match tree:
        case nodes.Name():
            return tree.name
        case nodes.Getattr():
            return f"{_spelled(tree.node)}.{tree.attr}"
        case nodes.Getitem(arg=nodes.Const(value=key)):
            return f"{_spelled(tree.node)}.{key}"
        case _:
            return "(…)"


def _present(value: Value) -> Value:
    """Return `value`, or raise TemplateError if it is a missing parameter."""
    if isinstance(value, MissingParameter):
        raise TemplateError(f"the parameter '{value.name}' has no value", code="missing-parameter")
    return value


def _filtered(tree: nodes.Filter, names: Mapping[str, Value], fuel: Fuel) -> Value:
    assert tree.node is not None, "a filter without a value was not refused"
    value = evaluate(tree.node, names, fuel)
    arguments = [_present(evaluate(argument, names, fuel)) for argument in tree.args]
    if tree.name in ("default", "d"):
        return _default(value, *arguments[:2])
    try:
        return FILTERS[tree.name](fuel, _present(value), *arguments)
    except TypeError:
        raise TemplateError(f"the filter '{tree.name}' does not take {len(arguments)} arguments") from None


def _default(value: Value, instead: Value = "", is_for_false: Value = False) -> Value:
    """Implement the filter `default`. As in Jinja2, a true second argument also replaces false and empty values."""
    if isinstance(value, MissingParameter) or value is None:
        return instead
    return instead if is_truthy(is_for_false) and not is_truthy(value) else value


def _tested(tree: nodes.Test, names: Mapping[str, Value], fuel: Fuel) -> bool:
    value = evaluate(tree.node, names, fuel)
    return TESTS[tree.name](value if tree.name in ("defined", "undefined") else _present(value))


def _compared(tree: nodes.Compare, names: Mapping[str, Value], fuel: Fuel) -> bool:
    left = _present(evaluate(tree.expr, names, fuel))
    for operand in tree.ops:
        right = _present(evaluate(operand.expr, names, fuel))
        try:
            holds = _holds(operand.op, left, right, fuel)
        except TypeError:
            raise TemplateError("values of these kinds cannot be compared") from None
        if not holds:
            return False
        left = right
    return True


# One return for each operator.
def _holds(operator: str, left: Value, right: Value, fuel: Fuel) -> bool:  # noqa: PLR0911
    match operator:
        case "eq":
            return _is_equal(left, right, fuel)
        case "ne":
            return not _is_equal(left, right, fuel)
        case "in":
            return _is_in(left, right, fuel)
        case "notin":
            return not _is_in(left, right, fuel)
    one, other = _comparable_pair(left, right, fuel)
    match operator:
        case "lt":
            return one < other  # type: ignore[operator]  # the caller turns a TypeError into a TemplateError
        case "lteq":
            return one <= other  # type: ignore[operator]
        case "gt":
            return one > other  # type: ignore[operator]
        case _:
            return one >= other  # type: ignore[operator]


def _is_equal(left: Value, right: Value, fuel: Fuel) -> bool:
    fuel.spend(NODE_FUEL_BYTES)
    if isinstance(left, Mapping) and isinstance(right, Mapping):
        return left.keys() == right.keys() and all(_is_equal(item, right[key], fuel) for key, item in left.items())
    if _is_list(left) and _is_list(right):
        pairs = zip(left, right, strict=False)  # type: ignore[arg-type]  # both are lists
        return len(left) == len(right) and all(_is_equal(one, other, fuel) for one, other in pairs)  # type: ignore[arg-type]
    one, other = _comparable_pair(left, right, fuel)
    return one == other


def _is_in(item: Value, owner: Value, fuel: Fuel) -> bool:
    if _is_list(owner):
        return any(_is_equal(item, other, fuel) for other in owner)  # type: ignore[union-attr]  # it is a list
    if isinstance(owner, Number | Boolean | bool):
        owner = text_of(owner, fuel)
    return (item if isinstance(item, str) else text_of(item, fuel)) in owner  # type: ignore[operator]


def _is_list(value: Value) -> bool:
    return isinstance(value, Sequence) and not isinstance(value, str)


def _comparable_pair(left: Value, right: Value, fuel: Fuel) -> tuple[Value, Value]:
    """Convert the two operands of a comparison in a template to types that Python can compare.

    When a string is compared with a number or boolean, the number or boolean normally becomes a string, spelled as the
    user wrote it. The exception is a literal, such as the 3 in `.x == 3`. The string is then converted to the literal's
    type, where possible.
    """
    if isinstance(left, str) and isinstance(right, str):
        fuel.spend(len(left) + len(right))
        return left, right
    return _comparable(left, right, fuel), _comparable(right, left, fuel)


def _comparable(value: Value, other: Value, fuel: Fuel) -> Value:
    """Convert one operand, `value`, for its comparison with `other`, by the rules of `_comparable_pair`."""
    match value:
        case str() as text:
            fuel.spend(len(text))
            return _comparable_text(text, other)
        case bool() | Boolean():
            if isinstance(other, str) and boolean_in(other) is None:
                return text_of(value, fuel)
            return value if isinstance(value, bool) else value.value
        case Number():
            return value.text if isinstance(other, str) else value.value
        case _:
            return value


def _comparable_text(text: str, other: Value) -> Value:
    """Convert a string such as "true" or "3" for its comparison with a boolean or with a literal number."""
    as_boolean = boolean_in(text) if isinstance(other, bool | Boolean) else None
    if as_boolean is not None:
        return as_boolean
    is_numeric = kind_of(text) in (ScalarKind.INTEGER, ScalarKind.FLOAT)
    is_other_plain_number = isinstance(other, int | float) and not isinstance(other, bool | Number)
    if is_numeric and is_other_plain_number:
        return Number(text).value
    return text


def _sum(tree: nodes.Add | nodes.Sub, names: Mapping[str, Value], fuel: Fuel) -> Value:
    """Evaluate `+` or `-`. Both work on numbers, and move a date by a number of days. `+` also joins strings."""
    left = evaluate(tree.left, names, fuel)
    right = evaluate(tree.right, names, fuel)
    if isinstance(tree, nodes.Add):
        for day, days in ((left, right), (right, left)):  # the date may be on either side
            if is_date(day) and isinstance(days, Number | int | float):
                return shifted(str(day), days)
        if isinstance(left, str) or isinstance(right, str):
            return _joined(left, right, fuel)
        return _number(left, "+") + _number(right, "+")
    if is_date(left):
        return shifted(str(left), _present(right), sign=-1)
    return _number(left, "-") - _number(right, "-")


def _joined(left: Value, right: Value, fuel: Fuel) -> str:
    """Concatenate two values as strings. A number or boolean keeps its original spelling."""
    if not all(isinstance(one, str | Number | Boolean | bool) for one in (_present(left), _present(right))):
        raise TemplateError("'+' in a template takes numbers", "use the filter 'int' on a string, '~' to join strings")
    return text_of(left, fuel) + text_of(right, fuel)


def _number(value: Value, sign: str) -> int | float:
    match _present(value):
        case bool():
            pass  # an error; this case keeps a boolean from matching `int` below
        case Number() as number:
            return number.value
        case (int() | float()) as number:
            return number
    raise TemplateError(
        f"'{sign}' in a template takes numbers", "use the filter 'int' on a string, '~' to join strings"
    )
