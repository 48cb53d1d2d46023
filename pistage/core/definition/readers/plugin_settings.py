"""Conversion of a step's `settings` to environment variables for Drone and Woodpecker plugin images.

Names are converted to upper case and prefixed with PLUGIN_. A list of scalars is joined with commas. Mappings and other
lists become JSON.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from pistage.core.definition.document.fields import map_field
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.readers.env_vars import is_variable
from pistage.core.definition.readers.runtime_expressions import as_setting
from pistage.core.definition.readers.secrets import secret_field
from pistage.core.definition.templates.rendering import Renderer, SpecialValues
from pistage.core.definition.templates.runtime_expressions import RuntimeString, runtime_structure
from pistage.core.definition.templates.scope import Scope
from pistage.core.definition.templates.secret_values import FROM_SECRET, HIDDEN, SecretText
from pistage.core.definition.templates.values import Fuel, TemplateError, Value, setting_of, text_of
from pistage.core.plans.plan import StepSecret
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, is_null, shortened
from pistage.core.values.parameters import value_of
from pistage.core.values.structures import INSIDE
from pistage.value import Frozen, replace

PREFIX: Final = "PLUGIN_"


class PluginSettings(Frozen, kw_only=False):
    """The `settings` of a plugin step, converted to environment variables.

    In `env`, a template that must be evaluated during the run is a `RuntimeString`. `secrets` has an entry for each
    `from_secret` in the settings.
    """

    env: Mapping[str, str]
    secrets: Mapping[str, StepSecret]


def plugin_settings(
    node: Node | None, report: DocumentReport, renderer: Renderer, scope: Scope, *, has_templates: bool = True
) -> PluginSettings:
    """Convert a step's `settings` to environment variables. Null values are skipped.

    For example, `{api-url: x, tags: [a, b]}` becomes `PLUGIN_API_URL=x` and `PLUGIN_TAGS=a,b`. Clear `has_templates` if
    the caller has already processed the templates, as for a JSON pipeline file.
    """
    mapping = map_field(report, node, "settings", "a mapping of names to values")
    names: dict[str, str] = {}  # the name of the setting behind each variable
    found: dict[str, str] = {}
    secrets: dict[str, StepSecret] = {}
    entries = mapping.entries if mapping is not None else {}
    for name, item in entries.items():
        assert mapping is not None, "it has entries"
        variable = PREFIX + "".join("_" if char in "-. " else char for char in name).upper()
        if is_null(item) or not is_variable(report, mapping.keys[name], variable):
            continue
        if variable in names:
            message = f"the settings '{names[variable]}' and '{shortened(name)}' are both {variable}"
            report.error(mapping.keys[name], "repeated-key", message, "keep one of them")
        names[variable] = name
        secret_names: dict[str, Node] = {}  # filled by `_without_secrets`
        rest = _without_secrets(item, variable, secret_names)
        for place, secret_name in secret_names.items():
            rendered = renderer.node(secret_name, scope, report) if has_templates else secret_name
            secrets |= _secret(report, place, rendered)
        if variable in secret_names:  # the whole setting is one secret
            continue
        value = _value_without_rendering(rest)  # replaced below if there are templates to render
        is_known = True  # false after an error in a template, or if its value cannot be computed yet
        if has_templates:
            # The templates may use runtime expressions (`LATE`) and secrets.
            value, is_known = renderer.value(rest, scope, report, SpecialValues.LATE | SpecialValues.SECRET)
        try:
            if is_known:
                found[variable] = _text(value, renderer.fuel, has_secrets=bool(secret_names))
        except TemplateError as error:
            report.error(item, error.code, error.message, error.hint)
    return PluginSettings(found, secrets)


def _without_secrets(node: Node, place: str, named: dict[str, Node]) -> Node:
    """Replace each `{from_secret: NAME}` in a plugin setting with a placeholder, and return the new node.

    Each secret's name is added to the dict `named`. The dict key identifies where the secret belongs: the setting's
    environment variable, followed by the secret's position within the setting's value. For example, the second item of
    the list `tokens` has the key "PLUGIN_TOKENS" + INSIDE + "1".
    """
    match node:
        case MapNode() if FROM_SECRET in node.entries:
            named[place] = node.entries[FROM_SECRET]
            return ScalarNode(text=HIDDEN)
        case MapNode():
            entries = enumerate(node.entries.items())
            made = {key: _without_secrets(item, f"{place}{INSIDE}{at}", named) for at, (key, item) in entries}
            return replace(node, entries=made)
        case ListNode():
            items = (_without_secrets(item, f"{place}{INSIDE}{at}", named) for at, item in enumerate(node.items))
            return replace(node, items=tuple(items))
        case _:
            return node


def _secret(report: DocumentReport, place: str, node: Node) -> dict[str, StepSecret]:
    """Read one `from_secret`. Return it under `place`, its key from `_without_secrets`, or {} if it is unreadable."""
    secret = secret_field(report, place, node)
    is_nested = INSIDE in place
    if secret is not None and secret.is_file and is_nested:
        report.error(node, "bad-secret", "a secret inside a list or a mapping cannot be a file", "remove 'as'")
    return {} if secret is None else {place: secret}


def _value_without_rendering(node: Node) -> Value:
    """Convert the node of a plugin setting in a JSON pipeline file to a plain value.

    The caller has already processed the node's templates. A list or mapping may contain templates that must wait for
    the run. The whole list or mapping is then wrapped, to be evaluated during the run as one value.
    """
    value: Value = value_of(node)
    if isinstance(node, ScalarNode):
        return value
    return runtime_structure(value) or value


def _text(value: Value, fuel: Fuel, *, has_secrets: bool) -> str:
    """Convert a plugin setting to the string for its environment variable.

    A setting that contains secrets is returned as JSON instead. The agent builds the final string from that JSON.
    """
    if has_secrets or isinstance(value, SecretText):
        return text_of(value, fuel)
    if isinstance(value, RuntimeString):
        return as_setting(value)  # marks it, so that `setting_of` formats its result during the run
    return setting_of(value, fuel)
