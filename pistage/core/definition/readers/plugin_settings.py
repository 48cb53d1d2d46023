"""Conversion of a step's `settings` to environment variables for Drone and Woodpecker plugin images.

Names are converted to upper case and prefixed with PLUGIN_. A list of scalars is joined with commas. Mappings and other
lists become JSON.

`{from_secret: NAME}` can stand anywhere in a setting. Its "place" tells the agent where to insert the secret: it is the
variable's name, followed by `INSIDE` and an index for each level of nesting. For example, the second item of the list
`tokens` has the place "PLUGIN_TOKENS" + INSIDE + "1".
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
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
    `from_secret` in the settings, by its place.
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
    if mapping is None:
        return PluginSettings({}, {})
    env: dict[str, str] = {}
    secrets: dict[str, StepSecret] = {}
    for variable, setting in _variables_of(mapping, report):
        secret_names: dict[str, Node] = {}
        masked = _extract_secrets(setting, variable, into=secret_names)
        for place, secret_name in secret_names.items():
            rendered = renderer.node(secret_name, scope, report) if has_templates else secret_name
            if (secret := _read_secret(report, place, rendered)) is not None:
                secrets[place] = secret
        if variable in secret_names:  # the whole setting is one secret
            continue
        value = _value_without_rendering(masked)
        if has_templates:
            # The templates may use runtime expressions (`LATE`) and secrets.
            value, is_known = renderer.value(masked, scope, report, SpecialValues.LATE | SpecialValues.SECRET)
            if not is_known:  # a template has an error, or its value cannot be computed yet
                continue
        try:
            env[variable] = _variable_text(value, renderer.fuel, has_secrets=bool(secret_names))
        except TemplateError as error:
            report.error(setting, error.code, error.message, error.hint)
    return PluginSettings(env, secrets)


def _variables_of(settings: MapNode, report: DocumentReport) -> Iterator[tuple[str, Node]]:
    """Yield the variable's name and the value of each setting that is not null. Report invalid and repeated names."""
    setting_names: dict[str, str] = {}  # by variable
    for name, setting in settings.entries.items():
        variable = PREFIX + "".join("_" if char in "-. " else char for char in name).upper()
        if is_null(setting) or not is_variable(report, settings.keys[name], variable):
            continue
        if variable in setting_names:
            message = f"the settings '{setting_names[variable]}' and '{shortened(name)}' are both {variable}"
            report.error(settings.keys[name], "repeated-key", message, "keep one of them")
        setting_names[variable] = name
        yield variable, setting


def _extract_secrets(node: Node, place: str, *, into: dict[str, Node]) -> Node:
    """Return `node` with a placeholder for each `{from_secret: NAME}`, and store each NAME `into` a dict, by place."""
    match node:
        case MapNode() if FROM_SECRET in node.entries:
            into[place] = node.entries[FROM_SECRET]
            return ScalarNode(text=HIDDEN)
        case MapNode():
            entries = {}
            for index, (key, item) in enumerate(node.entries.items()):
                entries[key] = _extract_secrets(item, f"{place}{INSIDE}{index}", into=into)
            return replace(node, entries=entries)
        case ListNode():
            items = []
            for index, item in enumerate(node.items):
                items.append(_extract_secrets(item, f"{place}{INSIDE}{index}", into=into))
            return replace(node, items=tuple(items))
        case _:
            return node


def _read_secret(report: DocumentReport, place: str, node: Node) -> StepSecret | None:
    secret = secret_field(report, place, node)
    is_nested = INSIDE in place
    if secret is not None and secret.is_file and is_nested:
        report.error(node, "bad-secret", "a secret inside a list or a mapping cannot be a file", "remove 'as'")
    return secret


def _value_without_rendering(node: Node) -> Value:
    """Convert the node of a plugin setting in a JSON pipeline file to a plain value.

    The caller has already processed the node's templates. A list or mapping may contain templates that must wait for
    the run. The whole list or mapping is then wrapped, to be evaluated during the run as one value.
    """
    value: Value = value_of(node)
    if isinstance(node, ScalarNode):
        return value
    return runtime_structure(value) or value


def _variable_text(value: Value, fuel: Fuel, *, has_secrets: bool) -> str:
    """Convert a plugin setting to the string for its environment variable.

    A setting that contains secrets is returned as JSON instead. The agent builds the final string from that JSON.
    """
    if has_secrets or isinstance(value, SecretText):
        return text_of(value, fuel)
    if isinstance(value, RuntimeString):
        return as_setting(value)  # marks it, so that `setting_of` formats its result during the run
    return setting_of(value, fuel)
