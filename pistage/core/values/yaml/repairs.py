"""Repairs for common mistakes that strict YAML rejects or misreads: over-indented keys and unquoted templates.

Each repair produces a warning that shows the correct form. A valid document is never changed.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from pistage.core.values.nodes import SourcePosition
from pistage.value import Frozen

_TEMPLATE = re.compile(r"\{\{.*?\}\}")


class RepairRemark(Frozen):
    """A warning about a YAML document that could still be parsed."""

    place: SourcePosition
    code: str
    message: str
    hint: str
    is_misread: bool = False  # the document does not say what its author meant, and nothing repairs that


class Repair(RepairRemark):
    """A warning about a mistake in a YAML document, together with the edit that corrects it.

    Lines and characters count from 0. The edit has one of two forms:

    - Dedent, if `text` is None: the lines from `first` up to `end` (exclusive) move left by `shift` characters.
    - Replace: `text` replaces the characters from `start` up to `end` (exclusive) in line `first`.
    """

    first: int  # a line, in both forms
    end: int = 0  # a line for a dedent, and a character for a replacement
    shift: int = 0  # only for a dedent
    start: int = 0  # only for a replacement
    text: str | None = None


def deeper_keys(place: SourcePosition, key: str, rows: Sequence[str], *, first: int, end: int, shift: int) -> Repair:
    """Build the warning and the edit for YAML keys that are indented too deep below a list item `- key: value`.

    The edit moves them left, so that they become siblings of that key.
    """
    # `first` and `end` are indexes of `rows`, but messages count lines from 1.
    first_line = first + 1
    last_line = max(number for number in range(first, end) if _has_content(rows[number])) + 1
    span = f"line {first_line} is" if last_line == first_line else f"lines {first_line} to {last_line} are"
    return Repair(
        place=place,
        code="deeper-keys",
        message=f"{span} indented deeper than '{key}' on line {place.line}; treated as siblings of '{key}'",
        hint=f"indent them by {place.column - 1} spaces, as '{key}' is",
        first=first,
        end=end,
        shift=shift,
    )


def unquoted_template(place: SourcePosition, row: str, *, in_flow: bool) -> Repair | None:
    """Build the warning and the edit that put quotes around a YAML value that starts with an unquoted `{{`.

    The value extends to the end of the line or, inside `[...]` or `{...}`, to the end of the item. Return None if a
    template in it is unclosed.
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
        message=f"YAML reads a value that starts with '{{{{' as a mapping; treated as the string {value}",
        hint=f"put it in quotes: {quoted}",
        first=place.line - 1,
        start=start,
        end=start + len(value),
        text=quoted,
    )


def office_quotes(place: SourcePosition, text: str) -> RepairRemark:
    """Build the warning for a string in typographic quotes, which YAML treats as part of the string."""
    return RepairRemark(
        place=place,
        code="office-quotes",
        message=f"this value is in typographic quotes ({text[0]}), which become part of the string",
        hint='replace them with ", or remove them; to keep them, put straight quotes around the value',
        is_misread=True,
    )


def missing_blank(place: SourcePosition, key: str) -> RepairRemark:
    """Build the warning for `{a:1}`, which YAML reads as a key without a value."""
    message = f"a space is missing after '{key}', so this is a key without a value"
    return RepairRemark(place=place, code="missing-blank", message=message, hint="add a space", is_misread=True)


def repaired(rows: Sequence[str], remarks: Sequence[RepairRemark]) -> str | None:
    """Return the YAML source with the parser's automatic corrections applied, or None if there are none.

    `rows` holds the source lines. `remarks` holds the parser's warnings, some of which carry a correction.
    """
    repairs = [one for one in remarks if isinstance(one, Repair)]
    if not repairs:
        return None
    edited = list(rows)
    _apply_replacements(edited, repairs)  # first, because a dedent changes the positions in its lines
    _apply_dedents(edited, repairs)
    return "\n".join(edited)


def _apply_replacements(rows: list[str], repairs: Sequence[Repair]) -> None:
    for repair in sorted(repairs, key=lambda one: -one.start):  # from the right, so that positions stay valid
        if repair.text is not None:
            row = rows[repair.first]
            rows[repair.first] = row[: repair.start] + repair.text + row[repair.end :]


def _apply_dedents(rows: list[str], repairs: Sequence[Repair]) -> None:
    for repair in repairs:
        if repair.text is None:
            for number in range(repair.first, repair.end):
                row = rows[number]
                indent = len(row) - len(row.lstrip(" "))
                rows[number] = row[min(repair.shift, indent) :]


def _has_content(row: str) -> bool:
    stripped = row.strip()
    return bool(stripped) and not stripped.startswith("#")


def _value_end(row: str, start: int, in_flow: bool) -> int | None:
    """Return where a value with templates ends in `row`, or None if one of its templates is unclosed."""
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
