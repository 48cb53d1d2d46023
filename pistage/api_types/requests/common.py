"""What the bodies of all subjects share."""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import Meta

from pistage.core import limits
from pistage.core.values.nodes import UnreadableError
from pistage.core.values.parameters import read_parameters
from pistage.errors import Code, PistageError
from pistage.validation import AfterValidator, BeforeValidator, Model


class Body(Model, forbid_unknown_fields=True):
    """The base of all models: unknown keys are errors."""

    is_lax = False


class RunSource(Body):
    """The part of a body that says what to run: the name of an action, or the text of a definition."""

    # A string with a limit of length is also refused for half a surrogate pair.
    action: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None = None
    definition: Annotated[str, Meta(max_length=limits.DOCUMENT_BYTES_MAX)] | None = None

    def refuse_unless_one(self, *, hint: str = "name an action or send a pipeline") -> None:
        """PistageError `invalid` unless exactly one of the two is given."""
        if (self.action is None) == (self.definition is None):
            raise PistageError(Code.INVALID, "expected one of action and definition", hint=hint)


def parameters_in(value: object) -> object:
    """Accept an object, or text in YAML or JSON: text keeps values that JSON cannot spell as they were written."""
    if not isinstance(value, str):
        return value
    try:
        return read_parameters(value)
    except UnreadableError as error:
        raise ValueError(f"{error.message} (line {error.at.line}, column {error.at.column})") from None


#: `with`: an object, or the text of a file of parameters.
Parameters = Annotated[
    dict[str, Any], BeforeValidator(parameters_in), Meta(extra_json_schema={"type": ["object", "string"]})
]


def _one_line(text: str) -> str:
    if not text.isprintable() or text != text.strip():
        raise ValueError("expected one line of text, without spaces at its ends")
    return text


OneLine = Annotated[str, AfterValidator(_one_line)]
