"""Splits a shell script into words and operators, without its comments and here-documents."""

from __future__ import annotations

import re
from typing import Final

from pistage.value import Frozen

#: How deeply quotes, substitutions or commands may be nested.
DEPTH_MAX: Final = 40

_BLANKS: Final = re.compile(r"(?:[ \t\r]|\\\n)*(?:#[^\n]*)?")
_REDIRECTION: Final = r"\d*(?:<<<|<<-?|<>|<&|>&|>>|>\||[<>](?!\())|&>>?"
_OPERATOR: Final = re.compile(rf"(?P<redirection>{_REDIRECTION})|&&|\|\||\|&|;;&?|;&|[|&;()\n]")
_PLAIN: Final = re.compile(r"[^ \t\r\n|&;()<>\\'\"`$]+")
_PLAIN_IN_QUOTES: Final = re.compile(r'[^\\"`$]+')
_PLAIN_IN_BRACES: Final = re.compile(r"[^\\'\"`$}]+")
_PLAIN_IN_QUOTED_BRACES: Final = re.compile(r'[^\\"`$}]+')
#: The start of `${x:-word}` and the like. Inside double quotes, an apostrophe in their word is literal.
_BRACES_WITH_WORD: Final = re.compile(r"\{\w+:?[-=?+]")
_SINGLE_QUOTES: Final = re.compile(r"'([^']*)'?|\$'((?:\\.|[^'\\])*)'?", re.DOTALL)
_BACKTICKS: Final = re.compile(r"`((?:\\.|[^`\\])*)`?", re.DOTALL)
_PARENTHESIS: Final = re.compile(r"[()]")
_BEFORE_COMMAND: Final = frozenset({"then", "do", "else", "{", "!"})


class ShellToken(Frozen):
    """A word or an operator. `raw` is as written, and `text` is a word without its quotes and expansions."""

    raw: str
    text: str = ""
    is_operator: bool = False
    is_redirection: bool = False
    substitutions: tuple[tuple[ShellToken, ...], ...] = ()  # the commands in `$(…)`, backticks and `<(…)`


class NestingError(Exception):
    """A script is nested more deeply than `DEPTH_MAX`."""


def tokens_of(script: str) -> tuple[ShellToken, ...]:
    """Return the tokens of a script. What is left open ends with the script. Raises NestingError."""
    return _Scanner(script, depth=0).tokens(is_nested=False)


class _Scanner:
    def __init__(self, script: str, depth: int) -> None:
        self._script = script
        self._at = 0
        self._depth = depth
        self._here_documents: list[tuple[str, bool]] = []  # each delimiter, and whether tabs may precede it

    def tokens(self, *, is_nested: bool) -> tuple[ShellToken, ...]:
        """Read to the end of the script or, if `is_nested`, past the parenthesis that ends a substitution."""
        found: list[ShellToken] = []
        open_groups: list[str] = []  # "(" and "case", whose patterns end with an unmatched parenthesis
        while self._skip_blanks():
            token = self._operator() or self._word()
            previous = found[-1] if found else None
            if previous and previous.is_redirection and previous.raw.lstrip("0123456789") in {"<<", "<<-"}:
                self._here_documents.append((token.text, previous.raw.endswith("-")))
            starts_command = previous is None or previous.is_operator or previous.raw in _BEFORE_COMMAND
            if token.raw == ")" and is_nested and not open_groups:
                break
            if token.raw == "(" or (token.raw == "case" and starts_command):
                open_groups.append(token.raw)
            elif starts_command or token.is_operator:
                closed = {")": ["("], "esac": ["case"]}.get(token.raw)
                if open_groups[-1:] == closed:
                    open_groups.pop()
            found.append(token)
        return tuple(found)

    def _skip_blanks(self) -> bool:
        """Skip blanks and a comment, and return whether a token follows."""
        self._match(_BLANKS)
        return self._at < len(self._script)

    def _operator(self) -> ShellToken | None:
        if self._starts_arithmetic():
            return None  # `_word` reads it
        found = self._match(_OPERATOR)
        if found is None:
            return None
        if found[0] == "\n":
            self._skip_here_documents()
        return ShellToken(raw=found[0], is_operator=True, is_redirection=found["redirection"] is not None)

    def _skip_here_documents(self) -> None:
        for delimiter, strips_tabs in self._here_documents:
            while self._at < len(self._script):
                end = self._script.find("\n", self._at)
                end = len(self._script) if end < 0 else end
                line = self._script[self._at : end]
                self._at = end + 1
                if (line.lstrip("\t") if strips_tabs else line) == delimiter:
                    break
        self._here_documents.clear()

    def _word(self) -> ShellToken:
        start = self._at
        texts = []
        substitutions: list[tuple[ShellToken, ...]] = []
        if self._script.startswith("((", start):
            self._skip_parentheses()
        elif self._script.startswith(("<(", ">("), start):
            self._at += 2
            substitutions.append(self._substitution())
        while (text := self._part(_PLAIN, substitutions)) is not None:
            texts.append(text)
            # An array as in `a=(x y)`, or an extended pattern as in `@(x|y)`.
            if text.endswith(tuple("=@?*+!")) and self._script.startswith("(", self._at) and text != "!":
                self._skip_parentheses()
        return ShellToken(raw=self._script[start : self._at], text="".join(texts), substitutions=tuple(substitutions))

    def _part(self, plain: re.Pattern[str], substitutions: list[tuple[ShellToken, ...]]) -> str | None:
        """Read the next part of a word, and return its literal text. Return None at the end of the word or quotes."""
        if found := self._match(plain):
            return found[0]
        is_quoted = plain is _PLAIN_IN_QUOTES or plain is _PLAIN_IN_QUOTED_BRACES
        if not is_quoted and (found := self._match(_SINGLE_QUOTES)):
            return found[1] or found[2] or ""
        match self._script[self._at : self._at + 1]:
            case "\\":
                self._at += 2
                return self._script[self._at - 1 : self._at].strip("\n")
            case '"' if plain is not _PLAIN_IN_QUOTES:
                return self._enclosed(_PLAIN_IN_QUOTES, substitutions)
            case "$" | "`":
                return self._expansion(substitutions, is_quoted=is_quoted)
            case _:
                return None

    def _expansion(self, substitutions: list[tuple[ShellToken, ...]], *, is_quoted: bool) -> str:
        if found := self._match(_BACKTICKS):
            self._check_depth()
            code = re.sub(r"\\([\\`$])", r"\1", found[1])
            substitutions.append(_Scanner(code, self._depth + 1).tokens(is_nested=False))
            return ""
        self._at += 1
        if self._starts_arithmetic():
            self._skip_parentheses()
        elif self._script.startswith("(", self._at):
            self._at += 1
            substitutions.append(self._substitution())
        elif is_quoted and _BRACES_WITH_WORD.match(self._script, self._at):
            self._enclosed(_PLAIN_IN_QUOTED_BRACES, substitutions)
        elif self._script.startswith("{", self._at):
            self._enclosed(_PLAIN_IN_BRACES, substitutions)
        else:
            return "$"
        return ""

    def _enclosed(self, plain: re.Pattern[str], substitutions: list[tuple[ShellToken, ...]]) -> str:
        """Read from an opening quote or brace past the closing one."""
        self._check_depth()
        self._depth += 1
        self._at += 1
        texts = []
        while (text := self._part(plain, substitutions)) is not None:
            texts.append(text)
        self._at += 1
        self._depth -= 1
        return "".join(texts)

    def _substitution(self) -> tuple[ShellToken, ...]:
        self._check_depth()
        self._depth += 1
        tokens = self.tokens(is_nested=True)
        self._depth -= 1
        return tokens

    def _starts_arithmetic(self) -> bool:
        """Return whether `((` follows and ends with `))`. Otherwise it opens two subshells, as in `((a; b) | c)`."""
        if not self._script.startswith("((", self._at):
            return False
        depth = 0
        for found in _PARENTHESIS.finditer(self._script, self._at + 1):
            depth += 1 if found[0] == "(" else -1
            if depth == 0:
                return self._script.startswith(")", found.end())
            if depth > DEPTH_MAX:
                raise NestingError
        return True

    def _skip_parentheses(self) -> None:
        depth = 0
        for found in _PARENTHESIS.finditer(self._script, self._at):
            depth += 1 if found[0] == "(" else -1
            if depth == 0:
                self._at = found.end()
                return
        self._at = len(self._script)

    def _check_depth(self) -> None:
        if self._depth >= DEPTH_MAX:
            raise NestingError

    def _match(self, pattern: re.Pattern[str]) -> re.Match[str] | None:
        found = pattern.match(self._script, self._at)
        if found:
            self._at = found.end()
        return found
