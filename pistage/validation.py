"""Validation of external input: settings, request bodies and responses of other servers.

msgspec checks the types, and this module adds what msgspec lacks: validators for single fields, mapping keys in error
paths, a record of which keys were supplied, and patterns whose `$` does not match before a final newline.

A *reader* is a function that takes a raw value and returns the validated one, or raises. `_reader` builds one for each
type annotation (*hint*) by combining the readers of its parts. For example, the reader of `list[int]` applies that of
`int` to each item, and adds the item's index to the path of an error.
"""

from __future__ import annotations

import json
import math
import operator
import re
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from enum import EnumType
from functools import cache, cached_property, partial
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, ClassVar, Final, Literal, Self, Union, get_args, get_origin

import msgspec
from msgspec import Meta

from pistage.value import Frozen, KeywordOnly, asdict, default_of, fields, replace

_Reader = Callable[[Any], Any]

_TRUTH: Final = dict.fromkeys(("1", "on", "t", "true", "y", "yes"), True)
_TRUTH.update(dict.fromkeys(("0", "off", "f", "false", "n", "no"), False))
#: Each key is both an attribute of `msgspec.Meta` and the function of `operator` that checks it.
_BOUNDS: Final = {"ge": "at least", "gt": "more than", "le": "at most", "lt": "less than"}
_SURROGATE: Final = re.compile(r"[\ud800-\udfff]")
_TYPE_WORDS: Final = {
    "str": "a string",
    "int": "an integer",
    "float": "a number",
    "bool": "true or false",
    "array": "a list",
    "object": "a mapping",
}


class InvalidValueError(ValueError):
    """The first validation error in a value.

    `path` locates the invalid part. If the error is an unknown key, `known` lists the valid keys.
    """

    def __init__(self, problem: str, path: tuple[str | int, ...] = (), known: Collection[str] | None = None) -> None:
        super().__init__(problem)
        self.problem = problem
        self.path = path
        self.known = known

    @property
    def where(self) -> str:
        """Return the location of the invalid value within the input, as a string such as `runs[3].with`."""
        return "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in self.path).removeprefix(".")

    def __str__(self) -> str:
        return f"{self.where}: {self.problem}" if self.path else self.problem


class BeforeValidator(Frozen, kw_only=False):
    """`Annotated` metadata that converts the raw input before its type is checked.

    It rejects input by raising `ValueError`.
    """

    convert: _Reader


class AfterValidator(Frozen, kw_only=False):
    """`Annotated` metadata that checks or converts a value after the type check.

    It rejects input by raising `ValueError`.
    """

    convert: _Reader


class AlternativeKeys(Frozen, kw_only=False):
    """`Annotated` metadata that lists alternative input keys for a field. The first key that is present is used."""

    keys: tuple[str, ...]


class ModelField(Frozen):
    """Metadata of a model field, for help output and the manual.

    `alias` is the field's input key if that differs from its name. `description` is the string in its `Annotated` type.
    """

    annotation: Any
    alias: str | None
    description: str | None
    notes: tuple[object, ...]  # `Annotated` metadata, including that of `X` in `X | None`


class _Validating(KeywordOnly, type):
    """Metaclass of `Model`. It validates the constructor's arguments, after translating field names to input keys."""

    def __call__(cls: Any, **named: Any) -> Any:
        # msgspec lists the fields' names and their input keys in the same order.
        keys = dict(zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True))
        return cls.model_validate({keys.get(name, name): value for name, value in named.items()})

    @property
    def model_fields(cls) -> Mapping[str, ModelField]:
        return _fields_of(cls)


class Model(Frozen, metaclass=_Validating, dict=True):
    """Base class of immutable values that are validated on creation. Even the constructor raises `InvalidValueError`.

    The methods have pydantic's names because earlier releases used pydantic.
    """

    #: Whether numbers and booleans are also accepted as strings.
    is_lax: ClassVar[bool] = True

    @classmethod
    def model_validate(cls, given: object) -> Self:
        """Validate a mapping and build an instance from it."""
        return validated(cls, given)

    @classmethod
    def model_validate_json(cls, text: str | bytes) -> Self:
        return validated_json(cls, text)

    @cached_property
    def model_fields_set(self) -> set[str]:
        """Return the names of the fields that were explicitly supplied.

        For a copy made with `replace`, these are the fields that differ from their defaults.
        """
        return {name for name, value in asdict(self).items() if value != default_of(type(self), name)}

    def model_copy(self, *, update: Mapping[str, Any] | None = None) -> Self:
        """Return a copy with the changes in `update`, which are not validated."""
        made = replace(self, **(update or {}))
        # A frozen object refuses assignments, so fill the cache of the `cached_property` directly.
        vars(made)["model_fields_set"] = self.model_fields_set | set(update or ())
        return made

    def model_dump(
        self,
        *,
        mode: str = "python",
        exclude: Collection[str] = (),
        exclude_unset: bool = False,
        exclude_none: bool = False,
    ) -> dict[str, Any]:
        """Return the fields as a dict, with nested models converted recursively.

        With `mode="json"`, use only JSON types.
        """

        def dumped(value: Any) -> Any:
            if isinstance(value, Model):
                return value.model_dump(exclude_unset=exclude_unset, exclude_none=exclude_none)
            if isinstance(value, list | tuple):
                return type(value)(map(dumped, value))
            return {key: dumped(one) for key, one in value.items()} if isinstance(value, dict) else value

        candidates = self.model_fields_set if exclude_unset else self.__struct_fields__
        kept = {}
        for name, value in asdict(self).items():
            is_excluded = name in exclude or (exclude_none and value is None)
            if name in candidates and not is_excluded:
                kept[name] = dumped(value)
        return json.loads(json.dumps(kept, default=_jsonable)) if mode == "json" else kept

    def model_dump_json(self) -> str:
        return json.dumps(self.model_dump(), default=_jsonable, separators=(",", ":"))


def validated[T](kind: type[T], given: object) -> T:
    """Validate `given` and convert it to the type `kind`. Raise `InvalidValueError` if it is invalid."""
    is_lax = True  # a `Model` overrides this for its own fields
    made: T = _reader(kind, is_lax)(given)  # type: ignore[arg-type]  # types are hashable
    return made


def validated_json[T](kind: type[T], text: str | bytes) -> T:
    """Parse JSON, validate it and convert it to the type `kind`. Raise `InvalidValueError` if it is invalid."""
    try:
        given = msgspec.json.decode(text)
    except ValueError, RecursionError:
        raise InvalidValueError("expected JSON") from None
    return validated(kind, given)


@cache
def _reader(hint: Any, is_lax: bool) -> _Reader:
    """Build the reader for a type annotation. With `is_lax`, it also accepts numbers and booleans as strings."""
    origin = get_origin(hint)
    parts = get_args(hint)
    if hint in (Any, object):
        return lambda raw: raw
    if origin is Annotated:
        return _annotated_reader(parts[0], metadata=parts[1:], is_lax=is_lax)
    if origin in (Union, UnionType) and len(parts) == 2 and parts[1] is NoneType:  # `X | None`
        read = _reader(parts[0], is_lax)
        return lambda raw: None if raw is None else read(raw)
    if origin in (list, tuple, Sequence):
        read_item = _reader(parts[0], is_lax)
        return partial(_read_list, tuple if origin is tuple else list, read_item)
    if origin in (dict, Mapping):
        read_key = _reader(parts[0], is_lax)
        read_value = _reader(parts[1], is_lax)
        return partial(_read_mapping, read_key, read_value)
    is_model = isinstance(hint, _Validating)  # the instances of this metaclass are the subclasses of `Model`
    return partial(_read_model, hint) if is_model else partial(_read_plain, hint, is_lax)


def _annotated_reader(hint: Any, metadata: Sequence[Any], is_lax: bool) -> _Reader:
    """Build the reader for `Annotated[hint, *metadata]`: convert, check the type, check the limits, and convert."""
    steps = [one.convert for one in metadata if isinstance(one, BeforeValidator)]
    steps.append(_reader(hint, is_lax))
    steps += [partial(_constrained, one) for one in metadata if isinstance(one, Meta)]
    steps += [one.convert for one in metadata if isinstance(one, AfterValidator)]
    return partial(_read_in_steps, steps)


def _read_in_steps(steps: Sequence[_Reader], value: Any) -> Any:
    for step in steps:
        value = step(value)
    return value


def _read_at(part: Any, read: _Reader, raw: object) -> Any:
    """Read a nested value, and prefix the path of any error with `part`, which is its key or index."""
    try:
        return read(raw)
    except InvalidValueError as error:
        raise InvalidValueError(error.problem, (part, *error.path), error.known) from None
    except (ValueError, OverflowError) as error:
        raise InvalidValueError(str(error), (part,)) from None


def _read_list(make: _Reader, read: _Reader, raw: object) -> Any:
    if not isinstance(raw, list | tuple | set | frozenset):
        raise InvalidValueError("expected a list")
    return make([_read_at(number, read, one) for number, one in enumerate(raw)])


def _read_mapping(read_key: _Reader, read: _Reader, raw: object) -> Any:
    if not isinstance(raw, Mapping):
        raise InvalidValueError("expected a mapping")
    return {_read_at(key, read_key, key): _read_at(key, read, one) for key, one in raw.items()}


def _read_model(kind: Any, raw: object) -> Any:
    if isinstance(raw, kind):
        return raw
    if not isinstance(raw, Mapping):
        raise InvalidValueError("expected a mapping")
    known = kind.__struct_encode_fields__
    values = {}
    if kind.__struct_config__.forbid_unknown_fields:
        for key in raw:
            if key not in known:
                raise InvalidValueError("there is no such key", (str(key),), known)
    for name, keys, read, is_required in _readers_of(kind):
        key = next((one for one in keys if one in raw), None)
        if key is not None:
            values[name] = _read_at(key, read, raw[key])
        elif is_required:
            raise InvalidValueError("this key is required", path=keys[:1])  # named by the first of its keys
    made = KeywordOnly.__call__(kind, **values)  # bypasses `_Validating.__call__`, which would validate again
    vars(made)["model_fields_set"] = set(values)  # fills the cache of the `cached_property`, as `model_copy` does
    return made


def _read_plain(hint: Any, is_lax: bool, raw: Any) -> Any:
    if hint is Path:
        return raw if isinstance(raw, Path) else Path(_read_plain(str, is_lax=False, raw=raw))
    if is_lax and hint in (bool, int, float):
        raw = _from_text(hint, raw)
    # Convert subclasses of `int` and `float` to plain numbers, because msgspec rejects them.
    if isinstance(raw, int) and not isinstance(raw, bool):
        raw = int(raw)
    elif isinstance(raw, float):
        raw = float(raw)
    # Msgspec 0.20 cannot handle an integer that is too large for a float.
    if hint is float and isinstance(raw, int) and abs(raw) > sys.float_info.max:
        raise InvalidValueError("expected a finite number")
    try:
        value = msgspec.convert(raw, hint)
    except msgspec.ValidationError as error:
        raise InvalidValueError(_expectation(hint, str(error))) from None
    if hint is float and not math.isfinite(value):
        raise InvalidValueError("expected a finite number")
    return value


def _from_text(hint: type, raw: Any) -> Any:
    """Parse the value of a CLI option or environment variable as a boolean or number.

    Return it unchanged if that fails.
    """
    if hint is bool:
        return _TRUTH.get(str(raw).lower(), raw) if isinstance(raw, str | int) else raw
    if isinstance(raw, str | int) and str(raw).isascii():
        with suppress(ValueError, OverflowError):
            # Remove a fraction of zeros, so that "3.0" is a valid integer.
            number = re.sub(r"(?<=\d)\.0+\s*$", "", raw) if isinstance(raw, str) else raw
            return hint(number)  # `hint` is `int` or `float`
    is_whole_float = isinstance(raw, float) and raw.is_integer()
    return int(raw) if hint is int and is_whole_float else raw


def _expectation(hint: Any, message: str) -> str:
    """Reword a msgspec error in JSON and YAML terms. The result never quotes the value, which may be a secret."""
    if choices := _choices_of(hint):
        return f"expected one of {', '.join(map(str, choices))}"
    if found := re.fullmatch(r"Expected `([\w |]+)`, got `\w+`", message):
        type_names = found[1].split(" | ")  # such as `int | str`
        return f"expected {' or '.join(_TYPE_WORDS.get(name, name) for name in type_names)}"
    return message[0].lower() + message[1:]


def _choices_of(hint: Any) -> Collection[object]:
    if get_origin(hint) is Literal:
        return get_args(hint)
    return list(hint) if isinstance(hint, EnumType) else ()


def _constrained(limits: Meta, value: Any) -> Any:
    """Check a value against the bounds, lengths and pattern of `limits`, and return it."""
    if value is None:
        return value
    _check_bounds(limits, value)
    _check_length(limits, value)
    _check_text(limits, value)
    return value


def _check_bounds(limits: Meta, value: Any) -> None:
    for name, words in _BOUNDS.items():
        bound = getattr(limits, name)
        if bound is not None and not getattr(operator, name)(value, bound):
            raise InvalidValueError(f"expected {words} {bound:,}")


def _check_length(limits: Meta, value: Any) -> None:
    unit = "character" if isinstance(value, str) else "item"
    least = limits.min_length
    if least is not None and len(value) < least:
        units = unit if least == 1 else f"{unit}s"
        raise InvalidValueError(f"expected at least {least:,} {units}")
    most = limits.max_length
    if most is not None and len(value) > most:
        raise InvalidValueError(f"expected at most {most:,} {unit}s")


def _check_text(limits: Meta, value: Any) -> None:
    has_text_limits = limits.min_length or limits.max_length or limits.pattern
    if isinstance(value, str) and has_text_limits and _SURROGATE.search(value):
        raise InvalidValueError("expected text, not half of a surrogate pair")
    if limits.pattern is None:
        return
    # A final `$` becomes `\Z`, because `$` would also match before a trailing newline.
    strict_pattern = re.sub(r"\$$", r"\\Z", limits.pattern)
    if not re.search(strict_pattern, value):
        raise InvalidValueError(f"expected a string that matches {limits.pattern}")


@cache
def _readers_of(kind: Any) -> list[tuple[str, tuple[str, ...], _Reader, bool]]:
    """Prepare the validation of a model class.

    For each field, return its name, the keys that may supply it in the input, the function that validates its value,
    and whether it is required.
    """
    readers = []
    for one in fields(kind):
        alternatives = [note for note in _notes_of(one.type) if isinstance(note, AlternativeKeys)]
        keys = alternatives[0].keys if alternatives else (one.encode_name,)
        readers.append((one.name, keys, _reader(one.type, kind.is_lax), one.required))
    return readers


@cache
def _fields_of(kind: Any) -> Mapping[str, ModelField]:
    found = {}
    for one in fields(kind):
        notes = _notes_of(one.type)
        found[one.name] = ModelField(
            annotation=get_args(one.type)[0] if get_origin(one.type) is Annotated else one.type,
            alias=None if one.encode_name == one.name else one.encode_name,
            description=next((note for note in notes if isinstance(note, str)), None),
            notes=notes,
        )
    return found


def _notes_of(hint: Any) -> tuple[object, ...]:
    """Return the `Annotated` metadata of a type, including that of `X` in `X | None`."""
    origin = get_origin(hint)
    parts = get_args(hint)
    if origin is Annotated:
        return (*parts[1:], *_notes_of(parts[0]))
    return _notes_of(parts[0]) if origin in (Union, UnionType) else ()


def _jsonable(value: object) -> object:
    return str(value) if isinstance(value, Path) else msgspec.to_builtins(value)
