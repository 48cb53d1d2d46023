"""Validation of parameters before they enter a scope: their names, and the types of values from API clients."""

from __future__ import annotations

from math import isfinite

from pistage.core import limits
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.names import problem_of_name
from pistage.core.definition.templates.scope import GIVEN_TO_RUN, Scope
from pistage.core.definition.templates.values import Boolean, Number, TemplateError, Value
from pistage.core.plans.env_vars import variable_of
from pistage.core.values.nodes import MapNode, SourcePosition, shortened


def check_names(scope: Scope, report: DocumentReport, node: MapNode | None) -> frozenset[str]:
    """Report parameters that cannot be passed to steps, and return their names.

    Each parameter needs a valid name and an environment variable of its own, PISTAGE_PARAM_<NAME>.
    """
    if len(scope.entries) > limits.PARAMETERS_MAX:
        report.error(
            node or SourcePosition(),
            "too-many-parameters",
            f"there are more than {limits.PARAMETERS_MAX} parameters",
            "use a list",
        )
        return frozenset(scope.entries)
    seen: dict[str, str] = {}  # the first parameter that uses each environment variable
    unusable = set()
    for name in scope.entries:
        variable = variable_of(name)
        at = SourcePosition() if node is None else node.keys.get(name, node)
        if problem := _problem_of_parameter(name):
            report.error(at, "bad-parameter", problem, "a parameter's name is one short line")
            unusable.add(name)
        elif variable in seen and name.isascii() and seen[variable].isascii():  # non-ASCII names may share a variable
            # If the run was given `my-name` and the file has `my_name`, the user probably meant to give `my_name`.
            other = scope.entries[seen[variable]]
            is_misspelled = other.origin == GIVEN_TO_RUN and scope.entries[name].origin != GIVEN_TO_RUN
            report.error(
                at,
                "parameter-collision",
                f"the parameters '{seen[variable]}' and '{name}' are both {variable} in the environment",
                f"did you mean to give '{name}'?" if is_misspelled else "rename one of them",
            )
            unusable.add(name)
        seen.setdefault(variable, name)
    return frozenset(unusable)


def _problem_of_parameter(name: str) -> str | None:
    problem: str | None = None
    if not name:
        problem = "is empty"
    elif not name.isprintable():
        problem = problem_of_name(name)
    if problem is None and len(name) <= limits.NAME_CHARS_MAX:
        return None
    message = f"'{shortened(name)}' is not a valid parameter name"
    return f"{message}: it {problem}" if problem else message


def given_value(value: object, depth: int = 0) -> Value:
    """Convert a JSON parameter value from an API client to a value that templates can use.

    Raise TemplateError for a value that a pipeline file could not contain either, such as a string with a NUL
    character.
    """
    match value:
        case None | bool() | Boolean():
            return value
        case str():
            if "\0" in value or any("\ud800" <= char <= "\udfff" for char in value):
                raise TemplateError("contains a character that cannot be passed to a command", code="bad-parameter")
            if len(value) > limits.TEMPLATE_OUTPUT_BYTES_MAX:
                raise TemplateError(f"has more than {limits.TEMPLATE_OUTPUT_BYTES_MAX} bytes", code="bad-parameter")
            return value
        case int() if abs(value) >= 10**63:
            raise TemplateError("is a number of more than 63 digits", code="bad-parameter")
        case Number():
            return value
        case int() | float():
            return Number(str(value)) if isfinite(value) else str(value)
        case list() | tuple() if depth < limits.DOCUMENT_DEPTH_MAX:
            return [given_value(item, depth + 1) for item in value]
        case dict() if depth < limits.DOCUMENT_DEPTH_MAX and all(isinstance(key, str) for key in value):
            return {key: given_value(item, depth + 1) for key, item in value.items()}
        case _:
            raise TemplateError("must be a string, a number, a boolean, a list or a mapping", code="bad-parameter")
