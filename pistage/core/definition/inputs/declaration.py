"""The declaration of a definition's inputs, as values."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Final

from pistage.core.definition.inputs.pattern import InputPattern
from pistage.core.definition.templates.values import Number, Value
from pistage.core.values.nodes import SourcePosition
from pistage.value import Frozen, field

#: Any other suffix could name a host, a path or an image, so a version says no more than a number does.
VERSION_PATTERN: Final = r"^v?[0-9]+(\.[0-9]+){0,3}(-(alpha|beta|rc|pre|dev)(\.?[0-9]+)?|(a|b|rc)[0-9]+)?$"


class InputType(StrEnum):
    """The type of an input."""

    STRING = "string"
    NUMBER = "number"
    INTEGER = "integer"
    BOOLEAN = "boolean"
    ENUM = "enum"
    LIST = "list"
    DATE = "date"
    VERSION = "version"


class Domain(Frozen):
    """The set of valid values for an input or an item of a list.

    `length_min` and `length_max` count the characters of a text, or the items of a list.
    """

    type: InputType = InputType.STRING
    options: tuple[Value, ...] = ()  # texts, or numbers where the type is one
    pattern: InputPattern | None = None
    least: Number | None = None
    most: Number | None = None
    length_min: int | None = None
    length_max: int | None = None
    items: Domain | None = None  # of a list alone

    @property
    def is_free_text(self) -> bool:
        """Whether values are texts that the author has not listed. A pattern does not tell which of them are code."""
        one = self.items or self
        return one.type in {InputType.STRING, InputType.LIST} and not one.options

    @property
    def is_matched(self) -> bool:
        """Whether values are matched against a pattern."""
        return self.pattern is not None or (self.items is not None and self.items.is_matched)


class Input(Frozen, not_compared="declared"):
    """One input. `default` is a value of its domain, or None; `place` is the position of its name.

    `declared` is JSON that declares its domain, for values that are checked when the run goes on.

    Plans and stored documents have no value of an input that `is_secret`.
    """

    name: str
    domain: Domain = Domain()
    is_required: bool = False
    is_secret: bool = False
    default: Value = None
    of_schedule: str = ""  # its default is this name of `.schedule`
    days_added: int = 0  # to that default
    title: str = ""
    description: str = ""
    declared: str = "{}"
    place: SourcePosition = field(default_factory=SourcePosition)


class Inputs(Frozen):
    """The inputs of a definition by name, in order.

    `own_names` are the names in its `with`, which cannot be given. `is_sound` is false if the declaration has errors;
    then nothing is checked against it.
    """

    entries: Mapping[str, Input] = field(default_factory=dict)
    own_names: frozenset[str] = frozenset()
    is_sound: bool = True
    place: SourcePosition = field(default_factory=SourcePosition)
