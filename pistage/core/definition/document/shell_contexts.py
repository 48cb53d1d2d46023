"""Analysis of shell quoting: which characters are code at an offset in a script, and where its commands start.

The check for script injection asks whether a value that a template inserts into a script could run as code. The answer
depends on where the value lands:

    echo VALUE          any metacharacter is code, such as `;` or `$`
    echo 'VALUE'        only `'` is code, because it ends the quotes
    echo "VALUE"        `"`, `$`, the backtick and the backslash are code
    VALUE --help        a space is code too, because it would give the command arguments
    sh -c 'echo VALUE'  the quotes protect nothing, because a second shell parses the string again

`ShellReader` is not a parser. It jumps from one significant token to the next, and keeps a stack of the open quotes and
brackets, and the text of the current command. Where the context is uncertain, all shell metacharacters count as code.
"""

from __future__ import annotations

import re
from typing import Final

from pistage.core.bounded_cache import compile_regex
from pistage.value import Frozen

# Characters that are code in an inserted value.

#: Operators, expansions, quotes, line breaks, and a `#` that starts a word.
SYNTAX: Final = re.compile(r"""[;&|<>()$`\\"'\n\r]|(?<!\S)#""")
#: The characters that are shell syntax in a command name, or in an assignment before it. They include whitespace, which
#: would start the command or its arguments.
SYNTAX_IN_FRONT: Final = re.compile(SYNTAX.pattern + r"|[ \t{*?]")
_SYNTAX_IN_QUOTES: Final = {"'": re.compile("'"), '"': re.compile(r'["$`\\]')}
#: What keeps an unquoted value from being literal text in one word: also whitespace, wildcards, a `#` or `~` that
#: starts a word, and brace expansion.
_ALTERS_BARE_WORD: Final = re.compile(
    r"""[;&|<>()$`\\"'\n\r \t*?\[]|(?<![^\s;&|(])#|(?<![^\s;&|(=:])~|\{(?=[^{}]*(?:,|\.\.))"""
)
_ALTERS_EXPANDED_TEXT: Final = re.compile(r"[$`\\\n]")  # a line break could end a here-document
_ALTERS_PLAIN_TEXT: Final = re.compile(r"\n")
_ALTERS_NESTED_QUOTES: Final = re.compile(r"""['"$`\\\n]""")

# Tokens that change the scanner's state.

_UNQUOTED_TOKEN: Final = re.compile(
    r"\\"  # an escape
    r"|\$[{\['(]"  # the start of ${…}, $[…], $'…' or $(…)
    r"|<<<"  # a here-string, matched so that it is not taken for a here-document
    r"""|<<(?P<tabs>-?)[ \t]*\\?['"]?"""  # a here-document: << or <<-, and any quote before its delimiter,
    r"""(?P<end>[^\s;&|<>()'"]+|(?<=')(?=')|(?<=")(?="))['"]?"""  # then the delimiter, which may be '' or ""
    r"""|['"`()#;|\n]"""  # a quote, a bracket, a comment, or the end of a command
    r"|(?<![<>])&"  # an & that is not part of a redirection such as 2>&1
    r"|\b(?:case|esac)\b"  # these act as brackets, because the patterns between them end with an unmatched )
)
#: The few tokens that matter inside each kind of quotes, and inside `${…}`.
_TOKEN_INSIDE: Final = {
    "'": re.compile("'"),
    "$'": re.compile(r"\\'?|'"),
    '"': re.compile(r'\\|\$[({\[]|["`]'),
    "${": re.compile(r"""\\|\$[({]|'[^'"`$}\\]*'|['"`}]"""),  # a plain 'string' is one token, which has no effect
}
_CLOSER_OF: Final = {"'": "'", "$'": "'", '"': '"', "(": ")", "$(": ")", "((": ")", "${": "}", "case": "esac"}
_COMMAND_ENDS: Final = frozenset(";&|)\n")
_UNESCAPED_BACKTICK: Final = r"(?<!\\)(?:\\\\)*`"  # a backtick after an even number of backslashes
_END_OF_PIPELINE: Final = re.compile(r"(?<![\\|])\n")  # a line break that does not follow \ or |
#: Separates the commands in a string that is evaluated: an operator, a subshell, or the ) before an assignment.
_INNER_SEPARATOR: Final = r"[;&|\n`]|(?<!\w)\(|\)(?=\s+\w+=)"

# Kinds of commands. These patterns match the text of a command up to the scanner's position.

_ASSIGNMENT: Final = r"\w+=\S*"
_REDIRECTION: Final = r"\d?[<>]+\s*[^\s<>]+"
_KEYWORD_OR_WRAPPER: Final = r"[!{]|if|then|elif|else|while|until|do|time|exec|env|sudo"
_BEFORE_NAME: Final = rf"\s*(?:(?:{_ASSIGNMENT}|{_REDIRECTION}|{_KEYWORD_OR_WRAPPER})\s+)*"
_PARTIAL_NAME: Final = r"""[\w./${}"'-]*"""
#: A command that has not got past its name, such as `CC=gcc sudo ./bui`.
_WITHOUT_ARGUMENTS: Final = re.compile(rf"{_BEFORE_NAME}(?:{_ASSIGNMENT}|{_PARTIAL_NAME})")
_SHELLS: Final = r"(?:a|ba|da|k|z)?sh|su"
_OTHER_LANGUAGES: Final = r"python[\d.]*|node|perl|ruby|php|pwsh|psql|mysql"
_CODE_OPTION: Final = r"-[A-Za-z]*[ce]|--eval|--command|-Command"
#: A command whose next word is evaluated as code.
_EVALUATES: Final = re.compile(
    r"(?:^|[\s/])(?:eval|ssh|trap)\s"  # any argument of these
    rf"|(?:^|[\s/])(?:{_SHELLS}|{_OTHER_LANGUAGES})\s+(?:\S+\s+){{0,8}}(?:{_CODE_OPTION})\s+\S*$"  # bash -x -c CODE
    rf"""|^{_BEFORE_NAME}(?:(?:\$\w+|"")\s+)?-c\s+\S*$"""  # $SHELL -c CODE, or -c after a program that is not known
)
#: A command that has reached the file of `ssh -i`, which `ssh` opens itself. Only other options may precede it.
_SSH_KEY: Final = re.compile(_BEFORE_NAME + r"ssh\s+(?:-[46AaCfGgKkMNnqsTtVvXxYy]+\s+|-[FiJlop]\s*+\S+\s+)*-i\s*\S*")
_NAMES_OTHER_LANGUAGE: Final = re.compile(rf"\b(?:{_OTHER_LANGUAGES})\s")
_RUNS_INPUT: Final = re.compile(rf"(?:^|[\s/|])(?:ssh|{_SHELLS})\s")  # a command that executes its here-document
_PRINTS: Final = re.compile(_BEFORE_NAME + r"(?:echo|printf)\s")
_TAKES_PROGRAM: Final = re.compile(r"(?:^|[\s/])(?:awk|sed)\s")  # a quoted argument may be a program
#: The rest of a pipeline that executes its input, such as `| sudo /bin/sh`.
_PIPE_INTO_SHELL: Final = re.compile(rf"(?<!\|)\|&?\s*(?:sudo\s+)?(?:[\w.]*/){{0,5}}(?:ssh|{_SHELLS})(?![\w.-])")

#: A prefix for code with unknown quoting rules. It opens a here-document with the delimiter `~`, so the scanner treats
#: the code as that document's text, in which quotes give no protection.
_UNKNOWN_QUOTING: Final = "<<'~'\n"
#: Stands in the text of a command for a part that was in quotes or brackets.
_ELIDED: Final = '""'

# These limits bound the work for each query.
_COMMAND_CHARS_MAX: Final = 400  # characters examined at each end of a command
_INNER_CODE_CHARS_MAX: Final = 2_000  # characters of the code for a second shell that are searched for quotes
_OUTER_COMMANDS_MAX: Final = 3  # enclosing commands examined for `eval` and the like
_ARITHMETIC_DEPTH_MAX: Final = 20  # enclosing brackets examined for `((`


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


class WordContext(Frozen, kw_only=False):
    """What a shell does to a value at one position of a script.

    `altering` matches the characters that keep the value from arriving as literal text in one word. `is_bare` is true
    outside all quotes, where the filter `q` works. `is_parsed_again` is true in the code for a second shell.
    """

    altering: re.Pattern[str]
    is_bare: bool = False
    is_parsed_again: bool = False


def script_for(words: list[str]) -> str | None:
    """Determine whether the command line `words` runs its next argument as code, as `sh -c` does.

    If it does, return a prefix that the script injection check prepends to the argument:

        ["echo"]          None: the argument is not code
        ["sh", "-c"]      "": it is shell code, and is checked as it is
        ["python", "-c"]  `_UNKNOWN_QUOTING`: it is code in another language
    """
    command = "".join(f"{word} " for word in words)[-_COMMAND_CHARS_MAX:]
    if not _EVALUATES.search(command):
        return None
    return _UNKNOWN_QUOTING if _NAMES_OTHER_LANGUAGE.search(command) else ""


class ShellReader:
    """A single-pass scanner that tracks the quoting state of a shell script. Query offsets in ascending order.

    The scanner skips comments, backticks, here-documents and escaped characters whole. If it ends up beyond the offset
    of a query, that offset is inside such text.
    """

    def __init__(self, script: str) -> None:
        self._script = script
        self._at = 0  # the offset up to which the script has been scanned
        self._command = ""  # the current command so far, without its quoted parts
        self._open: list[_Opening] = []  # innermost last
        self._here_documents: list[_HereDocument] = []  # those that start on the next line
        self._expanded: list[range] = []  # the offsets of the latest here-documents whose text the shell expands
        self._skipped_code = False  # whether a shell executes the most recently skipped text

    def place_at(self, offset: int, length: int) -> QuotingContext:
        """Return the shell quoting rules that apply to the `length` characters at `offset` in the script."""
        self._scan_to(offset)
        is_skipped = self._at > offset  # it is in a comment, backticks or a here-document, or is escaped
        opener = self._opener()

        is_in_skipped_code = is_skipped and self._skipped_code
        if self._is_evaluated() or is_in_skipped_code or self._is_piped_into_shell(offset + length):
            # A second shell parses the value, so the quotes of this script protect nothing.
            syntax = _unquoted_syntax(self._inner_command(offset, is_skipped=is_skipped))
            return QuotingContext(syntax, syntax)
        if is_skipped or opener == "${" or self._is_in_arithmetic():
            return QuotingContext()  # the rules are uncertain here, so every metacharacter counts as code

        unquoted = _unquoted_syntax(self._command)
        if self._has_unusual_quoting(offset):
            return QuotingContext(unquoted, unquoted)
        if opener in _SYNTAX_IN_QUOTES:
            syntax = SYNTAX if _TAKES_PROGRAM.search(self._command) else _SYNTAX_IN_QUOTES[opener]
            return QuotingContext(syntax, unquoted)
        return QuotingContext(unquoted, unquoted, trusts_quoting=True)

    def word_place_at(self, offset: int) -> WordContext:
        """Return what the shell does to a value at `offset` in the script."""
        self._scan_to(offset)
        opener = self._opener()
        if self._is_parsed_again(offset):
            is_protected = self._is_in_inner_quotes(offset)
            return WordContext(_ALTERS_NESTED_QUOTES if is_protected else _ALTERS_BARE_WORD, is_parsed_again=True)
        if self._at > offset:  # it is in a comment or a here-document, or is escaped
            is_expanded = any(offset in text for text in self._expanded)
            is_escaped = self._script.endswith("\\", 0, offset)
            in_text = _ALTERS_EXPANDED_TEXT if is_expanded else _ALTERS_PLAIN_TEXT
            return WordContext(_ALTERS_BARE_WORD if is_escaped else in_text)
        if opener == "${" or self._is_in_arithmetic() or self._has_unusual_quoting(offset):
            return WordContext(_ALTERS_BARE_WORD, is_parsed_again=True)  # the rules are uncertain here
        if opener in _SYNTAX_IN_QUOTES:
            return WordContext(_SYNTAX_IN_QUOTES[opener])
        return WordContext(_ALTERS_BARE_WORD, is_bare=True)

    def is_unquoted_at(self, offset: int) -> bool:
        """Return whether `offset` is outside all quotes, comments and here-documents."""
        self._scan_to(offset)
        return self._at == offset and self._opener() not in _TOKEN_INSIDE

    def is_argument_code_at(self, offset: int) -> bool:
        """Return whether `offset` is in an argument that a second shell reads as code, as after `ssh` or `sh -c`."""
        self._scan_to(offset)
        return self._at == offset and self._is_parsed_again(offset)

    def quotes_twice_at(self, offset: int) -> bool:
        """Return whether `offset` is inside quotes, and no second shell would read further quotes there."""
        self._scan_to(offset)
        if self._at != offset or self._opener() not in _SYNTAX_IN_QUOTES:
            return False
        return self._opener() == "'" or not self._is_parsed_again(offset)

    def starts_command(self, offset: int) -> bool:
        """Return whether the line at `offset` starts a command, outside all quotes, brackets and here-documents."""
        self._scan_to(offset)
        return self._at == offset and not self._open and not self._command

    def expands_at(self, offset: int) -> bool:
        """Return whether the shell certainly expands a `$` at `offset`: it is neither escaped nor in single quotes."""
        self._scan_to(offset)
        if any(offset in text for text in self._expanded):
            return not self._script.endswith("\\", 0, offset)  # in a here-document, only a backslash prevents it
        return self._at == offset and self._opener() not in {"'", "$'"}

    def _opener(self) -> str:
        """Return the innermost open quote or bracket, or "" if there is none."""
        return self._open[-1].token if self._open else ""

    def _has_unusual_quoting(self, offset: int) -> bool:
        """Return whether `offset` is in a place where the usual rules for quotes do not hold.

        These places are `$'VALUE'`, quotes or brackets directly inside an expansion as in `${name:-"VALUE"}`, and the
        position right after a `$`.
        """
        is_nested_in_expansion = len(self._open) > 1 and self._open[-2].token == "${"
        follows_dollar = self._script.endswith("$", 0, offset)
        return self._opener() == "$'" or is_nested_in_expansion or follows_dollar

    def _is_evaluated(self) -> bool:
        """Return whether the current command, or one around it, runs the current word as code."""
        outer_commands = [opening.command_before for opening in self._open[-_OUTER_COMMANDS_MAX:]]
        return any(_EVALUATES.search(command) for command in (self._command, *outer_commands))

    def _is_parsed_again(self, offset: int) -> bool:
        """Return whether a second shell reads the text at `offset` as code."""
        if self._at > offset:
            return self._skipped_code
        if all(one.token in _SYNTAX_IN_QUOTES for one in self._open) and _SSH_KEY.fullmatch(self._command):
            return False
        is_shell_code = self._is_evaluated() and not _NAMES_OTHER_LANGUAGE.search(self._command)
        return is_shell_code or self._is_piped_into_shell(offset)

    def _is_in_inner_quotes(self, offset: int) -> bool:
        """Return whether a second shell finds `offset` inside quotes, as in `ssh host "rm 'VALUE'"`."""
        if self._at > offset:
            start = max(self._script.rfind(character, 0, offset) for character in "\n`") + 1
        elif self._opener() in _SYNTAX_IN_QUOTES:
            start = self._open[-1].offset
        else:
            return False
        if offset - start > _INNER_CODE_CHARS_MAX:
            return False
        code = self._script[start:offset]
        if self._opener() == '"':
            code = code.replace('\\"', '"')
        inner = ShellReader(code)
        inner._scan_to(len(code))
        return inner._opener() in _SYNTAX_IN_QUOTES

    def _is_piped_into_shell(self, offset: int) -> bool:
        """Return whether the current command prints its arguments and may be piped into a shell after `offset`."""
        if not _PRINTS.match(self._command):
            return False
        end = _END_OF_PIPELINE.search(self._script, offset)
        return _PIPE_INTO_SHELL.search(self._script, offset, end.start() if end else len(self._script)) is not None

    def _is_in_arithmetic(self) -> bool:
        """Return whether the scanner is inside `((…))`, where quotes give no protection and `<<` is a shift."""
        return any(opening.token == "((" for opening in self._open[-_ARITHMETIC_DEPTH_MAX:])

    def _inner_command(self, offset: int, *, is_skipped: bool) -> str:
        """Return the start of the command that a second shell would be reading at `offset`.

        For example, at VALUE in `sh -c 'cd a; make VALUE'`, the result is " make ".
        """
        if is_skipped or self._opener() in _SYNTAX_IN_QUOTES:
            start = self._open[-1].offset if self._open else 0
            code = self._script[start:offset][-_COMMAND_CHARS_MAX:]
        else:
            code = self._command.rpartition(" ")[2]  # without quotes, the code is the current word
        return re.split(_INNER_SEPARATOR, code)[-1]

    def _scan_to(self, offset: int) -> None:
        while self._at < offset:
            opener = self._opener()
            found = _TOKEN_INSIDE.get(opener, _UNQUOTED_TOKEN).search(self._script, self._at, offset)
            is_quoted = opener in _TOKEN_INSIDE
            if not is_quoted:
                plain_text = self._script[self._at : found.start() if found else offset]
                self._command = _without_middle(self._command + plain_text)
            self._at = found.end() if found else offset
            self._skipped_code = False
            if found:
                self._take_token(found, opener)

    def _take_token(self, found: re.Match[str], opener: str) -> None:
        """Update the state for the token `found`, which lies inside the quote or bracket `opener`."""
        token = found[0]
        if token in {"case", "esac"} and not self._expects_command_name():
            self._command += token  # an ordinary word, as in `echo case`
        elif token == _CLOSER_OF.get(opener):
            self._close()
        elif _is_ambiguous(token, opener):  # the rest of the script counts as code
            self._skip_rest()
            self._skipped_code = True
        elif token in _CLOSER_OF:  # its keys are the opening quotes and brackets
            self._open_with(token)
        elif token == "\\":
            self._skip_escaped_character()
        elif token == "`":  # ends at the next backtick, regardless of any quotes in between
            self._command += _ELIDED
            self._skipped_code = True
            self._skip_past(_UNESCAPED_BACKTICK)
        elif opener not in _TOKEN_INSIDE:
            self._take_unquoted_token(found)

    def _take_unquoted_token(self, found: re.Match[str]) -> None:
        token = found[0]
        if token == "#" and self._is_between_words():
            self._skip_past("$")  # skips the comment: this pattern matches the end of the line
        elif found["end"] is not None and not self._is_in_arithmetic():  # a token such as <<EOF, whose `end` is EOF
            self._here_documents.append(_here_document(found))
        elif token in _COMMAND_ENDS:
            # If the command is a shell, its here-document is code. That text is skipped below.
            self._skipped_code = bool(_RUNS_INPUT.search(self._command + " "))
            self._command = ""
            if token == "\n":
                self._skip_here_documents()
        else:
            self._command += token

    def _is_between_words(self) -> bool:
        return not self._command or self._command[-1].isspace()

    def _expects_command_name(self) -> bool:
        return self._is_between_words() and _WITHOUT_ARGUMENTS.fullmatch(self._command) is not None

    def _open_with(self, token: str) -> None:
        is_arithmetic = token == "(" and self._script.endswith("((", 0, self._at)
        self._open.append(_Opening("((" if is_arithmetic else token, self._command, self._at))
        if token not in _TOKEN_INSIDE:  # brackets contain commands of their own, while quotes continue the current one
            self._command = ""

    def _close(self) -> None:
        opening = self._open.pop()
        # A subshell is a whole command. `<(…)`, `>(…)` and `name=(…)` are only words of a command.
        is_subshell = opening.token == "(" and not opening.command_before.endswith(("<", ">", "="))
        self._command = "" if is_subshell else opening.command_before + _ELIDED

    def _skip_escaped_character(self) -> None:
        continues_line = self._script.startswith("\n", self._at)
        if not continues_line:
            self._command += "/"  # a stand-in that continues the word, and has no meaning to a shell
        self._at += 1

    def _skip_here_documents(self) -> None:
        self._expanded.clear()
        for document in self._here_documents:
            if self._at > len(self._script):  # `_skip_rest` was called, because the previous document never ends
                break
            start = self._at
            self._skip_past(document.end_pattern)
            if document.is_expanded:
                self._expanded.append(range(start, self._at))
        self._here_documents.clear()

    def _skip_past(self, pattern: str) -> None:
        found = compile_regex(pattern, re.MULTILINE).search(self._script, self._at)
        if found:
            self._at = found.end()
        else:
            self._skip_rest()

    def _skip_rest(self) -> None:
        self._at = len(self._script) + 1  # beyond every offset that can be queried


class _Opening(Frozen, kw_only=False):
    """A quote or bracket that is not closed yet."""

    token: str
    command_before: str
    offset: int  # of the first character inside


class _HereDocument(Frozen, kw_only=False):
    end_pattern: str  # matches the line with the delimiter
    is_expanded: bool  # the delimiter is not quoted, so the shell expands `$` in the text


def _here_document(found: re.Match[str]) -> _HereDocument:
    """Describe the here-document that a token such as `<<-'EOF'` announces."""
    indentation = "\t*" if found["tabs"] else ""
    is_quoted = any(quote in found[0] for quote in "'\"\\")
    return _HereDocument(f"^{indentation}{re.escape(found['end'])}$", is_expanded=not is_quoted)


def _is_ambiguous(token: str, opener: str) -> bool:
    """Return whether shells disagree on where the construct with this token ends."""
    starts_old_arithmetic = token == "$["
    is_escaped_quote = token == "\\'"  # this token occurs only inside $'…'
    is_quote_in_expansion = token == "'" and opener == "${"
    return starts_old_arithmetic or is_escaped_quote or is_quote_in_expansion


def _unquoted_syntax(command: str) -> re.Pattern[str]:
    """Return the characters that are code in an unquoted value after the text `command`."""
    return SYNTAX_IN_FRONT if _WITHOUT_ARGUMENTS.fullmatch(command) else SYNTAX


def _without_middle(command: str) -> str:
    """Shorten a long command to its start, which has the program, and its end, which has the latest option."""
    start = command[:_COMMAND_CHARS_MAX]
    rest = command[_COMMAND_CHARS_MAX:]
    return start + rest[-_COMMAND_CHARS_MAX:]
