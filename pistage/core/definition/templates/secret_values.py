"""Values of secret inputs. A plan has the names of secrets in their place, and the masters keep the values."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Final, Self

from pistage.core.definition.templates.runtime_expressions import LateString, late_structure
from pistage.core.definition.templates.values import Fuel, Value, text_of
from pistage.core.plans.env_vars import variable_of
from pistage.core.plans.plan import Parameter, Step, StepSecret
from pistage.core.plans.secrets import SECRET_GIVEN, SECRET_NAME
from pistage.core.values.json_writer import dumps
from pistage.core.values.structures import leaves_of, with_leaves
from pistage.value import Hidden, Mutable, field, replace

#: The key of `{from_secret: NAME}`, a stored secret as the value of a parameter.
FROM_SECRET: Final = "from_secret"
#: What a plan says of a secret parameter.
HIDDEN: Final = "***"


class SecretText(str):
    """A text that no plan may have; an empty one hides nothing.

    `name` is the stored secret that it stands for, whose value is not known here; "" if the text is the value.
    `is_exposed`: that secret was named by who gave the parameter, and not by the text that uses it.
    """

    name: str
    is_exposed: bool

    def __new__(cls, text: str, name: str = "", *, is_exposed: bool = False) -> Self:
        made = super().__new__(cls, text)
        made.name, made.is_exposed = name, is_exposed
        return made

    @property
    def is_value(self) -> bool:
        """Whether the text is the secret value itself, and does not only stand for it."""
        return not self.name


class SecretStructure(SecretText):
    """A list or a mapping with secrets in it, which are the SecretText in `value`.

    A plan has `public` for it, its JSON without them. The agent puts each in: see `core.inner_secrets`.
    """

    value: Value
    public: str

    def __new__(cls, value: Value) -> Self:
        hidden = with_leaves(value, dict.fromkeys(secrets_inside(value), HIDDEN))
        public = late_structure(hidden) or dumps(hidden)
        made = super().__new__(cls, public)
        made.value, made.public = value, public
        return made

    @property
    def is_value(self) -> bool:
        return False


def secrets_inside(value: Value) -> dict[str, SecretText]:
    """The secrets in a list or a mapping by their places, or the one that the value is."""
    return {place: leaf for place, leaf in leaves_of(value) if isinstance(leaf, SecretText) and leaf}


def packed(structure: list[Value] | dict[str, Value], fuel: Fuel | None = None) -> Value:
    """A list or a mapping as one secret or late value, if one of its items is such; else as it is.

    Its items must be packed already. So whatever asks whether a value is secret or late need not look inside.
    `fuel` bounds the size of one that templates have filled: TemplateError.
    """
    items = structure.values() if isinstance(structure, dict) else structure
    if not any(isinstance(item, SecretText | LateString) for item in items):
        return structure
    if fuel is not None:
        text_of(structure, fuel)
    value = with_leaves(structure, {place: unpacked(leaf) for place, leaf in leaves_of(structure)})
    return SecretStructure(value) if secrets_inside(value) else late_structure(value) or value


def unpacked(value: Value) -> Value:
    """The list or mapping that a SecretStructure stands for; any other value as it is."""
    return value.value if isinstance(value, SecretStructure) else value


def with_stored_secrets(value: Value, *, is_exposed: bool = False) -> Value:
    """The value with a secret for each `{from_secret: NAME}`, at any depth."""
    if isinstance(value, list):
        return packed([with_stored_secrets(item, is_exposed=is_exposed) for item in value])
    if not isinstance(value, Mapping):
        return value
    found = stored_secret(value, is_exposed=is_exposed)
    return found or packed({key: with_stored_secrets(item, is_exposed=is_exposed) for key, item in value.items()})


def stored_secret(value: object, *, is_exposed: bool = False) -> SecretText | None:
    """The secret that `{from_secret: NAME}` names; None for any other value, and for what cannot be a name."""
    match value:
        case Mapping() if list(value) == [FROM_SECRET] and re.fullmatch(SECRET_NAME, str(value[FROM_SECRET])):
            return SecretText(HIDDEN, str(value[FROM_SECRET]), is_exposed=is_exposed)
        case _:
            return None


def _unnamed(_: str) -> str:
    return "preview"


class SecretNames(Mutable, kw_only=False):
    """Names the secret values of a plan. `values` has those that were given, which the masters must keep by name."""

    suffix_of: Callable[[str], str] = _unnamed
    values: Hidden[dict[str, str]] = field(default_factory=dict)

    def name_of(self, text: SecretText) -> str:
        """The name of the secret for the text."""
        if text.name:
            return text.name
        name = SECRET_GIVEN + self.suffix_of(str(text))
        self.values[name] = str(text)
        return name

    def hide(self, step: Step, parameters: Mapping[str, SecretText]) -> Step:
        """The step with secrets in place of the secret texts in its variables, and for secret `parameters`."""
        variables = dict(self._secrets_in(step.env)) | dict(
            self._secrets_in({variable_of(name): value for name, value in parameters.items()})
        )
        if not variables:
            return step
        env = {name: _public(value) for name, value in step.env.items() if name not in variables}
        others = (one for one in step.secrets if one.variable not in variables)
        return replace(step, env=env, secrets=(*others, *variables.values()))

    def _secrets_in(self, variables: Mapping[str, object]) -> Iterator[tuple[str, StepSecret]]:
        for name, value in variables.items():
            for place, text in secrets_inside(unpacked(value)).items() if isinstance(value, SecretText) else ():
                variable = name + place
                yield variable, StepSecret(variable=variable, name=self.name_of(text), is_exposed=text.is_exposed)


def shown(parameter: Parameter, value: object) -> Parameter:
    """The parameter as a plan may have it."""
    return replace(parameter, value=_public(value)) if value and isinstance(value, SecretText) else parameter


def _public(text: str) -> str:
    if isinstance(text, SecretStructure):
        return text.public
    return HIDDEN if text and isinstance(text, SecretText) else text
