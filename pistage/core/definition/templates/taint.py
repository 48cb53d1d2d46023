"""Taint tracking: follows values that a script's author did not choose through templates, to detect script injection.

A value that would become code is rejected if it comes from a user with the runner role or from a payload. If it comes
from an editor, it runs, but without the action's secrets.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from pistage.core.definition.templates.git_values import names_printed_by
from pistage.core.definition.templates.scope import Scope, ScopedParameter, TaintedText, ValueSupplier
from pistage.core.definition.templates.shell_contexts import SYNTAX_IN_FRONT, ShellReader
from pistage.core.definition.templates.template import Segment, printed_in, rendered_parts
from pistage.core.definition.templates.values import Expression, Fuel, TemplateError, Value
from pistage.value import replace

_PLACE_FUEL_BYTES: Final = 256  # cost of locating a string in its script


def mark_tainted(name: str, entry: ScopedParameter, giver: ValueSupplier) -> ScopedParameter:
    """Return the parameter with its whole value marked as tainted by `giver`."""
    if not (text := " ".join(texts_in(entry.value))):
        return entry
    own = TaintedText(name=name, giver=giver, text=text, has_syntax=bool(SYNTAX_IN_FRONT.search(text)))
    return replace(entry, foreign=(*entry.foreign, own))


def unquoted_inputs_in(segments: Sequence[Segment], scope: Scope) -> Iterator[TaintedText]:
    """Yield the free-text inputs that a template may print without the filter `q`. For lint, which has no values."""
    for name in (name for one in printed_in(segments) for name in names_printed_by(one, but_quoted=True)):
        if name in scope.open_names:
            yield TaintedText(name=name, giver=ValueSupplier.STRANGER, text="")
        elif name in scope.entries:
            yield from (one for one in scope.entries[name].foreign if one.giver is ValueSupplier.STRANGER)


def render_with_taint(segments: Sequence[Segment], scope: Scope, fuel: Fuel) -> tuple[str, list[TaintedText]]:
    """Render a template, and return the result with the positions of the tainted strings in it.

    Raise TemplateError if the result is too large.
    """
    pieces, found, at = [], [], 0
    for expression, piece in _parts_of(segments, scope, fuel):
        bare = names_printed_by(expression, but_quoted=True) if expression else ()
        for name in names_printed_by(expression) if expression else ():
            entry = scope.entries.get(name, ScopedParameter("", ""))
            fuel.burn(_PLACE_FUEL_BYTES * len(entry.foreign))
            for one in entry.foreign:
                if one.printed is not None and piece == entry.value:
                    found.append(replace(one, at=at + one.at))
                else:
                    found.append(replace(one, at=at, printed=piece, is_quoted=name not in bare))
        pieces.append(piece)
        at += len(piece)
    return "".join(pieces), list(dict.fromkeys(found))


def _parts_of(segments: Sequence[Segment], scope: Scope, fuel: Fuel) -> Iterator[tuple[Expression | None, str]]:
    """Yield the rendered parts of a template, with "x" for values that are still unknown, such as matrix values."""
    for segment in segments:
        try:
            yield from list(rendered_parts([segment], scope.values, fuel))
        except TemplateError as error:
            if error.code == "template-too-large":
                raise
            yield from ((one, "x") for one in printed_in([segment]))


def publishers_in(image: str, texts: Sequence[TaintedText]) -> Iterator[TaintedText]:
    """Yield the tainted strings that start an image name or are part of its registry or namespace."""
    for one in texts:
        at = one.at + max((one.printed or "").find(one.text), 0)
        if one.text and one.printed and not one.is_restricted and at <= max(image.rfind("/"), 0):
            yield one


def code_in(script: str, texts: Sequence[TaintedText]) -> Iterator[tuple[TaintedText, str]]:
    """Yield each tainted string that a shell would read as code in `script`, with an offending character."""
    reader = ShellReader(script)
    for one in sorted(texts, key=lambda one: one.at):
        printed = one.printed or ""
        place = reader.place_at(one.at, len(printed))
        if (one.is_quoted and place.trusts_quoting) or not place.syntax.search(printed):
            continue
        # Quotes added by a filter or by JSON may close the script's quotes, so then any metacharacter in the value
        # counts.
        syntax = place.syntax if one.text == printed else place.unquoted
        if character := next((char for char in dict.fromkeys(syntax.findall(one.text)) if char in printed), ""):
            yield one, character


def texts_in(value: Value) -> Iterator[str]:
    """Yield the strings in a value, at any depth, including mapping keys."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping | Sequence):
        for item in (*value, *value.values()) if isinstance(value, Mapping) else value:
            yield from texts_in(item)
