"""Analysis of shell quoting: which characters are code at an offset in a script, and where its commands start.

Where the context is uncertain, all shell metacharacters count as code.
"""

from __future__ import annotations

import re
from itertools import takewhile
from typing import Final

from pistage.core.bounded_cache import compile_regex
from pistage.value import Frozen

_SYNTAX: Final = r"""[;&|<>()$`\\"'\n\r]|(?<!\S)#"""
SYNTAX: Final = re.compile(_SYNTAX)
#: The characters that are shell syntax in a command name, or in an assignment before it. They include whitespace, which
#: would start the command or its arguments.
SYNTAX_IN_FRONT: Final = re.compile(_SYNTAX + r"|[ \t{*?]")
_IN_QUOTES: Final = {"'": re.compile("'"), '"': re.compile(r'["$`\\]')}
_BARE: Final = re.compile(
    r"""\\|\$[{\['(]|<<<|<<(?P<tabs>-?)[ \t]*\\?['"]?(?P<end>[^\s;&|<>()'"]+|(?<=')(?=')|(?<=")(?="))['"]?"""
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
#: Matches the start of a command, such as `eval` or `sh -c`, whose next word is evaluated as code.
_EVALUATES: Final = re.compile(
    rf"(?:^|[\s/])(?:(?:eval|ssh|trap)\s|(?:{_SHELLS}|{_OTHER_LANGUAGES})\s+(?:\S+\s+){{0,8}}"
    rf"""(?:-[A-Za-z]*[ce]|--eval|--command|-Command)\s+\S*$)|^{_LEADING}(?:(?:\$\w+|"")\s+)?-c\s+\S*$"""
)
_RUNS_INPUT: Final = re.compile(rf"(?:^|[\s/|])(?:ssh|{_SHELLS})\s")
_PRINTS: Final = re.compile(_LEADING + r"(?:echo|printf)\s")
_PIPE_INTO_SHELL: Final = re.compile(rf"(?<!\|)\|&?\s*(?:sudo\s+)?(?:[\w.]*/){{0,5}}(?:ssh|{_SHELLS})(?![\w.-])")
_END_OF_PIPELINE: Final = re.compile(r"(?<![\\|])\n")
_HAS_PROGRAM: Final = re.compile(r"(?:^|[\s/])(?:awk|sed)\s")
# A prefix for code with unknown quoting rules. It opens a here-document, in which quotes give no protection.
_UNKNOWN_PLACE: Final = "<<'~'\n"
_COMMAND_CHARS_MAX: Final = 400  # characters examined at each end of a command


class QuotingContext(Frozen, kw_only=False):
    """The quoting rules at one position of a shell script, such as inside double quotes.

    The rules determine whether a value inserted at that position could run as code.

    `syntax` matches the characters that the shell interprets there. `unquoted` matches the characters that the shell
    would interpret after the enclosing quotes are closed. `trusts_quoting` is true if the shell-quoting filter `q`
    makes a value safe there.
    """

    syntax: re.Pattern[str] = SYNTAX
    unquoted: re.Pattern[str] = SYNTAX
    trusts_quoting: bool = False


def script_for(words: list[str]) -> str | None:
    """Determine whether the command line `words` runs its next argument as code, as `sh -c` does.

    Return None if the argument is not code. Otherwise return a prefix that the script injection check prepends to the
    argument. The prefix is "" for shell code. For another language, the prefix makes the check treat the quoting as
    unknown.
    """
    before = "".join(f"{word} " for word in words)[-_COMMAND_CHARS_MAX:]
    if not _EVALUATES.search(before):
        return None
    return _UNKNOWN_PLACE if re.search(rf"\b(?:{_OTHER_LANGUAGES})\s", before) else ""


class ShellReader:
    """A single-pass scanner that tracks the quoting state of a shell script. Query offsets in ascending order."""

    def __init__(self, script: str) -> None:
        self._script = script
        self._at = 0
        self._command = ""  # the current command so far, without its quoted parts
        # Open quotes and brackets, each with the preceding command and its offset.
        self._open: list[tuple[str, str, int]] = []
        # The here-documents that start on the next line: the pattern of each end, and whether it is expanded.
        self._ends: list[tuple[str, bool]] = []
        self._expanded: list[range] = []  # the offsets of the latest here-documents whose text the shell expands
        self._skips_code = False  # whether a shell executes the most recently skipped text

    def place_at(self, offset: int, length: int) -> QuotingContext:
        """Return the shell quoting rules that apply to the `length` characters at `offset` in the script."""
        self._read(offset)
        is_skipped = self._at > offset
        near = self._open[-3:]
        opener, _, begin = near[-1] if near else ("", "", 0)
        is_evaluated = any(_EVALUATES.search(one) for one in (self._command, *(outer for _, outer, _ in near)))
        if is_evaluated or (is_skipped and self._skips_code) or self._is_piped_into_shell(offset + length):
            is_word = opener not in _IN_QUOTES and not is_skipped
            inner = self._command.rpartition(" ")[2] if is_word else self._script[begin:offset][-_COMMAND_CHARS_MAX:]
            syntax = _bare_syntax(re.split(r"[;&|\n`]|(?<!\w)\(|\)(?=\s+\w+=)", inner)[-1])
            return QuotingContext(syntax, syntax)
        bare = _bare_syntax(self._command)
        if is_skipped or opener == "${" or self._is_in_arithmetic():
            return QuotingContext()
        is_in_expansion = len(near) > 1 and near[-2][0] == "${"
        if opener == "$'" or is_in_expansion or self._script.endswith("$", 0, offset):
            return QuotingContext(bare, bare)
        if opener in _IN_QUOTES:
            return QuotingContext(SYNTAX if _HAS_PROGRAM.search(self._command) else _IN_QUOTES[opener], bare)
        return QuotingContext(bare, bare, trusts_quoting=True)

    def starts_command(self, offset: int) -> bool:
        """Return whether the line at `offset` starts a command, outside all quotes, brackets and here-documents."""
        self._read(offset)
        return self._at == offset and not self._open and not self._command

    def expands_at(self, offset: int) -> bool:
        """Return whether the shell certainly expands a `$` at `offset`: it is neither escaped nor in single quotes."""
        self._read(offset)
        if any(offset in text for text in self._expanded):
            return not self._script.endswith("\\", 0, offset)
        opener = self._open[-1][0] if self._open else ""
        return self._at == offset and opener not in {"'", "$'"}

    def _is_piped_into_shell(self, offset: int) -> bool:
        """Return whether the current command prints its arguments and may be piped into a shell after `offset`."""
        if not _PRINTS.match(self._command):
            return False
        end = _END_OF_PIPELINE.search(self._script, offset)
        return _PIPE_INTO_SHELL.search(self._script, offset, end.start() if end else len(self._script)) is not None

    def _is_in_arithmetic(self) -> bool:
        """Return whether the scanner is inside `((…))`, where quotes give no protection and `<<` is a shift."""
        return any(opener == "((" for opener, _, _ in self._open[-20:])

    def _read(self, offset: int) -> None:
        while self._at < offset:
            opener = self._open[-1][0] if self._open else ""
            found = _TOKENS.get(opener, _BARE).search(self._script, self._at, offset)
            if opener not in _TOKENS:
                command = self._command + self._script[self._at : found.start() if found else offset]
                self._command = command[:_COMMAND_CHARS_MAX] + command[_COMMAND_CHARS_MAX:][-_COMMAND_CHARS_MAX:]
            self._at = found.end() if found else offset
            self._skips_code = False
            if found:
                self._take(found, opener)

    def _take(self, found: re.Match[str], opener: str) -> None:
        token = found[0]
        is_new_word = not self._command[-1:].strip()
        if token.isalpha() and not (is_new_word and _FRONT.fullmatch(self._command)):
            self._command += token
        elif token == _CLOSERS.get(opener):
            before = self._open.pop()[1]
            self._command = "" if opener == "(" and not before.endswith(("<", ">", "=")) else before + '""'
        elif token in {"$[", "\\'"} or (token == "'" and opener == "${"):  # shells disagree on where these end
            self._at = len(self._script) + 1
            self._skips_code = True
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
        elif token == "`":  # ends at the next backtick, regardless of any quotes in between
            self._command = self._command + '""'
            self._skips_code = True
            self._skip_to(r"(?<!\\)(?:\\\\)*`")
        elif token == "#" and is_new_word:
            self._skip_to("$")
        elif found.lastgroup and not self._is_in_arithmetic():
            end = ("^\t*" if found["tabs"] else "^") + re.escape(found["end"]) + "$"
            is_quoted = any(quote in token for quote in "'\"\\")
            self._ends.append((end, not is_quoted))
        elif token in ";&|)\n":
            self._skips_code = bool(_RUNS_INPUT.search(self._command + " "))
            self._command = ""
            if token == "\n":
                self._skip_here_documents()
        else:
            self._command += token

    def _skip_here_documents(self) -> None:
        self._expanded.clear()
        for end, is_expanded in takewhile(lambda _: self._at <= len(self._script), self._ends):
            start = self._at
            self._skip_to(end)
            if is_expanded:
                self._expanded.append(range(start, self._at))
        self._ends.clear()

    def _skip_to(self, pattern: str) -> None:
        found = compile_regex(pattern, re.MULTILINE).search(self._script, self._at)
        self._at = found.end() if found else len(self._script) + 1


def _bare_syntax(command: str) -> re.Pattern[str]:
    return SYNTAX_IN_FRONT if _FRONT.fullmatch(command) else SYNTAX
