"""Support for secrets that are nested in a list or mapping, which a step receives as one variable.

The plan stores the JSON of the value without the secrets. Each nested secret is an ordinary secret of the step, whose
`variable` ends with its path in the value, such as PLUGIN_LOGINS/0/1. It is therefore requested, authorized and masked
like any other secret, and there is no placeholder string that user data could imitate.
"""

from __future__ import annotations

from collections.abc import Mapping

from pistage.core.values.structures import INSIDE, with_leaves
lazy from pistage.core.definition.readers.plugin_settings import PREFIX
lazy from pistage.core.definition.templates.values import Fuel, setting_of, text_of
lazy from pistage.core.values.parameters import loads


def with_inner_secrets(variables: Mapping[str, str], *, is_plugin: bool) -> Mapping[str, str]:
    """Return a step's variables, with secrets inserted into the lists and mappings that contain them.

    `variables` holds both the step's ordinary variables and its secrets. A nested secret is named after its variable
    and position: PLUGIN_LOGINS/0/1 becomes the second entry of the first item in PLUGIN_LOGINS.
    """
    inner: dict[str, dict[str, str]] = {}  # such as {"PLUGIN_LOGINS": {"/0/1": "hunter2"}}
    for name, value in variables.items():
        outer, separator, path = name.partition(INSIDE)
        if separator:
            inner.setdefault(outer, {})[separator + path] = value
    if not inner:
        return variables
    merged = {name: value for name, value in variables.items() if INSIDE not in name}
    for name in inner.keys() & merged.keys():  # a parameter that is too long has no variable
        serialize = setting_of if is_plugin and name.startswith(PREFIX) else text_of
        with_secrets = with_leaves(loads(merged[name]), inner[name])
        merged[name] = serialize(with_secrets, Fuel())
    return merged
