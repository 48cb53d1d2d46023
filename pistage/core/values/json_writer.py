"""A JSON encoder that writes numbers as the user spelled them, so that 3.10 does not become 3.1.

The module `scalars` defines the values that remember their spelling. The encoder recognizes these values by their
attribute `text` rather than by class, so that a client without such values need not import `scalars`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

_NUMBER: Final = r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?"


def dumps(value: Any) -> str:
    """Encode `value` as JSON, with numbers in their original spelling.

    Spellings that are invalid in JSON (`True`, `0x1F`) are written as in YAML. Check `has_exact_json` first if that
    matters.
    """
    match value:
        case Mapping():
            return "{" + ", ".join(f"{json.dumps(key)}: {dumps(item)}" for key, item in value.items()) + "}"
        case str():
            return json.dumps(value)
        case Sequence():
            return "[" + ", ".join(dumps(item) for item in value) + "]"
        case _:
            text = _written(value)
            return json.dumps(value) if text is None else text


def has_exact_json(value: Any) -> bool:
    """Return whether the original spelling of every number and boolean in `value` is valid JSON."""
    match value:
        case str():
            return True
        case Mapping():
            return all(map(has_exact_json, value.values()))
        case Sequence():
            return all(map(has_exact_json, value))
        case _:
            text = _written(value)
            return text is None or re.fullmatch(_NUMBER, text) is not None


def to_request(parameters: Mapping[str, Any]) -> Mapping[str, Any] | str:
    """Encode run parameters for an API request without changing how their numbers and booleans are spelled.

    Return the mapping itself if every spelling is valid JSON. Otherwise, as with `0x1F`, return the parameters as a
    string.
    """
    return parameters if has_exact_json(parameters) else dumps(parameters)


def _written(value: object) -> str | None:
    """Return the original spelling of a number or boolean, or None if it is a plain Python value."""
    return getattr(value, "text", None)
