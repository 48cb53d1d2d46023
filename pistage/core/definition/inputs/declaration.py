"""Data types for the inputs that a pipeline declares."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Final

from pistage.core.definition.templates.pattern import InputPattern
from pistage.core.definition.templates.values import Number, Value
from pistage.core.values.nodes import SourcePosition
from pistage.value import Frozen, field, replace

#: The syntax of a `version` input. Only well-known suffixes are allowed, because an arbitrary one could name a host,
#: path or image. This makes a version as safe in a script as a number. Examples: 1.4, v1.4.0, 1.4.0-rc.1 and 3.13b2.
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


class InputDomain(Frozen):
    """The set of valid values for an input or a list item: a type and its constraints.

    `length_min` and `length_max` count the characters of a string or the items of a list.
    """

    type: InputType = InputType.STRING
    options: tuple[Value, ...] = ()  # strings, or numbers for a numeric type
    pattern: InputPattern | None = None
    least: Number | None = None
    most: Number | None = None
    length_min: int | None = None
    length_max: int | None = None
    items: InputDomain | None = None  # only for lists

    @property
    def is_free_text(self) -> bool:
        """Return whether values are free-form strings rather than listed options.

        Strings that must match a pattern still count as free-form, because the pattern may allow shell code.
        """
        one = self if self.items is None else self.items  # for a list, its items decide
        return one.type in {InputType.STRING, InputType.LIST} and not one.options

    @property
    def is_matched(self) -> bool:
        """Return whether the input, or each item of a list input, must match a regular expression."""
        return self.pattern is not None or (self.items is not None and self.items.is_matched)


class Input(Frozen, not_compared="declared"):
    """An input that a pipeline declares: a typed parameter that is supplied when a run starts.

    `domain` is the input's type with its constraints. `declared` holds the type and constraints as JSON, for validating
    values during the run. `default` is a valid value or None. `place` is the position of the input's name in the file.
    If `is_secret` is set, the value is never stored in plans or pipeline files.
    """

    name: str
    domain: InputDomain = InputDomain()
    is_required: bool = False
    is_required_if_manual: bool = False  # a person who starts a run must give a value; other runs use `default`
    is_secret: bool = False
    default: Value = None
    of_schedule: str = ""  # the field of `.schedule` that provides the default: "date" for `{{ .schedule.date }}`
    days_added: int = 0  # days added to the default from `.schedule`
    title: str = ""
    description: str = ""
    declared: str = "{}"
    place: SourcePosition = field(default_factory=SourcePosition)


class Inputs(Frozen):
    """The inputs that a pipeline declares, keyed by name, in the order of the file.

    `own_names` holds the parameters that the pipeline sets in its own `with` key, which callers cannot set. `is_sound`
    is false if the `inputs` key has errors. Supplied values are then not validated.
    """

    entries: Mapping[str, Input] = field(default_factory=dict)
    own_names: frozenset[str] = frozenset()
    is_sound: bool = True
    place: SourcePosition = field(default_factory=SourcePosition)

    def for_manual_run(self) -> Inputs:
        """Return the inputs for a run that a person starts: each `is_required_if_manual` input becomes required."""
        asked = {
            name: replace(one, is_required=True, default=None, of_schedule="")
            for name, one in self.entries.items()
            if one.is_required_if_manual
        }
        return replace(self, entries={**self.entries, **asked})
