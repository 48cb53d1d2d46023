"""Finds the shell quoting around each `${{ }}` expression in a script, which decides if a variable can replace it.

The caller first replaces each expression with a NUL character. For example, the script `echo NUL 'NUL' "NUL"` gives
`BARE`, `SINGLE_QUOTES` and `EXPANDING_QUOTES`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from enum import Enum, auto
from typing import Final


class ShellQuoting(Enum):
    """The innermost shell construct around a position in a script."""

    BARE = auto()  # no quotes: the top level, parentheses, a comment or an unquoted here-document
    EXPANDING_QUOTES = auto()  # double quotes or backticks, in which variables are expanded
    SINGLE_QUOTES = auto()  # nothing is expanded, but the quotes can be closed around a variable
    NO_EXPANSION = auto()  # `$'…'` or a quoted here-document


_TOP_LEVEL: Final = ""
#: The quoting inside each construct, by the token that opens it.
_QUOTING_INSIDE: Final = {
    _TOP_LEVEL: ShellQuoting.BARE,
    "(": ShellQuoting.BARE,
    '"': ShellQuoting.EXPANDING_QUOTES,
    "`": ShellQuoting.EXPANDING_QUOTES,
    "'": ShellQuoting.SINGLE_QUOTES,
    "$'": ShellQuoting.NO_EXPANSION,
}
#: The tokens that matter for the quoting in a shell script. The alternatives are, in this order:
#: - a character that is escaped with a backslash;
#: - `<<<`, a here-string;
#: - the start of a here-document, such as `<<'EOF'`: group 1 is the quote, if any, and group 2 is the delimiter;
#: - `'`, `$'`, `(` or `$(`;
#: - a `#` that starts a comment;
#: - `"`, a backtick, `)`, a newline, or NUL, which stands for a `${{ }}` expression.
_TOKEN: Final = re.compile(r"""\\[^\0]|<<<|<<-?[ \t]*(['"\\]?)([\w-]+)['"]?|\$?['(]|(?<!\S)#|["`)\n\0]""", re.DOTALL)


def quotings_in(script: str) -> Iterator[ShellQuoting]:
    """Yield the quoting around each NUL character in `script`."""
    open_tokens = [_TOP_LEVEL]  # followed by the open quotes and parentheses, innermost last
    here_documents = []  # (delimiter, quoting) of each one whose body starts at the next line
    at = 0
    while match := _TOKEN.search(script, at):
        token = match[0]
        at = match.end()
        innermost = open_tokens[-1]
        delimiter_quote, new_delimiter = match.groups()  # set only if the token starts a here-document
        if token == "\0":
            yield _QUOTING_INSIDE[innermost]
        elif _may_hide_closing_quote(token, innermost):
            at = match.start() + 1  # scan the rest of the token again
        elif _closes(token, innermost):
            open_tokens.pop()
        elif _opens(token, innermost):
            open_tokens.append(token.replace("$(", "("))
        elif innermost in {"'", "$'", '"'}:
            continue  # quotes contain no comments or here-documents
        elif new_delimiter:
            here_documents.append((new_delimiter, ShellQuoting.NO_EXPANSION if delimiter_quote else ShellQuoting.BARE))
        elif token == "#":  # skip the comment, up to the end of its line
            end = _end_of_match(r"(?=\n)|\Z", script, at)
            yield from [ShellQuoting.BARE] * script.count("\0", at, end)
            at = end
        elif token == "\n" and here_documents:  # skip the body, up to the line with its delimiter
            delimiter, quoting = here_documents.pop(0)
            end = _end_of_match(rf"(?m)^\t*{delimiter}$|\Z", script, at)
            yield from [quoting] * script.count("\0", at, end)
            at = end


def _may_hide_closing_quote(token: str, innermost: str) -> bool:
    """Return whether `token` has no meaning inside the open quotes, but may contain the quote that ends them.

    For example, the end of `'cost in $'` is scanned as the token `$'`.
    """
    if innermost == "'":
        return len(token) > 1
    return innermost == '"' and token.startswith("<<")


def _closes(token: str, innermost: str) -> bool:
    """Return whether `token` ends the innermost open quote or parenthesis."""
    if innermost == "$'":
        return token == "'"
    return token == innermost or (token == ")" and innermost == "(")


def _opens(token: str, innermost: str) -> bool:
    """Return whether `token` opens a quote, a parenthesis or a command substitution inside `innermost`."""
    if innermost in {"'", "$'"}:
        return False
    if token in {"$(", "`"}:  # a command substitution also opens inside double quotes
        return True
    return innermost != '"' and token in {"(", '"', "'", "$'"}


def _end_of_match(pattern: str, script: str, start: int) -> int:
    """Return where the first match of `pattern` from `start` ends. The pattern must also match the script's end."""
    found = re.compile(pattern).search(script, start)
    assert found is not None, "a script has an end"
    return found.end()
