"""Rendering of templates with secret parameters, so that nothing derived from a secret reaches a plan or message."""

from __future__ import annotations

from collections.abc import Mapping

from pistage.core.definition.templates.runtime_expressions import RuntimeString, runtime_structure
from pistage.core.definition.templates.secret_values import SecretStructure, SecretText, secrets_inside, unpacked
from pistage.core.definition.templates.template import Template, render, value_of_expression
from pistage.core.definition.templates.values import Fuel, TemplateError, Value, text_of
from pistage.core.values.structures import leaves_of
lazy from pistage.core.definition.templates.expressions import is_path


def text_with_secrets(template: Template, values: Mapping[str, Value], secret: str, fuel: Fuel) -> str | None:
    """Render a template that uses a secret parameter, whose name is `secret`.

    Return None if the template needs a value that is not known yet.

    The result is marked as secret (SecretText), unless the template only selects a non-secret part of a list or
    mapping.
    """
    used = {name: unpacked(values[name]) for name in template.names | template.optional if name in values}
    try:
        if (text := _passed_on(template, used, fuel)) is not None:
            return text
        is_known = all(_is_known(leaf) for _, leaf in leaves_of(used))
        return SecretText(render(template, used, fuel)) if is_known else None
    except TemplateError as error:
        if error.code == "template-too-large":
            raise
        message = f"this template cannot be rendered; the reason is hidden because the parameter '{secret}' is secret"
        raise TemplateError(message, "pass it on unchanged, or build the string in a step", error.code) from None


def _passed_on(template: Template, used: Mapping[str, Value], fuel: Fuel) -> str | None:
    """Evaluate a template that only forwards a parameter or one of its fields, such as `{{ .token }}`, so that a secret
    remains marked as secret.

    Return None for any other template.
    """
    if template.expression is None:
        return None
    value = value_of_expression(template.expression, used, fuel)
    if isinstance(value, SecretText):
        return value
    is_whole_parameter = any(value is one for one in used.values())
    if secrets_inside(value) and is_whole_parameter:
        return SecretStructure(value)
    return _selected_text(value, fuel) if is_path(template.expression.tree) else None


def _selected_text(value: Value, fuel: Fuel) -> str:
    """Convert the value of a path, such as `.database.host`, to a string that keeps its secrets and runtime values."""
    if isinstance(value, str):
        return value
    if secrets_inside(value):
        return SecretStructure(value)
    # `runtime_structure` returns None unless a part of the value must be evaluated during the run.
    return runtime_structure(value) or text_of(value, fuel)


def _is_known(leaf: Value) -> bool:
    """Return False for the placeholder of a stored secret and for a runtime expression, which get values later."""
    return leaf.is_value if isinstance(leaf, SecretText) else not isinstance(leaf, RuntimeString)
