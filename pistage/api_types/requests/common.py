"""Base classes and field types that all request bodies share."""

from __future__ import annotations

from typing import Annotated, Any, Self

from msgspec import Meta

from pistage.core import limits
from pistage.core.values.nodes import UnreadableError
from pistage.core.values.parameters import read_parameters
from pistage.errors import Code, PistageError
from pistage.validation import AfterValidator, BeforeValidator, Model


class Body(Model, forbid_unknown_fields=True):
    """The base class of request bodies. Unknown keys are rejected."""

    is_lax = False

    def with_stored(self, **stored: object) -> Self:
        """Return a copy in which each field that the request omits has its `stored` value."""
        omitted = {name: value for name, value in stored.items() if name not in self.model_fields_set}
        return self.model_copy(update=omitted)


class RunSource(Body):
    """The part of a request body that specifies what to run: the name of an action, or the text of a pipeline file."""

    # A length limit also makes validation reject strings with an unpaired surrogate.
    action: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None = None
    definition: Annotated[str, Meta(max_length=limits.DOCUMENT_BYTES_MAX)] | None = None

    def refuse_unless_one(self, *, hint: str = "name an action or send a pipeline") -> None:
        """Raise PistageError `invalid` unless exactly one of `action` and `definition` is set."""
        if (self.action is None) == (self.definition is None):
            raise PistageError(Code.INVALID, "expected either action or definition", hint=hint)


def parameters_in(value: object) -> object:
    """Parse a run's parameters if the client sent them as one YAML or JSON string, instead of as an object.

    A client sends a string so that each value keeps the exact spelling that the user typed, which a conversion to JSON
    could change. A `value` that is not a string is returned unchanged.
    """
    if not isinstance(value, str):
        return value
    try:
        return read_parameters(value)
    except UnreadableError as error:
        raise ValueError(f"{error.message} (line {error.at.line}, column {error.at.column})") from None


#: The value of `with`: an object, or the contents of a parameter file.
Parameters = Annotated[
    dict[str, Any], BeforeValidator(parameters_in), Meta(extra_json_schema={"type": ["object", "string"]})
]


def _one_line(text: str) -> str:
    if not text.isprintable() or text != text.strip():
        raise ValueError("expected one line of text, without leading or trailing spaces")
    return text


OneLine = Annotated[str, AfterValidator(_one_line)]
