"""Task outputs: values that steps write to files in `$PISTAGE_OUTPUTS` for later tasks to read.

Outputs are declared like inputs. The agent validates the files against the declaration in the plan.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pistage.core import limits
from pistage.core.definition.document.fields import text_field, wrong_kind
from pistage.core.definition.document.findings import DocumentReport, LintReport
from pistage.core.definition.inputs import Input, InputDomain, InputType, convert_input_value, inputs_field
from pistage.core.definition.readers.matrix import VALUE_KINDS, is_matrix_value
from pistage.core.definition.templates.values import Fuel, Value, json_of, value_of
from pistage.core.plans.env_files import NAME, text_of
from pistage.core.plans.runtime_expressions import Output
from pistage.core.values.json_reader import read_json
from pistage.core.values.json_writer import dumps
from pistage.core.values.nodes import (
    ListNode,
    MapNode,
    Node,
    ScalarNode,
    SourcePosition,
    UnreadableError,
    is_null,
    shortened,
)
from pistage.core.values.parameters import loads
from pistage.value import Frozen


def outputs_field(report: DocumentReport, node: Node | None) -> tuple[Output, ...]:
    """Read a task's `outputs`: a list of names, or a mapping of names to declarations like those of inputs."""
    if node is None:
        return ()
    if isinstance(node, ListNode):
        names = [item for item in node.items if text_field(report, item, "an output") is not None]
        found = {item.text: item for item in names if isinstance(item, ScalarNode)}
        return tuple(Output(name=name) for name, item in found.items() if _is_name(report, item, name))
    if not isinstance(node, MapNode):
        wrong_kind(report, node, "outputs", "a list of names, or a mapping", "for example, write [version]")
        return ()
    for name, item in node.entries.items():
        if isinstance(item, MapNode) and "required" in item.entries:
            message = f"'required' has no effect for the output '{shortened(name, 40)}'"
            report.error(
                item.keys["required"], "no-effect", message, "remove it: an output without a 'default' is required"
            )
    usable = [name for name in node.entries if _is_name(report, node.keys[name], name)]
    inputs = inputs_field(report, node, what="outputs")
    if inputs is None or not inputs.is_sound:
        return ()
    return tuple(Output(name=name, declared=_declared(node.entries[name])) for name in usable)


def _declared(node: Node) -> str:
    """Return an output's declaration as JSON, the form in which the plan stores it."""
    return "{}" if is_null(node) else dumps(value_of(node))


def _is_name(report: DocumentReport, at: SourcePosition, name: str) -> bool:
    if NAME.fullmatch(name):
        return True
    message = f"'{shortened(name)}' is not a valid output name"
    report.error(at, "bad-name", message, "use letters, digits and '_', starting with a letter")
    return False


# --- output values ---


class OutputValues(Frozen):
    """The valid output values of a task as a JSON object, and the errors for the invalid ones."""

    text: str
    problems: tuple[str, ...]


def values_in(outputs: Sequence[Output], files: Mapping[str, bytes]) -> OutputValues:
    """Parse and validate the contents of a task's output files. An output without a file takes its default."""
    values: dict[str, Value] = {}
    problems = []
    for one in outputs:
        try:
            values[one.name] = _value(one, files.get(one.name))
        except ValueError as error:
            problems.append(str(error))
    size = sum(len(files.get(one.name, b"")) for one in outputs)
    if not problems and size > limits.OUTPUTS_BYTES_MAX:
        problem = f"its outputs have {size} bytes; the limit is {limits.OUTPUTS_BYTES_MAX}: pass large data in files"
        return OutputValues(text="{}", problems=(problem,))
    undeclared = sorted(files.keys() - {one.name for one in outputs})
    if problems and undeclared:  # one of them may be a misspelled output
        problems.append(f"there are files for {', '.join(shortened(name, 40) for name in undeclared[:10])}")
    return OutputValues(text=json_of(values, Fuel()), problems=tuple(problems))


def with_defaults(outputs: Sequence[Output], text: str) -> dict[str, Value]:
    """Parse the JSON output values of a task, and add the defaults of the missing outputs."""
    defaults: dict[str, Value] = {}
    for output in outputs:
        default = input_of(output).default
        if default is not None:
            defaults[output.name] = default
    return {**defaults, **loads(text)}


def _value(output: Output, data: bytes | None) -> Value:
    declared = input_of(output)
    label = f"the output '{output.name}'"
    if data is None:
        if declared.default is None:
            raise ValueError(f"{label} is missing: a step must write it to $PISTAGE_OUTPUTS/{output.name}")
        return declared.default
    parsed = _parsed(declared.domain, text_of(data, label))
    # A list may contain mappings ("records") only if its declaration does not constrain the items.
    takes_records = declared.domain.items in (None, InputDomain())
    if takes_records and isinstance(parsed, list) and any(isinstance(one, Mapping) for one in parsed):
        return _records(declared.domain, parsed, label)
    return _converted(declared.domain, parsed, label)


def _records(domain: InputDomain, items: list[Value], label: str) -> Value:
    """Validate a list with mappings, such as `[{"os": "linux"}]`, which follows the rules of a list in a `matrix`."""
    # The rules for inputs allow no mappings in a list. To check the list's length and size, pass each item as JSON.
    _converted(domain, list(map(dumps, items)), label)
    for number, item in enumerate(items, 1):
        fields = item if isinstance(item, Mapping) else {}
        nulls = [name for name, value in fields.items() if value is None]
        if nulls:
            field = f"the field '{shortened(nulls[0], 40)}' in item {number} of {label}"
            raise ValueError(f'{field} is null: write a value, such as "", or omit the field')
        if not is_matrix_value(item):
            raise ValueError(f"item {number} of {label} must be {VALUE_KINDS}; names have letters, digits and '_'")
        for one in item.values() if isinstance(item, Mapping) else [item]:
            _converted(InputDomain(), one, f"item {number} of {label}")
    return items


def _converted(domain: InputDomain, parsed: object, label: str) -> Value:
    """Convert a value to the type that `domain` declares. Raise ValueError if it breaks one of the domain's rules."""
    value, faults = convert_input_value(domain, parsed, label)
    if faults:
        raise ValueError("; ".join(fault.message for fault in faults[:3]))
    return value


def _parsed(domain: InputDomain, text: str) -> object:
    """Parse the content of an output file. A list is either JSON or has one item per line."""
    if domain.type is not InputType.LIST:
        return text
    if text.lstrip().startswith("["):
        try:
            value = loads(text, has_constants=False)
        except UnreadableError:
            value = None
        if isinstance(value, list):
            return value
    return [line for line in text.replace("\r\n", "\n").split("\n") if line]


def input_of(output: Output) -> Input:
    """Parse an output's declaration from the plan, which was already validated during planning."""
    report = LintReport(is_stored=True).for_document()
    node = read_json(f'{{"{output.name}": {output.declared}}}')
    assert isinstance(node, MapNode), "the node must be a mapping"
    inputs = inputs_field(report, node, what="outputs")
    return Input(name=output.name) if inputs is None else inputs.entries.get(output.name, Input(name=output.name))
