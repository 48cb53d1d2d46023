"""Parsing and storage of run parameters from CLI options, files and requests, preserving how numbers are spelled."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NoReturn

from pistage.core import limits
from pistage.core.values.documents import read_tree
from pistage.core.values.json_depth import bounded_loads
from pistage.core.values.json_reader import read_json
from pistage.core.values.json_writer import dumps
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, SourcePosition, UnreadableError, shortened
from pistage.core.values.scalars import Boolean, Number, kind_of, scalar_value
from pistage.core.values.text import NoTextError, decode_text


def value_of(node: Node) -> Any:
    """Convert a parsed YAML or JSON node to dicts, lists and scalars.

    Numbers and booleans remember their spelling, so that 3.10 does not become 3.1.
    """
    match node:
        case ListNode():
            return [value_of(item) for item in node.items]
        case MapNode():
            return {key: value_of(item) for key, item in node.entries.items()}
        case ScalarNode():
            return scalar_value(node.text, node.kind)


def value_of_flag(text: str) -> Any:
    """Parse the value in a command-line parameter `NAME=value` as a pipeline file would, so that `3` is a number.

    Unlike in a file, an empty value is the empty string.
    """
    return scalar_value(text, kind_of(text)) if text else text


def loads(text: str | bytes, *, has_constants: bool = True, depth_max: int = limits.JSON_DEPTH_MAX) -> Any:
    """Parse JSON, preserving how numbers are spelled. Raise `UnreadableError` if it is invalid or repeats a key.

    With `has_constants`, NaN and the infinities are accepted, which Python writes although JSON does not allow them.
    More than `depth_max` levels of nesting are invalid. It must be at least the limit of a pipeline file.
    """
    try:
        decoded = decode_text(text) if isinstance(text, bytes) else text
        return bounded_loads(
            decoded,
            depth_max=depth_max,
            parse_int=Number,
            parse_float=Number,
            parse_constant=float if has_constants else _refuse_constant,
            object_pairs_hook=_mapping,
        )
    except NoTextError as error:
        raise UnreadableError("bad-encoding", f"it {error.message}", error.hint, SourcePosition()) from None
    except ValueError:
        return value_of(read_json(decoded))  # this parser is more lenient, and reports the position of an error


def read_parameters(given: Mapping[str, Any] | str) -> dict[str, Any]:
    """Return the parameters of a request, which are either an object or a YAML or JSON string.

    Raise `UnreadableError` if the string is not a mapping.
    """
    if not isinstance(given, str):
        return dict(given)
    node = read_tree(given).root
    if node is None:
        return {}
    if not isinstance(node, MapNode):
        raise UnreadableError("not-a-mapping", "expected a mapping of names to values", None, node)
    return {key: value_of(item) for key, item in node.entries.items()}


def to_stored(parameters: Mapping[str, Any], *, is_exact: bool) -> dict[str, Any]:
    """Encode parameters for future runs, such as a schedule's, so that numbers keep their spelling.

    The result has two keys:
    - `parameters` is plain JSON. A number that Python would spell differently, such as 3.10, becomes a string there.
    - `written` holds all parameters as one string with the exact spellings, or is "" if `parameters` is already exact.

    Pass `is_exact=False` for older masters that do not support `written`, which is then always "".
    """
    plain = {name: _plain(value) for name, value in parameters.items()}
    written = dumps(parameters) if is_exact else ""
    return {"parameters": plain, "written": "" if written == dumps(plain) else written}


def from_stored(parameters: Mapping[str, Any], written: str) -> dict[str, Any]:
    """Decode the parameters that `to_stored` saved for future runs, such as those of a schedule.

    They are stored in two forms. `written` is a string that preserves the spelling of numbers, such as 3.10, and is
    preferred. If `written` is empty, the plain JSON values in `parameters` are used.
    """
    return read_parameters(written) if written else dict(parameters)


def _plain(value: Any) -> Any:
    match value:
        case Number():
            return value.value if str(value.value) == value.text else value.text
        case Boolean():
            return value.value
        case Mapping():
            return {key: _plain(item) for key, item in value.items()}
        case list() | tuple():
            return [_plain(item) for item in value]
        case _:
            return value


def _mapping(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    made: dict[str, Any] = {}
    for key, value in pairs:
        if key in made:
            raise ValueError(f"the key '{shortened(key)}' appears twice")
        made[key] = value
    return made


def _refuse_constant(text: str) -> NoReturn:
    raise ValueError(f"{text} is not JSON")
