"""Reader for environment variables. A pipeline file cannot set those that start with PISTAGE_."""

from __future__ import annotations

from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import Schema
from pistage.core.definition.document.fields import map_field, scalar_field
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.units import VARIABLE, is_environment_name
from pistage.core.values.nodes import Node, SourcePosition, is_null, shortened

RESERVED = "PISTAGE_"  # only Pistage sets these, so that programs can trust them


def variables_schema(value: Schema | None = None) -> Schema:
    """Return the schema of a mapping of environment variables, excluding the names reserved for Pistage."""
    # JSON Schema patterns have no flag to ignore case, so spell it out: `[Pp][Ii][Ss]…`.
    reserved = "".join(f"[{char}{char.lower()}]" if char.isalpha() else char for char in RESERVED)
    return schemas.map_of(schemas.absent_or(value or schemas.word()), names=f"(?!{reserved}){VARIABLE}")


def environment_field(report: DocumentReport, node: Node | None, label: str) -> dict[str, str]:
    """Read a mapping of environment variables to scalar values. Null values are skipped."""
    hint = f"write {label}: {{NAME: value}}"
    mapping = map_field(report, node, label, "a mapping of variables to values", hint)
    if mapping is None:
        return {}
    found: dict[str, str] = {}
    for name, item in mapping.entries.items():
        if not is_variable(report, mapping.keys[name], name) or is_null(item):
            continue
        value = scalar_field(report, item, f"the variable {shortened(name)}")
        if value is not None:
            found[name] = value
    return found


def is_variable(report: DocumentReport, at: SourcePosition, name: str) -> bool:
    """Return whether a pipeline file may set the variable `name`. If not, report the reason."""
    if name.upper().startswith(RESERVED):
        report.error(
            at,
            "reserved-variable",
            f"the variable '{shortened(name)}' is reserved: names that start with {RESERVED} are set by Pistage",
            "choose another name",
        )
        return False
    if not is_environment_name(name):
        report.error(
            at,
            "bad-variable",
            f"'{shortened(name)}' is not a valid variable name",
            "use letters, digits, '_', '.' and '-', starting with a letter or '_'",
        )
        return False
    return True
