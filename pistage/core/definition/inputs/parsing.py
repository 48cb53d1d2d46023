"""Parser for the `inputs` key of a pipeline file, which also validates each input's default and options.

An input's "domain" is its type together with its constraints. A `label` is the path of a key for messages, such as
`inputs.port`.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite
from typing import Final

from pistage.core import limits
from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, Schema, level_of, spellings_of
from pistage.core.definition.document.fields import (
    boolean_field,
    check_keys,
    count_field,
    describe_node,
    list_field,
    map_field,
    scalar_field,
    text_field,
    with_canonical_keys,
    wrong_kind,
)
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.inputs.checking import convert_input_value
from pistage.core.definition.inputs.declaration import Input, InputDomain, Inputs, InputType
from pistage.core.definition.templates.parameter_checks import check_names
from pistage.core.definition.templates.pattern import InputPattern, PatternError
from pistage.core.definition.templates.schedule_values import days_added_in, name_alone_in
from pistage.core.definition.templates.scope import Scope, ScopedParameter
from pistage.core.definition.templates.secret_values import FROM_SECRET, SecretText, stored_secret
from pistage.core.definition.templates.template import is_template
from pistage.core.definition.templates.values import Number, Value, value_of
from pistage.core.values.json_writer import dumps
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, is_null, shortened, text_values, walk_nodes
from pistage.core.values.scalars import ScalarKind
from pistage.errors import closest_match
from pistage.value import replace

#: Type names from other tools. Those in SAME_TYPES are accepted, and the others get a suggestion.
SAME_TYPES = {"choice": InputType.ENUM, "array": InputType.LIST}
_SUGGESTED_TYPES = {
    "text": "string",
    "str": "string",
    "int": "integer",
    "float": "number",
    "double": "number",
    "bool": "boolean",
    "select": "enum",
    "options": "enum",
    "sequence": "list",
}
_OF_NUMBERS = frozenset({"min", "max", "options"})
#: The keys specific to each type, in addition to the common keys.
KEYS_OF_TYPES: Mapping[InputType, frozenset[str]] = {
    InputType.STRING: frozenset({"pattern", "options", "min_length", "max_length"}),
    InputType.NUMBER: _OF_NUMBERS,
    InputType.INTEGER: _OF_NUMBERS,
    InputType.BOOLEAN: frozenset(),
    InputType.DATE: frozenset(),
    InputType.VERSION: frozenset(),
    InputType.ENUM: frozenset({"options"}),
    InputType.LIST: frozenset({"items", "min_items", "max_items"}),
}
_ALL_KEYS = frozenset().union(*KEYS_OF_TYPES.values())
_TYPES = [one.value for one in InputType]

#: The types of a single value, which are the types that a list's items can have.
_SINGLE: Final = [kind for kind in InputType if kind is not InputType.LIST]
_SINGLE_TYPE: Final = schemas.choice([*_SINGLE, *(other for other, same in SAME_TYPES.items() if same in _SINGLE)])
_CHARS: Final = schemas.count(limits.INPUT_VALUE_BYTES_MAX)
#: The keys that declare the items of a list. `INPUT` extends them. The `spellings` are the names from JSON Schema.
ITEMS: Final = level_of(
    "the items of an input",
    KeySpec("type", "The type of each item.", _SINGLE_TYPE, default="string", example="integer"),
    KeySpec("title", "The title in a form.", schemas.word(), example="Target"),
    KeySpec("description", "The help text in a form.", schemas.word(), example="Where to deploy."),
    KeySpec(
        "options",
        "The allowed values.",
        schemas.list_of(schemas.word(), least=1, most=limits.INPUT_OPTIONS_MAX),
        spellings=("enum",),
        example=["staging", "production"],
    ),
    KeySpec("pattern", "An RE2 expression that the value must match.", schemas.text(), example="^v[0-9]+$"),
    KeySpec("min", "The minimum value.", {"type": "number"}, spellings=("minimum",), example=1),
    KeySpec("max", "The maximum value.", {"type": "number"}, spellings=("maximum",), example=10),
    KeySpec("min_length", "The minimum length.", _CHARS, spellings=("minLength",), example=3),
    KeySpec("max_length", "The maximum length.", _CHARS, spellings=("maxLength",), example=40),
    KeySpec(
        "min_items",
        "The minimum number of items.",
        schemas.count(limits.INPUT_ITEMS_MAX),
        spellings=("minItems",),
        example=1,
    ),
    KeySpec(
        "max_items",
        "The maximum number of items.",
        schemas.count(limits.INPUT_ITEMS_MAX),
        spellings=("maxItems",),
        example=5,
    ),
    KeySpec("items", "", {}),  # known here only so that a nested list gets a specific error; `INPUT` redefines it
)
INPUT_SPELLINGS: Final = spellings_of(ITEMS.declared)


def _bounds_schema(kind: InputType) -> Schema:
    """Return a schema that rejects the constraint keys that do not apply to the type `kind`."""
    type_names = [kind, *(other for other, same in SAME_TYPES.items() if same is kind)]
    keys_of_other_types = _ALL_KEYS - KEYS_OF_TYPES[kind]
    spellings_by_key = {key: spellings for spellings in INPUT_SPELLINGS for key in spellings}
    # `is_kind` matches a declaration of this type. String is the default type, so its `type` may be null or missing.
    is_kind: Schema = {"properties": {"type": {"enum": [str(one) for one in type_names]}}}
    if kind is InputType.STRING:
        is_kind["properties"]["type"]["enum"].append(None)
    else:
        is_kind["required"] = ["type"]
    forbidden = [spelling for key in sorted(keys_of_other_types) for spelling in spellings_by_key.get(key, (key,))]
    needed = schemas.one_present(*spellings_by_key["options"]) if kind is InputType.ENUM else {}
    return {"if": is_kind, "then": schemas.none_of(forbidden, f"has no effect for the type {kind}") | needed}


_ITEM: Final = schemas.mapping(ITEMS) | {"allOf": [_bounds_schema(kind) for kind in _SINGLE]}
INPUT: Final = level_of(
    "an input",
    *ITEMS.declared,  # the later declarations of `type` and `items` replace those in here
    KeySpec(
        "type", "The type of the value.", schemas.choice([*InputType, *SAME_TYPES]), default="string", example="integer"
    ),
    KeySpec(
        "items",
        "The item type, or an input declaration for the items.",
        schemas.any_of(_SINGLE_TYPE, _ITEM),
        default="string",
        example="integer",
    ),
    KeySpec(
        "required",
        "Whether a value must be given. `manual`: only if a person starts the run.",
        schemas.any_of(schemas.boolean(), {"type": "string", "pattern": "^manual$"}),
        default=False,
        example=True,
    ),
    KeySpec("default", "The value if none is given.", {}, example="staging"),
    KeySpec(
        "secret", "Whether the value is encrypted, and masked in logs.", schemas.boolean(), default=False, example=True
    ),
)


def input_schema() -> Schema:
    """Return the JSON Schema of an input declaration. The valid constraints depend on the input's type."""
    return schemas.mapping(INPUT) | {"allOf": [_bounds_schema(kind) for kind in InputType]}


def inputs_field(
    report: DocumentReport,
    node: Node | None,
    with_: MapNode | None = None,
    *,
    what: str = "inputs",
    has_time: bool = False,
) -> Inputs | None:
    """Read the `inputs` key of a pipeline file, or return None if the key is absent or is not a mapping.

    An input must not have the same name as a parameter in `with_`, the file's `with` mapping. If `has_time` is set, an
    input's default may read `.schedule`, the date and time that the run is for, and `required` may be `manual`.

    A task's `outputs` have the same syntax, with their own naming rules. Pass `what="outputs"` to read those.
    """
    mapping = map_field(report, node, what, f"a mapping of {what} by name")
    if mapping is None:
        return None
    errors_before = report.lint_report.errors_count
    if len(mapping.entries) > limits.INPUTS_MAX:
        report.error(mapping, "too-many-inputs", f"there are more than {limits.INPUTS_MAX} {what}", "use a list")
        return Inputs(is_sound=False, place=mapping)
    unusable: frozenset[str] = frozenset()
    if what == "inputs":
        # `check_names` takes a scope, so build one with placeholder values. It returns the names that it rejected.
        scope = Scope({name: ScopedParameter("", what) for name in mapping.entries})
        unusable = check_names(scope, report, mapping)
    own_values = with_.entries if with_ else {}
    own_names = frozenset(name for name, item in own_values.items() if not is_null(item))
    if with_ is not None:
        _report_repeated_names(report, mapping, with_)
    entries = {name: _input(report, name, mapping, what, has_time) for name in mapping.entries if name not in unusable}
    is_sound = report.lint_report.errors_count == errors_before
    return Inputs(entries=entries, own_names=own_names, is_sound=is_sound, place=mapping)


def _report_repeated_names(report: DocumentReport, inputs: MapNode, with_: MapNode) -> None:
    for name in inputs.entries:
        if name in with_.entries:
            report.error(
                with_.keys[name],
                "repeated-name",
                f"'{shortened(name)}' is both in 'inputs' and in 'with'",
                f"keep the input, and move the value to its 'default': inputs.{shortened(name, 40)}.default",
            )


def _input(report: DocumentReport, name: str, mapping: MapNode, what: str, has_time: bool) -> Input:
    """Read the declaration of the input `name` in `mapping`. `what` and `has_time` are as for `inputs_field`."""
    node = mapping.entries[name]
    place = mapping.keys[name]
    label = f"{what}.{shortened(name, 40)}"
    if is_null(node):
        return Input(name=name, place=place)
    if not isinstance(node, MapNode):
        wrong_kind(report, node, label, "a mapping", _hint_for_non_mapping(node))
        return Input(name=name, place=place)
    node = with_canonical_keys(report, node, INPUT_SPELLINGS)
    check_keys(report, node, INPUT)
    domain = _domain(report, node, label)
    is_secret = boolean_field(report, node.get("secret"), f"{label}.secret")
    # A default is one of three kinds: a field of `.schedule`, a literal value, or a stored secret (read further down).
    schedule_field = name_alone_in(node.get("default")) if has_time else ""  # "date" for `{{ .schedule.date }}`
    default = None
    if domain is not None and not is_secret and not schedule_field:
        default = _default(report, node.get("default"), domain, label)
    required = node.get("required")
    is_manual = has_time and isinstance(required, ScalarNode) and required.text == "manual"
    is_required = not is_manual and _read_required(report, node, label)
    if is_secret:
        default = _default_of_secret(report, node.get("default"), label)
        _check_type_of_secret(report, node, domain, label)
    has_default = default is not None or bool(schedule_field)
    return Input(
        name=name,
        domain=domain or InputDomain(),
        is_secret=is_secret,
        is_required=is_required and not has_default,
        is_required_if_manual=is_manual,
        of_schedule=schedule_field,
        days_added=days_added_in(node.get("default")),
        default=default,
        title=scalar_field(report, node.get("title"), f"{label}.title") or "",
        description=scalar_field(report, node.get("description"), f"{label}.description") or "",
        declared=_domain_as_json(node),
        place=place,
    )


def _read_required(report: DocumentReport, node: MapNode, label: str) -> bool:
    """Read the boolean `required` of an input, and report it if a default makes it pointless."""
    is_required = boolean_field(report, node.get("required"), f"{label}.required")
    if is_required and node.get("default") is not None:
        report.slip(
            node.keys["required"],
            "conflicting-keys",
            f"{label} is 'required', but its default makes it optional",
            "remove one of them",
            effect="",
        )
    return is_required


def _check_type_of_secret(report: DocumentReport, node: MapNode, domain: InputDomain | None, label: str) -> None:
    if domain is not None and domain.type is not InputType.STRING:
        message = f"{label} is secret, so it must be a string"
        report.error(node.entries["type"], "wrong-kind", message, "remove 'type'")


def _domain_as_json(node: MapNode) -> str:
    """Return an input's `type` and its constraint keys, such as `min`, as a JSON object."""
    return dumps({key: value_of(item) for key, item in node.entries.items() if key in {"type", *_ALL_KEYS}})


def _hint_for_non_mapping(node: Node) -> str:
    """Return the hint for an input that is declared with a bare type name, a bare value or a list."""
    if not isinstance(node, ScalarNode):
        return "give it 'type', 'default', 'description' and so on"
    if node.text in _TYPES or node.text in SAME_TYPES:
        return f"write {{type: {node.text}}}"
    return f"write {{default: {shortened(node.text, 40)}}}"


# --- types and constraints ---


def _domain(report: DocumentReport, node: MapNode, label: str, *, of_items: bool = False) -> InputDomain | None:
    """Read the type and constraints of an input or list item. Return None if the type is invalid."""
    type_ = _type_of(report, node, label)
    if type_ is None:
        return None
    if of_items and type_ is InputType.LIST:
        report.error(node.entries["type"], "wrong-kind", f"{label} cannot be nested lists", "use a list of strings")
        return None
    own_keys = KEYS_OF_TYPES[type_]
    keys_of_other_types = _ALL_KEYS - own_keys
    for key in node.keys.keys() & keys_of_other_types:
        if node.get(key) is not None:
            _report_without_effect(report, node, key, type_, label)
    domain = InputDomain(type=type_)
    match type_:
        case InputType.LIST:
            low, high = _counts(report, node, label, "items", limits.INPUT_ITEMS_MAX)
            return replace(domain, items=_items(report, node.get("items"), label), length_min=low, length_max=high)
        case InputType.NUMBER | InputType.INTEGER:
            least, most = (_bound(report, node.get(key), f"{label}.{key}", type_) for key in ("min", "max"))
            if least is not None and most is not None and least.value > most.value:
                _report_crossed_bounds(report, node, label, "min", "max")
            domain = replace(domain, least=least, most=most)
        case InputType.STRING:
            low, high = _counts(report, node, label, "length", limits.INPUT_VALUE_BYTES_MAX)
            pattern = _pattern(report, node.get("pattern"), f"{label}.pattern")
            domain = replace(domain, pattern=pattern, length_min=low, length_max=high)
        case InputType.ENUM if node.get("options") is None:
            at = node.keys.get("type") or node
            report.error(at, "no-options", f"{label} is an enum without 'options'", "give it 'options: [a, b]'")
    if "options" not in own_keys:
        return domain
    return replace(domain, options=_options(report, node, domain, label))


def _type_of(report: DocumentReport, node: MapNode, label: str) -> InputType | None:
    item = node.get("type")
    if item is None:
        return InputType.STRING
    if isinstance(item, ScalarNode):
        if item.text in _TYPES:
            return InputType(item.text)
        if item.text in SAME_TYPES:
            return SAME_TYPES[item.text]
    word = item.text[:60].lower() if isinstance(item, ScalarNode) else ""
    near = _SUGGESTED_TYPES.get(word) or closest_match(word, _TYPES)
    expected = f"{', '.join(_TYPES[:-1])} or {_TYPES[-1]}"
    wrong_kind(report, item, f"{label}.type", expected, f"did you mean '{near}'?" if near else "write one of them")
    return None


def _report_without_effect(report: DocumentReport, node: MapNode, key: str, type_: InputType, label: str) -> None:
    """Report a constraint that has no effect on the input's type, such as `min` on a string.

    This is an error, because the input would accept values that its author meant to exclude.
    """
    own = KEYS_OF_TYPES[type_]
    article = "an" if type_.value[0] in "aeiou" else "a"
    twins = {"min": ("min_length", "min_items"), "max": ("max_length", "max_items")}
    near = [other for other in twins.get(key, ()) if other in own]
    if near:
        hint = f"did you mean '{near[0]}'?"
    elif type_ is InputType.LIST and key in {"pattern", "options", "min", "max", "min_length", "max_length"}:
        hint = f"put it under 'items', so that it applies to each item: items: {{{key}: …}}"
    elif type_ is InputType.STRING and key in {"items", "min_items", "max_items"}:
        hint = "write 'type: list'"
    else:
        hint = f"{article} {type_} accepts {', '.join(sorted(own))}" if own else f"{article} {type_} has no constraints"
    report.error(node.keys[key], "no-effect", f"'{node.keys[key].text}' has no effect for {article} {type_}", hint)


def _items(report: DocumentReport, node: Node | None, label: str) -> InputDomain:
    """Read the `items` of a list input: a type name such as `integer`, or a mapping like that of an input."""
    if node is None:
        return InputDomain()
    if isinstance(node, ScalarNode):
        # `items: integer` is short for `items: {type: integer}`.
        entry = {"type": node}
        node = MapNode(entries=dict(entry), keys=dict(entry), line=node.line, column=node.column, path=node.path)
    mapping = map_field(report, node, f"{label}.items", "a type or a mapping")
    if mapping is None:
        return InputDomain()
    mapping = with_canonical_keys(report, mapping, INPUT_SPELLINGS)
    check_keys(report, mapping, ITEMS)
    return _domain(report, mapping, f"{label}.items", of_items=True) or InputDomain()


def _counts(report: DocumentReport, node: MapNode, label: str, what: str, most: int) -> tuple[int | None, int | None]:
    """Read the keys `min_WHAT` and `max_WHAT`, each of which may be at most `most`."""
    keys = (f"min_{what}", f"max_{what}")
    low, high = (count_field(report, node.get(key), f"{label}.{key}", most) for key in keys)
    if low is not None and high is not None and low > high:
        _report_crossed_bounds(report, node, label, *keys)
    return low, high


def _report_crossed_bounds(report: DocumentReport, node: MapNode, label: str, low: str, high: str) -> None:
    report.error(
        node.entries[low], "crossed", f"{label}.{low} is more than {label}.{high}", "no value can satisfy both"
    )


def _bound(report: DocumentReport, node: Node | None, label: str, type_: InputType) -> Number | None:
    if node is None:
        return None
    if isinstance(node, ScalarNode) and node.kind in (ScalarKind.INTEGER, ScalarKind.FLOAT):
        number = Number(node.text)
        if isfinite(float(number.value)) and (type_ is InputType.NUMBER or float(number.value).is_integer()):
            return number
    wrong_kind(report, node, label, "an integer" if type_ is InputType.INTEGER else "a number", "write it in digits")
    return None


def _pattern(report: DocumentReport, node: Node | None, label: str) -> InputPattern | None:
    text = text_field(report, node, label)
    if text is None or node is None:
        return None
    try:
        return InputPattern(text)
    except PatternError as error:
        report.error(node, "bad-pattern", f"{label} {error.message}", error.hint)
        return None


def _options(report: DocumentReport, node: MapNode, domain: InputDomain, label: str) -> tuple[Value, ...]:
    """Read the `options` of an input. Each must satisfy the input's other constraints."""
    item = node.get("options")
    if item is None:
        return ()
    label = f"{label}.{node.keys['options'].text}"
    options = list_field(report, item, label, "a list of values")
    if not options and isinstance(item, ListNode):
        report.error(item, "empty", f"{label} is empty", "give it a value, or remove it")
    if len(options) > limits.INPUT_OPTIONS_MAX:
        report.error(
            item, "too-many-options", f"{label} has more than {limits.INPUT_OPTIONS_MAX} items", "use a pattern"
        )
        return ()
    found: dict[object, Value] = {}
    for option in options:
        if not isinstance(option, ScalarNode) or is_null(option):
            wrong_kind(report, option, f"an item of {label}", "a single value", "write one string, number or boolean")
            continue
        value, faults = convert_input_value(domain, value_of(option), f"an item of {label}")
        for fault in faults:
            report.error(option, "bad-option", fault.message, fault.hint)
        if faults:
            continue
        key = value.value if isinstance(value, Number) else value  # so that 1 and 1.0 count as the same option
        if key in found:
            report.error(
                option, "repeated-option", f"{describe_node(option)} appears twice in {label}", "keep one of them"
            )
        else:
            found[key] = value
    return tuple(found.values())


# --- defaults ---


def _default(report: DocumentReport, node: Node | None, domain: InputDomain, label: str) -> Value:
    """Read a literal default and convert it to the input's type. Return None if it is absent or invalid."""
    if node is None:
        return None
    for scalar in walk_nodes(node):
        if isinstance(scalar, ScalarNode) and scalar.kind is ScalarKind.TEXT and is_template(scalar.text):
            report.slip(
                scalar,
                "literal-template",
                f"{label}.default is used literally: the template in it is not rendered",
                "define computed values in 'with', where templates can use the inputs",
                effect="",
            )
    value, faults = convert_input_value(domain, value_of(node), f"{label}.default")
    for fault in faults:
        report.error(_item_at(node, fault.at), "bad-default", fault.message, fault.hint)
    return None if faults else value


def _default_of_secret(report: DocumentReport, node: Node | None, label: str) -> SecretText | None:
    if node is None:
        return None
    found = stored_secret(text_values(node))
    if found is None:
        message = f"{label} is secret, but anyone who can see the pipeline could read this default"
        report.error(node, "secret-value", message, f"name a stored secret: {{{FROM_SECRET}: NAME}}")
    return found


def _item_at(node: Node, at: tuple[str | int, ...]) -> Node:
    """Return the list item at the path `at` of an `InputFault`, or the last node that the path can reach."""
    for part in at:
        if not isinstance(node, ListNode) or not isinstance(part, int):
            break
        node = node.items[part]
    return node
