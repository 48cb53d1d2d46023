"""Types for the values of secret inputs. A plan holds only secret names, and the masters store the values.

A "leaf" is a scalar inside a list or mapping, and its "place" is its position there, such as "/0/1". `leaves_of` lists
the leaves with their places, and `with_leaves` returns a copy with other leaves at the given places.

A `RuntimeString` is a template that is evaluated during the run. `runtime_structure` wraps a list or mapping that
contains one in a single `RuntimeString`, and returns None for any other value.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Final, Self

from pistage.core.definition.templates.runtime_expressions import RuntimeString, runtime_structure
from pistage.core.definition.templates.values import Fuel, Value, text_of
from pistage.core.plans.env_vars import variable_of
from pistage.core.plans.plan import Parameter, Step, StepSecret
from pistage.core.plans.secrets import SECRET_GIVEN, SECRET_NAME
from pistage.core.values.json_writer import dumps
from pistage.core.values.structures import leaves_of, with_leaves
from pistage.value import Hidden, Mutable, field, replace

#: The key in `{from_secret: NAME}`, which passes a stored secret as the value of a parameter.
FROM_SECRET: Final = "from_secret"
#: The placeholder that a plan shows for a secret parameter.
HIDDEN: Final = "***"


class SecretText(str):
    """A string that is marked as secret, so that its value is never written into a plan.

    If `name` is set, the string is only a placeholder for the stored secret of that name. Otherwise the string is the
    secret value itself. `is_exposed` is true if the stored secret was named by the user who supplied the parameter,
    rather than by the pipeline file. An empty string is not treated as secret.
    """

    name: str
    is_exposed: bool

    def __new__(cls, text: str, name: str = "", *, is_exposed: bool = False) -> Self:
        made = super().__new__(cls, text)
        made.name = name
        made.is_exposed = is_exposed
        return made

    @property
    def is_value(self) -> bool:
        """Return whether this string holds the actual secret value, rather than a placeholder for a secret that is
        stored by name.
        """
        return not self.name


class SecretStructure(SecretText):
    """A list or mapping that contains secrets, wrapped so that the whole structure is treated as one secret.

    `value` is the original structure. `public` is the structure's JSON with the secrets masked. The plan stores only
    `public`, and the agent inserts the real secrets (see `core.nested_secrets`).
    """

    value: Value
    public: str

    def __new__(cls, value: Value) -> Self:
        hidden = with_leaves(value, dict.fromkeys(secrets_inside(value), HIDDEN))
        public = runtime_structure(hidden) or dumps(hidden)
        made = super().__new__(cls, public)
        made.value = value
        made.public = public
        return made

    @property
    def is_value(self) -> bool:
        return False


def secrets_inside(value: Value) -> dict[str, SecretText]:
    """Return the non-empty secrets in a list or mapping, at any depth. `value` may also be a single secret.

    Each key is the secret's position. For example, "/0/1" is the second item of the first item.
    """
    return {place: leaf for place, leaf in leaves_of(value) if isinstance(leaf, SecretText) and leaf}


def packed(structure: list[Value] | dict[str, Value], fuel: Fuel | None = None) -> Value:
    """Wrap a list or mapping as a whole if any of its items is a secret or a template deferred until the run.

    Callers can then recognize such a value without searching inside it. Any other list or mapping is returned
    unchanged.

    Nested lists and mappings must already have been passed through this function. If the rendering budget `fuel` is
    given, the structure's size is charged to the budget, and TemplateError is raised if the budget is exceeded.
    """
    items = structure.values() if isinstance(structure, dict) else structure
    if not any(isinstance(item, SecretText | RuntimeString) for item in items):
        return structure
    if fuel is not None:
        text_of(structure, fuel)  # called only to charge the budget
    # A nested `SecretStructure` is a string, and so counts as a leaf. Unwrap it to reach the secrets inside it.
    unwrapped_leaves = {place: unpacked(leaf) for place, leaf in leaves_of(structure)}
    value = with_leaves(structure, unwrapped_leaves)
    if secrets_inside(value):
        return SecretStructure(value)
    return runtime_structure(value) or value


def unpacked(value: Value) -> Value:
    """Remove the `SecretStructure` wrapper, which marks a list or mapping as containing secrets.

    A value without that wrapper is returned unchanged.
    """
    return value.value if isinstance(value, SecretStructure) else value


def with_stored_secrets(value: Value, *, is_exposed: bool = False) -> Value:
    """Replace each `{from_secret: NAME}` in `value`, at any depth, with a placeholder for that stored secret.

    The placeholder is a `SecretText`.
    """
    if isinstance(value, list):
        return packed([with_stored_secrets(item, is_exposed=is_exposed) for item in value])
    if not isinstance(value, Mapping):
        return value
    found = stored_secret(value, is_exposed=is_exposed)
    return found or packed({key: with_stored_secrets(item, is_exposed=is_exposed) for key, item in value.items()})


def stored_secret(value: object, *, is_exposed: bool = False) -> SecretText | None:
    """Return the secret that `{from_secret: NAME}` refers to, or None for any other value or an invalid name."""
    match value:
        case Mapping() if list(value) == [FROM_SECRET] and re.fullmatch(SECRET_NAME, str(value[FROM_SECRET])):
            return SecretText(HIDDEN, str(value[FROM_SECRET]), is_exposed=is_exposed)
        case _:
            return None


def _unnamed(_: str) -> str:
    return "preview"


class SecretNames(Mutable, kw_only=False):
    """Gives each secret value in a plan a name, so that the plan can hold the name instead of the value.

    `values` maps the generated names to the values that were supplied directly. The masters must store these as
    secrets. `suffix_of` derives the unique part of such a name from the value. Its default gives every value the name
    "given:preview".
    """

    suffix_of: Callable[[str], str] = _unnamed
    values: Hidden[dict[str, str]] = field(default_factory=dict)

    def name_of(self, text: SecretText) -> str:
        """Return the name by which a plan refers to the secret `text`.

        A stored secret already has a name. For a value that was supplied directly, a name is generated, and the value
        is recorded in `values`.
        """
        if text.name:
            return text.name
        name = SECRET_GIVEN + self.suffix_of(str(text))
        self.values[name] = str(text)
        return name

    def hide(self, step: Step, parameters: Mapping[str, SecretText]) -> Step:
        """Return `step` with its secret values replaced by references to named secrets, so that a plan can store it.

        This covers the step's environment variables and `parameters`, the step's secret parameters.
        """
        parameter_env = {variable_of(name): value for name, value in parameters.items()}
        variables = dict(self._secrets_in(step.env)) | dict(self._secrets_in(parameter_env))
        if not variables:
            return step
        # A variable that is itself a secret leaves `env`. One that holds a list or mapping stays there with its secrets
        # masked, because `variables` has those under longer names, such as `NAME/0`.
        env = {name: _public(value) for name, value in step.env.items() if name not in variables}
        others = (one for one in step.secrets if one.variable not in variables)
        return replace(step, env=env, secrets=(*others, *variables.values()))

    def _secrets_in(self, variables: Mapping[str, object]) -> Iterator[tuple[str, StepSecret]]:
        """Yield each secret with its variable. A nested secret's variable includes its position, as in `NAME/0/1`."""
        for name, value in variables.items():
            if not isinstance(value, SecretText):
                continue
            for place, text in secrets_inside(unpacked(value)).items():
                variable = name + place
                yield variable, StepSecret(variable=variable, name=self.name_of(text), is_exposed=text.is_exposed)


def masked_parameter(parameter: Parameter, value: object) -> Parameter:
    """Return the parameter with its value masked if that is secret, so that a plan can include it."""
    return replace(parameter, value=_public(value)) if value and isinstance(value, SecretText) else parameter


def _public(text: str) -> str:
    if isinstance(text, SecretStructure):
        return text.public
    return HIDDEN if text and isinstance(text, SecretText) else text
