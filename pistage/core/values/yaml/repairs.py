"""Repairs of documents that strict YAML refuses or misreads: keys that are indented too far, and unquoted templates.

Each repair is a warning that says how to write it. A valid document is never changed.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from pistage.core.values.nodes import SourcePosition
from pistage.value import Frozen

_TEMPLATE = re.compile(r"\{\{.*?\}\}")


class RepairRemark(Frozen):
    """A warning about a document that can be read."""

    place: SourcePosition
    code: str
    message: str
    hint: str


class Repair(RepairRemark):
    """A warning with the change that makes the document valid.

    Either the rows from `first` to before `end` move left by `shift`, or `text` replaces the characters of row `first`
    from `start` to before `end`.
    """

    first: int
    end: int = 0
    shift: int = 0
    start: int = 0
    text: str | None = None


def deeper_keys(place: SourcePosition, key: str, rows: Sequence[str], *, first: int, end: int, shift: int) -> Repair:
    """The repair of keys below `- key: scalar` that are indented deeper than that key: they count as its siblings."""
    last = max(number for number in range(first, end) if _counts(rows[number])) + 1
    span = f"line {first + 1} is" if last == first + 1 else f"lines {first + 1} to {last} are"
    return Repair(
        place=place,
        code="deeper-keys",
        message=f"{span} indented deeper than '{key}' on line {place.line}; read as keys beside '{key}'",
        hint=f"indent them by {place.column - 1} spaces, as '{key}' is",
        first=first,
        end=end,
        shift=shift,
    )


def unquoted_template(place: SourcePosition, row: str, *, in_flow: bool) -> Repair | None:
    """The repair of a value that begins with an unquoted `{{`: it is a text up to the end of the row or the item.

    None if a template in it is not closed.
    """
    start = place.column - 1
    end = _value_end(row, start, in_flow)
    if end is None:
        return None
    value = row[start:end].rstrip()
    quoted = "'" + value.replace("'", "''") + "'"
    return Repair(
        place=place,
        code="unquoted-template",
        message=f"a value that begins with '{{{{' is a mapping to YAML; read as the text {value}",
        hint=f"put it in quotes: {quoted}",
        first=place.line - 1,
        start=start,
        end=start + len(value),
        text=quoted,
    )


def office_quotes(place: SourcePosition, text: str) -> RepairRemark:
    """The warning for a text that begins and ends with typographic quotes, which are part of it."""
    return RepairRemark(
        place=place,
        code="office-quotes",
        message=f"the quotes around this value are those of an office program ({text[0]}), and belong to the text",
        hint='write " in their place, or leave them out',
    )


def missing_blank(place: SourcePosition, key: str) -> RepairRemark:
    """The warning for `{a:1}`, which is a key without a value to YAML."""
    message = f"a blank is missing behind '{key}', so that this is a key without a value"
    return RepairRemark(place=place, code="missing-blank", message=message, hint="write one there")


def repaired(rows: Sequence[str], remarks: Sequence[RepairRemark]) -> str | None:
    """The text after repairs; None if there are none."""
    repairs = [one for one in remarks if isinstance(one, Repair)]
    if not repairs:
        return None
    rows = list(rows)
    for repair in sorted(repairs, key=lambda one: -one.start):  # from the right, so that positions stay valid
        if repair.text is not None:
            row = rows[repair.first]
            rows[repair.first] = row[: repair.start] + repair.text + row[repair.end :]
    for repair in repairs:
        if repair.text is None:
            for number in range(repair.first, repair.end):
                row = rows[number]
                rows[number] = row[min(repair.shift, len(row) - len(row.lstrip(" "))) :]
    return "\n".join(rows)


def _counts(row: str) -> bool:
    stripped = row.strip()
    return bool(stripped) and not stripped.startswith("#")


def _value_end(row: str, start: int, in_flow: bool) -> int | None:
    at = start
    while at < len(row):
        found = _TEMPLATE.match(row, at)
        if found:
            at = found.end()
        elif row.startswith("{{", at):
            return None
        elif (in_flow and row[at] in ",]}") or row.startswith(" #", at):
            return at
        else:
            at += 1
    return at
