"""Reader for `approve` (manual approvals), and validation of the inputs that an approver enters."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final

from pistage.core import limits
from pistage.core.approvals import APPROVERS, is_approver
from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, Schema, level_of
from pistage.core.definition.document.fields import (
    boolean_field,
    measure_field,
    text_field,
    unknown_keys_in,
    wrong_kind,
)
from pistage.core.definition.document.findings import DocumentReport, LintReport
from pistage.core.definition.document.unknown_keys import explain_unknown_key
from pistage.core.definition.inputs import Inputs, check_inputs, inputs_field
from pistage.core.definition.inputs.checking import MISSING
from pistage.core.definition.inputs.declaration import InputType
from pistage.core.definition.templates.runtime_expressions import MATRIX, RuntimeString, paths_read_by
from pistage.core.definition.templates.values import Fuel, text_of, value_of
from pistage.core.plans.approvals import Approval
from pistage.core.values.durations import DURATION, seconds_of
from pistage.core.values.json_reader import read_json
from pistage.core.values.json_writer import dumps
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, is_true, shortened
from pistage.core.values.scalars import ScalarKind
from pistage.errors import Code, PistageError

_NAME: Final = re.compile(r"[A-Za-z][A-Za-z0-9_]{0,99}")  # the name becomes part of an environment variable name
_TIMEOUT: Final[Schema] = {
    "type": ["string", "number"],
    "exclusiveMinimum": 0,
    "maximum": limits.APPROVAL_TIMEOUT_MAX_S,
    "pattern": rf"^\s*(?:{DURATION})\s*$",
}
APPROVE: Final = level_of(
    "an approval",
    KeySpec(
        "by",
        "Approvers: users, role:ROLE, group:GROUP.",
        schemas.texts(),
        default_text="the `runner` role",
        example=["ada", "role:admin"],
    ),
    KeySpec(
        "self", "Whether the user who started the run may approve.", schemas.boolean(), default=False, example=True
    ),
    KeySpec("message", "The message for approvers.", schemas.text(), example="Deploy to production?"),
    KeySpec("timeout", "How long the task waits, up to 90d.", _TIMEOUT, default="7d", example="2d"),
    KeySpec(
        "inputs",
        "Values that the approver enters; steps read $APPROVAL_NAME.",
        schemas.map_of(schemas.refer("input")),
        example={"ticket": {"required": True}},
    ),
)


def approve_schema() -> Schema:
    return schemas.any_of(schemas.boolean(), schemas.mapping(APPROVE))


def approval_field(report: DocumentReport, node: Node | None, render: Callable[[Node], Node | None]) -> Approval | None:
    """Read the approval that a task requires. Its message may be a runtime expression.

    Templates are rendered only in the message, because the user who starts a run must not be able to choose its
    approvers.
    """
    if node is None:
        return None
    if isinstance(node, ScalarNode) and node.kind is ScalarKind.BOOLEAN:
        return Approval() if is_true(node) else None
    if not isinstance(node, MapNode):
        wrong_kind(report, node, "approve", "true or a mapping", "for example, write approve: {by: [ada, role:admin]}")
        return None
    _check_keys(report, node)
    message = node.get("message")
    return Approval(
        by=_approvers(report, node),
        allows_self=boolean_field(report, node.get("self"), "approve.self"),
        message=_message(report, None if message is None else render(message)),
        timeout_s=_timeout_s(report, node.get("timeout")) or limits.APPROVAL_TIMEOUT_DEFAULT_S,
        inputs=_declared(report, node.get("inputs")),
    )


def _check_keys(report: DocumentReport, node: MapNode) -> None:
    """Report every unknown key as an error, since it may have been meant to restrict who can approve."""
    for key in unknown_keys_in(node, APPROVE)[: limits.FINDINGS_MAX]:
        message = f"the key '{shortened(key)}' is not recognized in {APPROVE.what}"
        report.error(node.keys[key], "unknown-key", message, explain_unknown_key(key, APPROVE).hint)


def _approvers(report: DocumentReport, approve: MapNode) -> tuple[str, ...]:
    node = approve.get("by")
    single = () if node is None else (node,)
    items = node.items if isinstance(node, ListNode) else single
    if "by" in approve.entries and not 0 < len(items) <= limits.APPROVERS_MAX:
        message = f"approve.by must have 1 to {limits.APPROVERS_MAX} items, not {len(items)}"
        report.error(approve.keys["by"], "bad-approver", message, "name a role or a group, or remove 'by'")
        return ()
    found = []
    for item in items:
        if isinstance(item, ScalarNode) and item.kind is not ScalarKind.NULL and is_approver(item.text):
            found.append(item.text)
        else:
            wrong_kind(report, item, "an item of approve.by", APPROVERS, "write it without spaces or templates")
    return tuple(dict.fromkeys(found))


def _message(report: DocumentReport, node: Node | None) -> str:
    if isinstance(node, ScalarNode) and node.kind is ScalarKind.TEXT and not node.text.strip():
        return ""  # a template may render to nothing
    text = text_field(report, node, "approve.message") or ""
    if node is None or not isinstance(text, RuntimeString):
        return text
    read_paths = paths_read_by(text.late)  # `late` is the runtime expression, which may read paths like `.matrix.os`
    if any(path[0] == MATRIX for path in read_paths):
        report.error(
            node, "late-value", "all matrix jobs share one approval, so its message cannot use '.matrix'", "remove it"
        )
    return text


def _timeout_s(report: DocumentReport, node: Node | None) -> float | None:
    def parse(text: str) -> float | None:
        seconds = seconds_of(text)
        return seconds if seconds is not None and 0 < seconds <= limits.APPROVAL_TIMEOUT_MAX_S else None

    return measure_field(report, node, "approve.timeout", parse, expected="a duration up to 90d", sample="12h")


def _declared(report: DocumentReport, node: Node | None) -> str:
    """Validate `approve.inputs`, and return the declaration as JSON, for `declared_inputs` to parse."""
    inputs = inputs_field(report, node)
    if node is None or inputs is None or not inputs.is_sound:
        return "{}"
    for name, one in inputs.entries.items():
        if not _NAME.fullmatch(name):
            message = f"'{shortened(name)}' is not a valid name for an approval input"
            report.error(one.place, "bad-name", message, "use letters, digits and '_', starting with a letter")
        if one.is_secret:
            message = f"'{shortened(name)}' is secret, but anyone who can see a run can read the inputs of an approval"
            report.error(one.place, "secret-value", message, "store it with pistage secret set NAME --approved-by WHO")
    return dumps(value_of(node))


# --- values entered by approvers ---


def declared_inputs(text: str) -> Inputs:
    """Parse the JSON in `Approval.inputs`, which was already validated during planning."""
    return inputs_field(LintReport(is_stored=True).for_document(), read_json(text)) or Inputs()


def checked_inputs(declared: Inputs, given: Mapping[str, object], bytes_max: int) -> dict[str, str]:
    """Validate an approver's values, and return a string for each declared input ("" if it has no value).

    Raise PistageError `invalid` with the errors.
    """
    checked = check_inputs(declared, given, whose=" of the approval")
    if checked.faults:
        message = "; ".join(one.message for one in checked.faults[:5])
        missing = [one.at[0] for one in checked.faults if one.code == MISSING]  # `at` starts with the input's name
        first = checked.faults[0]
        domain = declared.entries[str(first.at[0])].domain if first.code == MISSING else None
        # An input's `domain` describes its valid values. A missing input that accepts any string needs no hint.
        takes_any_string = domain and domain.type is InputType.STRING and not domain.options
        hint = None if takes_any_string else first.hint
        raise PistageError(Code.INVALID, message, hint=hint, details={"missing_inputs": missing})
    fuel = Fuel()  # a budget that limits the total work of converting the values to strings
    texts = {name: text_of(checked.values.get(name, ""), fuel) for name in declared.entries}
    size = sum(len(f"{name}{text}".encode()) for name, text in texts.items())
    if size > bytes_max:
        message = f"the inputs of the approval have {size} bytes; the limit for this task is {bytes_max}"
        raise PistageError(Code.INVALID, message, hint="give shorter values")
    return texts
