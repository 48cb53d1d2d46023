"""Reader for `agent`, the label constraints that select the agent for a task."""

from __future__ import annotations

from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import Schema
from pistage.core.definition.document.fields import text_field, wrong_kind
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.units import LABEL, constraint_of, constraints_in, is_label, is_label_value
from pistage.core.definition.templates.runtime_expressions import RuntimeString, runtime_structure
from pistage.core.plans.plan import Constraint
from pistage.core.plans.runtime_expressions import LateText
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, is_true, shortened, walk_nodes
from pistage.core.values.scalars import ScalarKind
from pistage.value import Frozen


class RuntimeConstraint(Frozen, kw_only=False):
    """A requirement on an agent's labels that is written as a template and evaluated during the run, for example from a
    matrix value.

    If `label` is set, the template gives the required value of that label. Otherwise it gives complete constraints,
    such as `gpu=true`. `late` holds the template, with the data that is needed to evaluate it.
    """

    label: str
    late: LateText


def agent_schema() -> Schema:
    value = schemas.any_of(schemas.word(), schemas.list_of(schemas.word()))
    mapping = schemas.map_of(schemas.absent_or(value), names=LABEL)
    return schemas.any_of(schemas.text(), schemas.list_of(schemas.any_of(schemas.text(), mapping)), mapping)


def constraints_field(report: DocumentReport, node: Node | None) -> tuple[Constraint | RuntimeConstraint, ...] | None:
    """Read agent label constraints, written as a string, a list of strings, or a mapping of labels to values."""
    match node:
        case None:
            return None
        case ScalarNode(text=RuntimeString() as template):
            return (RuntimeConstraint(label="", late=template.late),)
        case MapNode():
            return tuple(filter(None, (_constraint_of_entry(report, node, key) for key in node.entries)))
        case ListNode():
            of_items = [constraints_field(report, item) or () for item in node.items]
            return tuple(constraint for constraints in of_items for constraint in constraints)
        case ScalarNode():
            text = text_field(report, node, "agent")
            return tuple(filter(None, (_parse_selector(report, node, part) for part in constraints_in(text or ""))))


def _parse_selector(report: DocumentReport, node: Node, text: str) -> Constraint | None:
    constraint = constraint_of(text)
    if constraint is None:
        report.error(
            node,
            "bad-label",
            f"'{shortened(text)}' is not a valid agent label selector",
            "write gpu=true, zone in [a, b], disk!=hdd, !spot or ssd",
        )
    return constraint


def _constraint_of_entry(report: DocumentReport, node: MapNode, key: str) -> Constraint | RuntimeConstraint | None:
    """Read one `label: value` entry. A null value only requires the label, and a list accepts any of its values."""
    item = node.entries[key]
    if not is_label(key):
        report.error(
            node.keys[key],
            "bad-label",
            f"'{shortened(key)}' is not a valid label",
            "use letters, digits, '.', '_', '-', '/'",
        )
        return None
    if isinstance(item, ScalarNode) and item.kind is ScalarKind.NULL:
        return Constraint(key=key, operator="present")
    if isinstance(item, ScalarNode) and isinstance(item.text, RuntimeString):
        return RuntimeConstraint(key, item.text.late)
    # An unknown value is a template that could not be rendered because a parameter is missing. It cannot be checked.
    if any(isinstance(one, ScalarNode) and one.is_unknown for one in walk_nodes(item)):
        return None
    values = []
    for value in item.items if isinstance(item, ListNode) else (item,):
        text = _label_value(value)
        if text is None:
            wrong_kind(
                report, value, f"the label '{key}'", "a plain value or a list of them", "for example, write gpu: true"
            )
            return None
        values.append(text)
    return _one_of(key, values)


def _one_of(label: str, values: list[str]) -> Constraint | RuntimeConstraint | None:
    """Require one of `values`. If any of them is a runtime expression, the whole list is evaluated during the run."""
    if (template := runtime_structure(values)) is not None:
        return RuntimeConstraint(label, template.late)
    return Constraint(key=label, operator="in", values=tuple(values)) if values else None


def _label_value(node: Node) -> str | None:
    if not isinstance(node, ScalarNode):
        return None
    text = node.text
    if node.kind is ScalarKind.BOOLEAN:
        text = "true" if is_true(node) else "false"
    return text if isinstance(text, RuntimeString) or is_label_value(text) else None
