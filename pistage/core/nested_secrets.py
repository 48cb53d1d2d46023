"""Secrets inside a list or a mapping that a step gets as one variable.

The plan has the JSON of that value, without them. Each is a secret of the step whose `variable` ends with its place:
PLUGIN_LOGINS/0/1. So it is asked for, allowed and masked as any other, and no text can stand for one.
"""

from __future__ import annotations

from collections.abc import Mapping

from pistage.core.values.structures import INSIDE, with_leaves


def with_inner_secrets(variables: Mapping[str, str], *, is_plugin: bool) -> Mapping[str, str]:
    """The variables of a step, among them its secrets, with those that belong inside of others put there."""
    inner: dict[str, dict[str, str]] = {}
    for name, value in variables.items():
        outer, sign, place = name.partition(INSIDE)
        if sign:
            inner.setdefault(outer, {})[sign + place] = value
    if not inner:
        return variables
    from pistage.core.definition.readers.plugin_settings import PREFIX  # noqa: PLC0415 - most agents never need the language
    from pistage.core.definition.templates.values import Fuel, setting_of, text_of  # noqa: PLC0415 - the same
    from pistage.core.values.parameters import loads  # noqa: PLC0415 - the same

    made = {name: value for name, value in variables.items() if INSIDE not in name}
    for name in inner.keys() & made.keys():  # a parameter that is too long is not there
        written = setting_of if is_plugin and name.startswith(PREFIX) else text_of
        made[name] = written(with_leaves(loads(made[name]), inner[name]), Fuel())
    return made
