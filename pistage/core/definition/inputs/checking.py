"""Validation of supplied values against a pipeline's declared inputs, with type conversion and a list of all errors.

An input's "domain" is its type together with its constraints. A `label` names a value in messages, as in "the input
'port'".
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from math import isfinite

from pistage.core import limits
from pistage.core.cron.days import parse_iso_date
from pistage.core.definition.inputs.declaration import VERSION_PATTERN, Input, InputDomain, Inputs, InputType
from pistage.core.definition.templates.secret_values import SecretText
from pistage.core.definition.templates.values import Boolean, Number, Value
from pistage.core.values.json_depth import bounded_loads
from pistage.core.values.nodes import describe_text, shortened
from pistage.core.values.scalars import ScalarKind, kind_of, number_of
from pistage.errors import closest_match
from pistage.value import Frozen

WRONG = "wrong-input"
MISSING = "missing-input"
UNKNOWN = "unknown-input"
TOO_LARGE = "inputs-too-large"
FAULT_CODES = frozenset({WRONG, MISSING, UNKNOWN, TOO_LARGE})

At = tuple[str | int, ...]  # the path of a value: an input's name, and for an item of a list also its index
_DIGITS_MAX = 63  # of an integer
_NEAR_MAX = 10  # maximum number of unknown names that get a suggestion
#: NUL and lone surrogates, which cannot be passed to a command.
_FORBIDDEN = re.compile("[\0\ud800-\udfff]")
_JSON_NUMBER = re.compile(r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?")


class InputFault(Frozen, kw_only=False):
    """An error in a supplied input value.

    `at` is the value's path, such as `("ports", 2)`. It is empty for an error about the inputs as a whole.
    """

    at: At
    code: str
    message: str
    hint: str
    is_of_type: bool = False  # the value does not fit the input's type; false for a failed pattern, length or `enum`


class CheckedInputs(Frozen, kw_only=False):
    """The result of validating inputs: the valid supplied or default values, and the errors, which prevent a run."""

    values: Mapping[str, Value]
    faults: tuple[InputFault, ...]


def check_inputs(
    declared: Inputs, given: Mapping[str, object], *, pending: Collection[str] = (), whose: str = ""
) -> CheckedInputs:
    """Validate the input values in `given` against the `declared` inputs, and convert them to the declared types.

    The values come from JSON or a pipeline file. Invalid values never raise an exception: the result lists up to
    limits.FINDINGS_MAX errors instead. `pending` names the inputs that will get a value later, which do not count as
    missing. `whose` is a phrase that is appended to an input's name in messages, such as " of the approval".
    """
    values: dict[str, Value] = {}
    faults: list[InputFault] = []
    size = sum(chars_in(value) for name, value in given.items() if name in declared.entries)
    if size > limits.INPUTS_BYTES_MAX:  # matching this much data against patterns would take too long
        message = f"the inputs{whose} have {size} characters in total; the limit is {limits.INPUTS_BYTES_MAX}"
        faults.append(InputFault((), TOO_LARGE, message, "pass large data in files"))
        # Skip the values, but do not report their inputs as missing.
        pending = {*pending, *given}
        given = {}
    for name, one in declared.entries.items():
        label = f"the input '{shortened(name)}'{whose}"
        value = given.get(name)
        if value is not None:
            converted, value_faults = _check_supplied(one, value, label, (name,))
            faults += value_faults
            if not value_faults:
                values[name] = converted
        elif name in pending:
            continue
        elif one.default is not None:
            values[name] = one.default
        elif one.is_required:
            what = describe_domain(one.domain)
            faults.append(InputFault((name,), MISSING, f"{label} is required", f"provide {what}"))
        if len(faults) >= limits.FINDINGS_MAX:
            break
    faults += _undeclared_faults(declared, given, pending, whose)
    return CheckedInputs(values, tuple(faults[: limits.FINDINGS_MAX]))


def _check_supplied(declared: Input, value: object, label: str, at: At) -> tuple[Value, list[InputFault]]:
    """Like `convert_input_value`, but keep a secret value marked as secret, and keep it out of the errors."""
    converted, faults = convert_input_value(declared.domain, value, label, at)
    if declared.is_secret or isinstance(value, SecretText):
        faults = [_hidden(fault, declared.domain, label) for fault in faults]
    if isinstance(value, SecretText):
        return value, faults  # the converted value might no longer be a `SecretText`
    return converted, faults


def _undeclared_faults(
    declared: Inputs, given: Mapping[str, object], pending: Collection[str], whose: str
) -> list[InputFault]:
    """Return an error for each name in `given` or `pending` that is not a declared input."""
    supplied = [name for name, value in given.items() if value is not None]
    supplied += pending
    undeclared = [name for name in dict.fromkeys(supplied) if name not in declared.entries]
    return [
        _unknown(name, declared, whose, suggests_name=number < _NEAR_MAX)
        for number, name in enumerate(undeclared[: limits.FINDINGS_MAX])
    ]


def _hidden(fault: InputFault, domain: InputDomain, label: str) -> InputFault:
    """Rewrite the error for a secret value so that it does not reveal the value."""
    wanted = describe_domain(domain)
    if domain.length_min is not None or domain.length_max is not None:
        unit = "item" if domain.type is InputType.LIST else "character"
        wanted += f" of {_span(domain.length_min, domain.length_max, unit)}"
    if domain.pattern is not None:
        wanted += f" that matches {shortened(domain.pattern.text)}"
    message = f"{label} is not {wanted}; the value is not shown"
    return InputFault(fault.at, fault.code, message, "the value is secret; check it at its source")


def chars_in(value: object) -> int:
    """Return the length of a string, or the total length of the strings in a list."""
    if isinstance(value, str):
        return len(value)
    if isinstance(value, list | tuple):
        return sum(len(item) for item in value if isinstance(item, str))
    return 0


def _unknown(name: str, declared: Inputs, whose: str, *, suggests_name: bool) -> InputFault:
    known = list(declared.entries)
    if suggests_name and (near := closest_match(name, known)) is not None:
        hint = f"did you mean '{shortened(near, 40)}'?"
    elif name in declared.own_names:
        hint = "the pipeline sets it; move it from 'with' to 'inputs' to let callers set it"
    elif known:
        hint = f"the inputs are {_listed(known)}"
    else:
        hint = "the pipeline accepts no inputs: 'inputs' is empty"
    return InputFault((name,), UNKNOWN, f"there is no input '{shortened(name)}'{whose}", hint)


def convert_input_value(domain: InputDomain, value: object, label: str, at: At = ()) -> tuple[Value, list[InputFault]]:
    """Convert a value supplied for an input to the input's type, and check it against the constraints in `domain`.

    Return the converted value and a list of errors. The value is usable only if the list is empty.
    """
    problem = _problem_of(value)
    if problem is not None:
        what, hint = problem
        return None, [InputFault(at, WRONG, f"{label} {what}", hint)]
    match domain.type:
        case InputType.STRING | InputType.ENUM:
            return _text_in(domain, value, label, at)
        case InputType.NUMBER | InputType.INTEGER:
            return _number_in(domain, value, label, at)
        case InputType.BOOLEAN:
            return _boolean_in(domain, value, label, at)
        case InputType.DATE | InputType.VERSION:
            return _formatted_in(domain, value, label, at)
        case InputType.LIST:
            return _list_in(domain, value, label, at)


def _problem_of(value: object) -> tuple[str, str] | None:
    """Return a problem and a hint if a string is too long or cannot be passed to a command, otherwise None."""
    if not isinstance(value, str):
        return None
    # The size in bytes is checked last, because `encode` fails on a lone surrogate.
    if len(value) > limits.INPUT_VALUE_BYTES_MAX:
        return _too_long(f"{len(value)} characters")
    if _FORBIDDEN.search(value):
        return "contains a character that cannot be passed to a command", "remove it"
    size = len(value.encode())
    return _too_long(f"{size} bytes") if size > limits.INPUT_VALUE_BYTES_MAX else None


def _too_long(size: str) -> tuple[str, str]:
    return f"has {size}; the limit is {limits.INPUT_VALUE_BYTES_MAX} bytes", "pass large data in a file"


# --- one value ---------------------------------------------------------------------------------------------


def _text_in(domain: InputDomain, value: object, label: str, at: At) -> tuple[Value, list[InputFault]]:
    text = _written(value)
    if text is None:
        return None, [_wrong(domain, value, label, at, "write a single string")]
    faults = []
    if domain.options and text not in domain.options:
        faults.append(_wrong(domain, value, label, at, _nearest_option(text, domain)))
    if not _is_between(len(text), domain.length_min, domain.length_max):
        lengths = _span(domain.length_min, domain.length_max, "character")
        message = f"{label} must have {lengths}, not {len(text)}"
        faults.append(InputFault(at, WRONG, message, f"it is {describe_value(text)}"))
    if domain.pattern is not None and not domain.pattern.matches(text):
        message = f"{label} must match {shortened(domain.pattern.text)}, which {describe_value(value)} does not"
        faults.append(InputFault(at, WRONG, message, "give a value that matches the pattern"))
    return text, faults


def _formatted_in(domain: InputDomain, value: object, label: str, at: At) -> tuple[Value, list[InputFault]]:
    """Convert a `version` or a `date`, which are strings in a fixed format."""
    if domain.type is InputType.VERSION:
        text = _written(value) or ""
        found = text if re.fullmatch(VERSION_PATTERN, text) else None
        examples = "1.4, v1.4.0 or 1.4.0-rc.1"
    else:
        day = parse_iso_date(value) if isinstance(value, str) else None
        found = day.isoformat() if day else None
        examples = "2026-03-31"
    faults = [] if found else [_wrong(domain, value, label, at, f"write it as {examples}")]
    return found, faults


def _number_in(domain: InputDomain, value: object, label: str, at: At) -> tuple[Value, list[InputFault]]:
    number = _number_of(value)
    if number is not None and domain.type is InputType.INTEGER:
        number = _whole(number)
    if number is None:
        hint = "write it in digits" if domain.type is InputType.INTEGER else "write it in digits, as 3, 0.5 or 1e6"
        return None, [_wrong(domain, value, label, at, hint)]
    exact = number.value
    is_less = domain.least is not None and exact < domain.least.value
    is_more = domain.most is not None and exact > domain.most.value
    if is_less or is_more:
        return None, [_wrong(domain, value, label, at, "use a larger value" if is_less else "use a smaller value")]
    if domain.options:
        same = [option for option in domain.options if isinstance(option, Number) and option.value == exact]
        if not same:
            return None, [_wrong(domain, value, label, at, "choose one of them")]
        return same[0], []  # in the option's own spelling: `1.0` for a supplied `1`
    return number, []


def _boolean_in(domain: InputDomain, value: object, label: str, at: At) -> tuple[Value, list[InputFault]]:
    if isinstance(value, bool):
        return value, []
    if isinstance(value, Boolean):
        return value.value, []
    if isinstance(value, str) and kind_of(value.strip()) is ScalarKind.BOOLEAN:
        return value.strip().lower() == "true", []
    return None, [_wrong(domain, value, label, at, "write true or false")]


def _list_in(domain: InputDomain, value: object, label: str, at: At) -> tuple[Value, list[InputFault]]:
    items = _items_of(value)
    if items is None:
        hint = 'separate the items with commas, or use JSON: ["a", "b"]'
        return None, [_wrong(domain, value, label, at, hint)]
    faults = []
    most = limits.INPUT_ITEMS_MAX if domain.length_max is None else domain.length_max
    if not _is_between(len(items), domain.length_min, most):
        # If the input has no maximum of its own, mention `INPUT_ITEMS_MAX` only when the list exceeds it.
        shown_max = most if len(items) > most else domain.length_max
        allowed = _span(domain.length_min, shown_max, "item")
        faults.append(InputFault(at, WRONG, f"{label} must have {allowed}, not {len(items)}", "add or remove items"))
    item_domain = domain.items or InputDomain()  # by default, any string
    values = []
    for number, item in enumerate(items[: limits.INPUT_ITEMS_MAX]):
        converted, item_faults = convert_input_value(item_domain, item, f"item {number + 1} of {label}", (*at, number))
        values.append(converted)
        faults += item_faults
        if len(faults) >= limits.FINDINGS_MAX:
            break
    if not faults and _size(values) > limits.INPUT_VALUE_BYTES_MAX:
        what, hint = _too_long(f"{_size(values)} bytes")
        faults.append(InputFault(at, WRONG, f"{label} {what}", hint))
    return values, faults


# --- parsing supplied values ---


def _written(value: object) -> str | None:
    """Return a scalar as the string that the user wrote, or None if the value is not a scalar."""
    match value:
        case str():
            return value
        case bool():
            return "true" if value else "false"
        case Number() | Boolean():
            return value.text
        case int() | float():
            number = _number_of(value)
            return None if number is None else number.text
        case _:
            return None


def _number_of(value: object) -> Number | None:
    """Convert a value to a number, or return None. The original spelling is preserved if it is valid JSON."""
    match value:
        case Number():
            text = value.text
        case str():
            text = value.strip()
        case int() | float() if not isinstance(value, bool):
            text = _digits_of(value)
        case _:
            return None
    if kind_of(text) not in (ScalarKind.INTEGER, ScalarKind.FLOAT) or not isfinite(_as_float(text)):
        return None
    if _JSON_NUMBER.fullmatch(text):
        return Number(text)
    return Number(str(number_of(text)))  # a spelling that only YAML allows, such as `+1` or `.5`


def _digits_of(value: float) -> str:
    """Return a number as text, or "" for an integer that has too many digits."""
    if isinstance(value, int) and abs(value) >= 10**_DIGITS_MAX:
        return ""
    return str(value)


def _as_float(text: str) -> float:
    return float(number_of(text))


def _whole(number: Number) -> Number | None:
    """Return the number as an integer of at most 63 digits, or None. `3.0` counts as an integer."""
    value = number.value
    if isinstance(value, float) and not value.is_integer():
        return None
    whole = int(value)
    return Number(str(whole)) if abs(whole) < 10**_DIGITS_MAX else None


def _items_of(value: object) -> Sequence[object] | None:
    if isinstance(value, str):
        return _items_in(value)
    if isinstance(value, Number | Boolean):
        return [value]  # `--with python=3.12` is a list of one item, just like `--with python=main`
    return value if isinstance(value, Sequence) and not isinstance(value, bytes | bytearray) else None


def _items_in(text: str) -> Sequence[object] | None:
    """Parse a string as a list: as JSON if it starts with `[`, otherwise split at commas and newlines.

    Splitting drops empty items. Return None for invalid JSON.
    """
    if not text.lstrip().startswith("["):
        items = [item.strip() for item in re.split("[,\n]", text)]
        return [item for item in items if item]
    try:
        loaded = bounded_loads(text, parse_int=Number, parse_float=Number, parse_constant=Number)
    except ValueError:
        return None
    return loaded if isinstance(loaded, list) else None


def _size(value: Value) -> int:
    """Return the approximate JSON size of a valid value."""
    match value:
        case str():
            return len(value.encode()) + 2  # with the quotes
        case Number():
            return len(value.text)
        case Sequence():
            return sum(_size(item) + 2 for item in value)  # with a comma and a space after each item
        case _:
            return len("false")


# --- message formatting ---


def describe_domain(domain: InputDomain) -> str:  # noqa: PLR0911  # one return for each kind of domain
    """Describe the values that an input accepts, such as "an integer from 1 to 10", for an error message."""
    match domain.type:
        case _ if domain.options:
            spelled = [f"'{shortened(_written(option) or '', 40)}'" for option in domain.options[:20]]
            more = f" or {len(domain.options) - 20} more" if len(domain.options) > 20 else ""
            return f"one of {', '.join(spelled)}{more}" if len(domain.options) > 1 else spelled[0]
        case InputType.NUMBER | InputType.INTEGER:
            word = "an integer" if domain.type is InputType.INTEGER else "a number"
            if domain.least is not None and domain.most is not None:
                return f"{word} from {domain.least.text} to {domain.most.text}"
            if domain.least is not None:
                return f"{word} of at least {domain.least.text}"
            return f"{word} of at most {domain.most.text}" if domain.most is not None else word
        case InputType.BOOLEAN:
            return "true or false"
        case InputType.DATE | InputType.VERSION | InputType.LIST:
            return f"a {domain.type}"
        case _:
            return "a string"


def describe_value(value: object) -> str:  # noqa: PLR0911  # one return for each kind of value
    """Describe a supplied value for an error message."""
    match value:
        case None:
            return "nothing"
        case str():
            return describe_text(value)
        case bool():
            return f"the boolean {'true' if value else 'false'}"
        case Boolean():
            return f"the boolean {value.text}"
        case Number():
            return f"the number {shortened(value.text, 40)}"
        case int() | float():
            return f"the number {shortened(_digits_of(value), 40) or 'of more than 63 digits'}"
        case Mapping():
            return "a mapping"
        case Sequence():
            return "a list"
        case _:
            return f"a {type(value).__name__}"


def _wrong(domain: InputDomain, value: object, label: str, at: At, hint: str) -> InputFault:
    message = f"{label} must be {describe_domain(domain)}, not {describe_value(value)}"
    return InputFault(at, WRONG, message, hint, is_of_type=domain.type is not InputType.ENUM)


def _nearest_option(text: str, domain: InputDomain) -> str:
    options = [option for option in domain.options if isinstance(option, str)]
    near = closest_match(text, options)
    return f"did you mean '{shortened(near, 40)}'?" if near else "choose one of them"


def _is_between(count: int, least: int | None, most: int | None) -> bool:
    return (least is None or count >= least) and (most is None or count <= most)


def _span(least: int | None, most: int | None, what: str) -> str:
    """Describe a range of counts, such as "at most 1 item" or "3 to 40 characters"."""
    if not least:
        return f"at most {_counted(most, what)}"
    if most is None:
        return f"at least {_counted(least, what)}"
    if least == most:
        return _counted(least, what)
    return f"{least} to {most} {what}s"


def _counted(count: int | None, what: str) -> str:
    ending = "" if count == 1 else "s"
    return f"{count} {what}{ending}"


def _listed(names: Sequence[str]) -> str:
    more = f" and {len(names) - 20} more" if len(names) > 20 else ""
    return ", ".join(f"'{shortened(name, 40)}'" for name in names[:20]) + more
