"""Which characters a shell reads as code at a place in a script. Where that is not certain, all its syntax counts."""

from __future__ import annotations

import re
from typing import Final

from pistage.value import Frozen

_SYNTAX: Final = r"""[;&|<>()$`\\"'\n\r]|(?<!\S)#"""
SYNTAX: Final = re.compile(_SYNTAX)
#: In the name of a command, or in an assignment before it, a blank begins the command or its arguments.
SYNTAX_IN_FRONT: Final = re.compile(_SYNTAX + r"|[ \t{*?]")
_IN_QUOTES: Final = {"'": re.compile("'"), '"': re.compile(r'["$`\\]')}
_BARE: Final = re.compile(
    r"""\\|\$[{\['(]|<<<|<<(?P<tabs>-?)[ \t]*\\?['"]?(?P<end>[^\s;&|<>()'"]+)['"]?"""
    r"""|['"`()#;|\n]|(?<![<>])&|\b(?:case|esac)\b"""
)
_TOKENS: Final = {
    "'": re.compile("'"),
    "$'": re.compile(r"\\'?|'"),
    '"': re.compile(r'\\|\$[({\[]|["`]'),
    "${": re.compile(r"""\\|\$[({]|'[^'"`$}\\]*'|['"`}]"""),
}
_CLOSERS: Final = {"'": "'", "$'": "'", '"': '"', "(": ")", "$(": ")", "((": ")", "${": "}", "case": "esac"}
_LEADING: Final = r"\s*(?:(?:\w+=\S*|\d?[<>]+\s*[^\s<>]+|[!{]|if|then|elif|else|while|until|do|time|exec|env|sudo)\s+)*"
_FRONT: Final = re.compile(_LEADING + r"""(?:\w+=\S*|[\w./${}"'-]*)""")
_SHELLS: Final = r"(?:a|ba|da|k|z)?sh|su"
_OTHER_LANGUAGES: Final = r"python[\d.]*|node|perl|ruby|php|pwsh|psql|mysql"
#: The words of a command after which the next one is read as code once more.
_EVALUATES: Final = re.compile(
    rf"(?:^|[\s/])(?:(?:eval|ssh|trap)\s|(?:{_SHELLS}|{_OTHER_LANGUAGES})\s+(?:\S+\s+){{0,8}}"
    rf"""(?:-[A-Za-z]*[ce]|--eval|--command|-Command)\s+\S*$)|^{_LEADING}(?:(?:\$\w+|"")\s+)?-c\s+\S*$"""
)
_RUNS_INPUT: Final = re.compile(rf"(?:^|[\s/|])(?:ssh|{_SHELLS})\s")
_PRINTS: Final = re.compile(_LEADING + r"(?:echo|printf)\s")
_PIPE_INTO_SHELL: Final = re.compile(rf"(?<!\|)\|&?\s*(?:sudo\s+)?(?:[\w.]*/){{0,5}}(?:ssh|{_SHELLS})(?![\w.-])")
_END_OF_PIPELINE: Final = re.compile(r"(?<![\\|])\n")
_HAS_PROGRAM: Final = re.compile(r"(?:^|[\s/])(?:awk|sed)\s")
_UNKNOWN_PLACE: Final = "<<'~'\n"  # a here-document, in which no quotes count
_COMMAND_CHARS_MAX: Final = 400  # that are looked at, at each end of a command


class ScriptPlace(Frozen, kw_only=False):
    """What is code at a place, what is if its quotes are ended, and whether the filter `q` prevents that."""

    syntax: re.Pattern[str] = SYNTAX
    unquoted: re.Pattern[str] = SYNTAX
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
        self._ends: list[str] = []  # patterns for the ends of the here-documents that begin with the next line
        self._skips_code = False  # whether a shell runs what was skipped last

    def place_at(self, offset: int, length: int) -> ScriptPlace:
        """The place of a value that begins at this offset."""
        self._read(offset)
        is_skipped, near = self._at > offset, self._open[-3:]
        opener, _, begin = near[-1] if near else ("", "", 0)
        is_evaluated = any(_EVALUATES.search(one) for one in (self._command, *(outer for _, outer, _ in near)))
        if is_evaluated or (is_skipped and self._skips_code) or self._is_piped_into_shell(offset + length):
            is_word = opener not in _IN_QUOTES and not is_skipped
            inner = self._command.rpartition(" ")[2] if is_word else self._script[begin:offset][-_COMMAND_CHARS_MAX:]
            syntax = _bare_syntax(re.split(r"[;&|\n`]|(?<!\w)\(|\)(?=\s+\w+=)", inner)[-1])
            return ScriptPlace(syntax, syntax)
        bare = _bare_syntax(self._command)
        if is_skipped or opener == "${" or self._is_in_arithmetic():
            return ScriptPlace()
        is_in_expansion = len(near) > 1 and near[-2][0] == "${"
        if opener == "$'" or is_in_expansion or self._script.endswith("$", 0, offset):
            return ScriptPlace(bare, bare)
        if opener in _IN_QUOTES:
            return ScriptPlace(SYNTAX if _HAS_PROGRAM.search(self._command) else _IN_QUOTES[opener], bare)
        return ScriptPlace(bare, bare, trusts_quoting=True)

    def _is_piped_into_shell(self, offset: int) -> bool:
        """Whether the present command prints its words, and a shell after this offset may read them."""
        if not _PRINTS.match(self._command):
            return False
        end = _END_OF_PIPELINE.search(self._script, offset)
        return _PIPE_INTO_SHELL.search(self._script, offset, end.start() if end else len(self._script)) is not None

    def _is_in_arithmetic(self) -> bool:
        """There, quotes protect nothing, and `<<` is a shift."""
        return any(opener == "((" for opener, _, _ in self._open[-20:])

    def _read(self, offset: int) -> None:
        while self._at < offset:
            opener = self._open[-1][0] if self._open else ""
            found = _TOKENS.get(opener, _BARE).search(self._script, self._at, offset)
            if opener not in _TOKENS:
                command = self._command + self._script[self._at : found.start() if found else offset]
                self._command = command[:_COMMAND_CHARS_MAX] + command[_COMMAND_CHARS_MAX:][-_COMMAND_CHARS_MAX:]
            self._at, self._skips_code = found.end() if found else offset, False
            if found:
                self._take(found, opener)

    def _take(self, found: re.Match[str], opener: str) -> None:
        token, is_new_word = found[0], not self._command[-1:].strip()
        if token.isalpha() and not (is_new_word and _FRONT.fullmatch(self._command)):
            self._command += token
        elif token == _CLOSERS.get(opener):
            before = self._open.pop()[1]
            self._command = "" if opener == "(" and not before.endswith(("<", ">", "=")) else before + '""'
        elif token in {"$[", "\\'"} or (token == "'" and opener == "${"):  # shells differ on where these end
            self._at, self._skips_code = len(self._script) + 1, True
        elif token in _CLOSERS:
            is_arithmetic = token == "(" and self._script.endswith("((", 0, self._at)
            self._open.append(("((" if is_arithmetic else token, self._command, self._at))
            self._command = self._command if token in _TOKENS else ""
        elif opener not in _TOKENS or token in {"\\", "`"}:
            self._take_other(found, is_new_word=is_new_word)

    def _take_other(self, found: re.Match[str], *, is_new_word: bool) -> None:
        token = found[0]
        if token == "\\":
            self._command += "" if self._script.startswith("\n", self._at) else "/"
            self._at += 1
        elif token == "`":  # it ends at the next one, whatever stands between them
            self._command, self._skips_code = self._command + '""', True
            self._skip_to(r"(?<!\\)(?:\\\\)*`")
        elif token == "#" and is_new_word:
            self._skip_to("$")
        elif found.lastgroup and not self._is_in_arithmetic():
            self._ends.append(("^\t*" if found["tabs"] else "^") + re.escape(found["end"]) + "$")
        elif token in ";&|)\n":
            self._skips_code, self._command = bool(_RUNS_INPUT.search(self._command + " ")), ""
            while token == "\n" and self._ends:
                self._skip_to(self._ends.pop(0))
        else:
            self._command += token

    def _skip_to(self, pattern: str) -> None:
        found = re.compile(pattern, re.MULTILINE).search(self._script, self._at)
        self._at = found.end() if found else len(self._script) + 1


def _bare_syntax(command: str) -> re.Pattern[str]:
    return SYNTAX_IN_FRONT if _FRONT.fullmatch(command) else SYNTAX
