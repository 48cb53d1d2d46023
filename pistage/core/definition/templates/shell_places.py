"""Which characters a shell reads as code at a place in a script. Where that is not certain, all its syntax counts."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

_SYNTAX: Final = r"""[;&|<>()$`\\"'\n\r]|(?<!\S)#"""
SYNTAX: Final = re.compile(_SYNTAX)
#: In the name of a command, or in an assignment before it, a blank begins the command or its arguments.
SYNTAX_IN_FRONT: Final = re.compile(_SYNTAX + r"|[ \t{*?]")
_IN_QUOTES: Final = {"'": re.compile("'"), '"': re.compile(r'["$`\\]')}
_BARE: Final = re.compile(
    r"""\\|\$\{|<<<|<<-?[ \t]*\\?['"]?(?P<end>[^\s;&|<>()'"]+)['"]?|['"`()};&|\n]|(?<![^\s;&|(])#"""
)
_TOKENS: Final = {"'": re.compile("'"), '"': re.compile(r'\\|\$[({]|["`]')}
_CLOSERS: Final = {"'": "'", '"': '"', "`": "`", "(": ")", "$(": ")", "${": "}"}
_FRONT: Final = re.compile(
    r"""\s*(?:(?:\w+=\S*|[!{]|if|then|elif|else|while|until|do|time|exec|env|sudo)\s+)*(?:\w+=\S*|[\w./${}"'-]*)"""
)
_OTHER_LANGUAGES: Final = r"python[\d.]*|node|perl|ruby|php|pwsh|psql|mysql"
#: The words of a command after which the next one is read as code once more.
_EVALUATES: Final = re.compile(
    rf"(?:^|[\s/])(?:(?:eval|ssh|trap)\s|(?:(?:a|ba|da|k|z)?sh|su|{_OTHER_LANGUAGES})\s+(?:\S+\s+){{0,8}}"
    r"(?:-[A-Za-z]*[ce]|--eval|--command|-Command)\s+\S*$)|^-c\s+\S*$"
)
_HAS_PROGRAM: Final = re.compile(r"(?:^|[\s/])(?:awk|sed)\s")
_UNKNOWN_PLACE: Final = "<<'~'\n"  # a here-document, in which no quotes count
_COMMAND_CHARS_MAX: Final = 400  # that are looked at


@dataclass(frozen=True, slots=True)
class ScriptPlace:
    """What would be code at a place, and whether the filter `q` prevents that."""

    syntax: re.Pattern[str]
    trusts_quoting: bool = False


def script_for(words: list[str]) -> str | None:
    """What to put before the word after these, to read it as a script; None if it is only an argument."""
    before = "".join(f"{word} " for word in words)[-_COMMAND_CHARS_MAX:]
    if not _EVALUATES.search(before):
        return None
    return _UNKNOWN_PLACE if re.search(rf"\b(?:{_OTHER_LANGUAGES})\s", before) else ""


class ShellReader:
    """Reads a script once, from its beginning: ask for places in their order."""

    def __init__(self, script: str) -> None:
        self._script, self._at = script, 0
        self._command = ""  # the present one so far, without what stands in quotes
        self._open: list[tuple[str, str, int]] = []  # quotes and brackets, each with the command before and its offset
        self._ends: list[str] = []  # of the here-documents that begin with the next line

    def place_at(self, offset: int) -> ScriptPlace:
        """The place of a value that begins at this offset."""
        self._read(offset)
        opener, _, begin = self._open[-1] if self._open else ("", "", 0)
        is_unread = self._at > offset  # in a comment or a here-document, or after a backslash
        if is_unread or opener == "${" or self._script.endswith("$", 0, offset):
            return ScriptPlace(SYNTAX)
        if any(_EVALUATES.search(one) for one in (self._command, *(outer for _, outer, _ in self._open[-3:]))):
            inner = self._script[begin:offset] if opener in _IN_QUOTES else self._command.rpartition(" ")[2]
            is_in_front = _FRONT.fullmatch(re.split(r"[;&|\n]", inner[-_COMMAND_CHARS_MAX:])[-1])
            return ScriptPlace(SYNTAX_IN_FRONT if is_in_front else SYNTAX)
        is_in_backticks = any(one == "`" for one, _, _ in self._open)  # they end at a backtick, also one in quotes
        if opener in _IN_QUOTES:
            return ScriptPlace(SYNTAX if is_in_backticks or _HAS_PROGRAM.search(self._command) else _IN_QUOTES[opener])
        return ScriptPlace(SYNTAX_IN_FRONT if _FRONT.fullmatch(self._command) else SYNTAX, not is_in_backticks)

    def _read(self, offset: int) -> None:
        while self._at < offset:
            opener = self._open[-1][0] if self._open else ""
            found = _TOKENS.get(opener, _BARE).search(self._script, self._at, offset)
            if opener not in _IN_QUOTES:
                self._command += self._script[self._at : found.start() if found else offset]
                self._command = self._command[:_COMMAND_CHARS_MAX]
            self._at = found.end() if found else offset
            if found:
                self._take(found, opener)

    def _take(self, found: re.Match[str], opener: str) -> None:
        token = found[0]
        if token == _CLOSERS.get(opener):
            self._command = self._open.pop()[1] + '""'
        elif token in _CLOSERS:
            self._open.append((token, self._command, self._at))
            self._command = self._command if token in _IN_QUOTES else ""
        elif token == "\\":
            self._at += 1
        elif token == "#":
            self._skip_to("$")
        elif found.lastgroup:
            self._ends.append(found["end"])
        elif token in ";&|)\n":
            self._command = ""
            while token == "\n" and self._ends:
                self._skip_to(rf"^\t*{re.escape(self._ends.pop(0))}$")

    def _skip_to(self, pattern: str) -> None:
        found = re.compile(pattern, re.MULTILINE).search(self._script, self._at)
        self._at = found.end() if found else len(self._script) + 1
