"""Taint tracking, which follows untrusted values through templates in order to detect script injection.

A value is tainted if the script's author did not choose it. It must reach a script as one word (see `words`), unless
the author marks it as code with the filter `raw`. That is refused for a value from a webhook payload or a user with the
runner role, for whom `ValueSupplier.STRANGER` stands. If an editor's value becomes code in a registered action, the run
gets none of the secrets that are bound to that action.

"Tainted", "untrusted" and `foreign` all mean the same.

The field `foreign` of a parameter lists the untrusted strings (`TaintedText`) in its value. For each, `text` is the
string as it was supplied, `printed` is what a template made of it, and `at` is the offset of `printed` in the result.
`printed` is None until a template has inserted the string. For example, if `name` is "a;b", then `echo {{ .name | q }}`
gives `text="a;b"`, `printed="'a;b'"` and `at=5`.

A template is a sequence of `Segment`s: literal text, `{{ }}` expressions and `{% if %}` blocks. `printed_in` yields the
expressions of all branches, and `names_printed_by` the parameters that an expression inserts. `Fuel` is the budget that
limits the work of rendering.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from pistage.core.definition.document.shell_contexts import SYNTAX_IN_FRONT, QuotingContext, ShellReader
from pistage.core.definition.templates.git_values import names_printed_by
from pistage.core.definition.templates.scope import Scope, ScopedParameter, TaintedText, ValueSupplier
from pistage.core.definition.templates.template import Segment, printed_in, rendered_parts
from pistage.core.definition.templates.value_flow import raw_names
from pistage.core.definition.templates.values import Expression, Fuel, TemplateError, Value
from pistage.value import replace

_PLACE_FUEL_BYTES: Final = 256  # cost of locating a string in its script
#: Matches a string that is special somewhere in a script. If no tainted string is, the check of scripts is skipped.
_MAY_BE_SYNTAX: Final = re.compile(SYNTAX_IN_FRONT.pattern + r"|[\[~]|\A\Z")


def mark_tainted(
    name: str, entry: ScopedParameter, giver: ValueSupplier, *, may_be_code: bool = False, is_stored: bool = False
) -> ScopedParameter:
    """Return the parameter `entry` with its whole value marked as untrusted.

    The script injection checks can then trace the value into scripts. `giver` identifies who supplied the value, such
    as a webhook payload.
    """
    texts = tuple(texts_in(entry.value))
    if not texts or (entry.is_unknown and not any(texts)):
        return entry
    is_string = isinstance(entry.value, str)
    text = " ".join(texts)
    tainted = TaintedText(
        name=name,
        giver=giver,
        text=text,
        items=None if is_string else texts,
        has_syntax=not is_string or bool(_MAY_BE_SYNTAX.search(text)),
        may_be_code=may_be_code,
        is_stored=is_stored,
    )
    return replace(entry, foreign=(*entry.foreign, tainted))


def unquoted_inputs_in(segments: Sequence[Segment], scope: Scope) -> Iterator[TaintedText]:
    """Yield the free-text inputs that a template may insert without the shell-quoting filter `q`.

    This inspects only the template, because it serves lint, which does not know the input values. `scope.open_names`
    are the parameters that a stranger can set to any string. `but_quoted` leaves out the uses that pass through `q`.
    """
    for expression in printed_in(segments):
        for name in names_printed_by(expression, but_quoted=True):
            if name in scope.open_names:
                yield TaintedText(name=name, giver=ValueSupplier.STRANGER, text="")  # the value is not known
            elif name in scope.entries:
                yield from (
                    tainted for tainted in scope.entries[name].foreign if tainted.giver is ValueSupplier.STRANGER
                )


def render_with_taint(segments: Sequence[Segment], scope: Scope, fuel: Fuel) -> tuple[str, list[TaintedText]]:
    """Render a template, and return the result together with the position of each untrusted string in it, for the
    script injection check.

    Raise TemplateError if the result is too large.
    """
    pieces = []
    located: list[TaintedText] = []
    offset = 0
    for expression, piece in _parts_of(segments, scope, fuel):
        if expression:
            located += _tainted_in_piece(expression, piece, offset, scope, fuel)
        pieces.append(piece)
        offset += len(piece)
    return "".join(pieces), list(dict.fromkeys(located))


def _tainted_in_piece(
    expression: Expression, piece: str, offset: int, scope: Scope, fuel: Fuel
) -> Iterator[TaintedText]:
    """Locate the untrusted strings in `piece`, the text that `expression` has produced at `offset` of the result."""
    unquoted_names = names_printed_by(expression, but_quoted=True)
    marked_as_code = raw_names(expression.tree)
    for name in names_printed_by(expression):
        parameter = scope.entries.get(name, ScopedParameter(value="", origin=""))  # an unknown name has no taint
        fuel.burn(_PLACE_FUEL_BYTES * len(parameter.foreign))
        for tainted in parameter.foreign:
            is_raw = tainted.is_raw or name in marked_as_code
            if tainted.printed is not None and piece == parameter.value:
                # The parameter is inserted unchanged, so the string's known offset in it only shifts.
                yield replace(tainted, at=offset + tainted.at, is_raw=is_raw)
            else:
                # The string could be anywhere in this piece, so all of the piece counts as tainted.
                yield replace(tainted, at=offset, printed=piece, is_quoted=name not in unquoted_names, is_raw=is_raw)


def _parts_of(segments: Sequence[Segment], scope: Scope, fuel: Fuel) -> Iterator[tuple[Expression | None, str]]:
    """Render a template part by part for the script injection check, and yield (expression, text) pairs.

    The expression is None for literal text. A value that is not known yet, such as a matrix value, is rendered as "x",
    a placeholder that means nothing special to the shell.
    """
    for segment in segments:
        try:
            # Render the whole segment first, so that none of it has been yielded if an error occurs.
            yield from list(rendered_parts([segment], scope.values, fuel))
        except TemplateError as error:
            if error.code == "template-too-large":
                raise
            yield from ((expression, "x") for expression in printed_in([segment]))


def publishers_in(image: str, texts: Sequence[TaintedText]) -> Iterator[TaintedText]:
    """Yield the untrusted strings in `texts` that control who publishes the container image `image`.

    A string has that control if it was inserted at the start of the image name, or into the registry or namespace part.
    A string that its input's pattern or type restricts (`is_restricted`) does not count.
    """
    # In "ghcr.io/shop/app:1", the publisher is everything before the last slash. Without a slash, it is empty.
    publisher, _, _ = image.rpartition("/")
    for tainted in texts:
        if not tainted.text or not tainted.printed or tainted.is_restricted:
            continue
        # If a filter has changed the string so that it is not found, assume that it starts where `printed` starts.
        offset_in_printed = max(tainted.printed.find(tainted.text), 0)
        start = tainted.at + offset_in_printed
        if start <= len(publisher):  # at `len(publisher)`, the string supplies the last slash, or starts the name
            yield tainted


def code_in(script: str, texts: Sequence[TaintedText]) -> Iterator[tuple[TaintedText, str]]:
    """Yield each untrusted string in `texts` that the shell would run as code at its position in `script`, together
    with a metacharacter that causes this.
    """
    reader = ShellReader(script)
    for tainted in sorted(texts, key=lambda text: text.at):
        quoting = reader.place_at(tainted.at, len(tainted.printed or ""))
        character = _active_metacharacter(tainted, quoting)
        if character is not None:
            yield tainted, character


def _active_metacharacter(tainted: TaintedText, quoting: QuotingContext) -> str | None:
    """Return the first character of an untrusted string that is shell syntax under `quoting`, or None."""
    printed = tainted.printed or ""
    if tainted.is_quoted and quoting.trusts_quoting:  # the quotes that the filter `q` has added are effective here
        return None
    if not quoting.syntax.search(printed):
        return None
    # If a filter or JSON encoding changed the value, it may have added quotes that close the script's own. Then every
    # character counts that is special outside of those quotes.
    is_unchanged = tainted.text == printed
    metacharacters = quoting.syntax if is_unchanged else quoting.unquoted
    # A metacharacter counts only if it was supplied (in `text`) and has survived the filters (in `printed`).
    supplied: dict[str, None] = dict.fromkeys(metacharacters.findall(tainted.text))
    return next((character for character in supplied if character in printed), None)


def texts_in(value: Value) -> Iterator[str]:
    """Yield the strings in a value, at any depth, including mapping keys."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping | Sequence):
        items = (*value, *value.values()) if isinstance(value, Mapping) else value
        for item in items:
            yield from texts_in(item)
