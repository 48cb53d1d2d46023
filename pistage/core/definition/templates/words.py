"""Checks that a value from outside a pipeline file reaches its script as literal text in one word.

With the name `new shop`, the script `rm -rf {{ .name }}` would remove `new` and `shop`. Pistage does not add quotes by
itself, because `pytest {{ .flags }}` means several words. The author decides with the filters `q` and `raw`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from pistage.core.definition.document.shell_contexts import ShellReader
from pistage.core.definition.templates.scope import TaintedText
from pistage.core.definition.templates.values import Fuel

_PIECE: Final = re.compile(r"""[^'"]+|['"]""")
_PIECE_FUEL: Final = 64
_WORD_BOUNDARIES: Final = frozenset({"", *" \t\n;&|<>()"})


class _Piece(NamedTuple):
    """A part of a printed value, within which the shell's quoting does not change."""

    at: int
    text: str
    value: TaintedText


def altered_in(script: str, values: Sequence[TaintedText], fuel: Fuel) -> dict[TaintedText, str]:
    """Return each of `values` that the shell would split, expand or drop in `script`, with a phrase that says why.

    Raise TemplateError if that takes too much `fuel`.
    """
    reader = ShellReader(script)
    problems: dict[TaintedText, str] = {}
    settled: set[int] = set()  # the identities of the values whose other pieces need no check
    for piece in sorted((piece for value in values for piece in _pieces_of(value, fuel)), key=lambda one: one.at):
        value = piece.value
        if id(value) in settled:
            continue
        quoting = reader.word_place_at(piece.at)
        if piece.at == value.at and value.is_quoted and quoting.is_bare:
            settled.add(id(value))
        elif piece.at == value.at and _has_added_quotes(value) and not quoting.is_parsed_again:
            problems[value] = "is quoted by 'q' in a place where the quotes become part of it"
        elif not piece.text and quoting.is_bare and _stands_alone(script, piece.at):
            problems[value] = "is empty, so the command would lose an argument"
        elif character := _supplied_character(piece, script, quoting.altering):
            problems[value] = f"has {character!r}, which is shell syntax here"
        if value in problems:
            settled.add(id(value))
    return problems


def _pieces_of(value: TaintedText, fuel: Fuel) -> Iterator[_Piece]:
    """Split a printed value at its quotes, because those that a filter has added protect the text between them."""
    if not value.printed or value.printed == value.text:
        yield _Piece(value.at, value.printed or "", value)
        return
    for found in _PIECE.finditer(value.printed):
        fuel.burn(_PIECE_FUEL)
        yield _Piece(value.at + found.start(), found[0], value)


def _has_added_quotes(value: TaintedText) -> bool:
    return value.is_quoted and (value.printed or "").startswith("'")


def _stands_alone(script: str, at: int) -> bool:
    return script[max(at - 1, 0) : at] in _WORD_BOUNDARIES and script[at : at + 1] in _WORD_BOUNDARIES


def _supplied_character(piece: _Piece, script: str, altering: re.Pattern[str]) -> str | None:
    """Return the first character of a piece that the shell interprets, unless the file's own template has added it."""
    value = piece.value
    is_json = value.items is not None and (value.printed or "").startswith(("[", "{"))
    supplied = value.text if value.items is None else "".join(value.items)
    found = (match[0] for match in altering.finditer(script, piece.at, piece.at + len(piece.text)))
    return next((character for character in dict.fromkeys(found) if is_json or character in supplied), None)
