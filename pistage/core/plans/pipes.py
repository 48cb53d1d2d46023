"""Finds the pipes of a shell script, and those for which `pipefail` would turn a true condition into a false one.

A command such as `head` or `grep -q` stops reading early. The command before it then dies of SIGPIPE, so with
`pipefail` the pipe fails although it has found what it looked for. Outside a condition, that fails the step visibly.

The parser follows the POSIX grammar and the usual extensions of Bash, but checks no syntax: the shell does that.
"""

from __future__ import annotations

import re
from collections.abc import Container, Sequence
from itertools import chain, dropwhile, islice
from typing import Final

from pistage.core.plans.shell_tokens import DEPTH_MAX, NestingError, ShellToken, tokens_of
from pistage.value import Frozen

_MAY_MATTER: Final = re.compile(r"\||pipefail|\b(?:source|eval)\s|(?<![\w./])\.\s")
_LIST_ENDS: Final = frozenset({")", "}", ";;", ";&", ";;&", "then", "elif", "else", "fi", "do", "done", "esac", ""})
_SEPARATORS: Final = frozenset({";", "&", "\n"})
_ASSIGNMENT: Final = re.compile(r"\w+(?:\[[^]]*\])?\+?=")
_STATUS: Final = re.compile(r"\$\?")
_STATUS_OF_SIGPIPE: Final = re.compile(r"\b141\b")
#: Commands that run their arguments as a command.
_WRAPPERS: Final = frozenset({"command", "exec", "env", "sudo", "busybox", "time"})
#: What else may precede a program: wrappers that have arguments, as in `timeout 5`, and the options of any wrapper.
_BEFORE_PROGRAM: Final = re.compile(r"timeout|stdbuf|nice|-.*|[\d.]+[smhd]?")
_SUCCESSFUL_EXITS: Final = (["exit", "0"], ["return", "0"])
_RUNS_OTHER_CODE: Final = frozenset({".", "source", "eval"})
#: The options of `grep` that end it at a match. The letters before them are other options that take no value.
_GREP_STOPS: Final = re.compile(r"-[abcEFGHhIinoPrRsUvwxz]*[qmlL].*|--(?:quiet|silent|max-count.*|files-with.*)")
_GREP_TAKES_VALUE: Final = re.compile(r"-[abcEFGHhIinoPrRsUvwxz]*[ef]")
#: The command `q` of `sed`, after an address or another command.
_SED_QUITS: Final = re.compile(r"(?:^|[;{\n\d/$!])[ \t]*[qQ]\d*[ \t]*(?:[;}\n]|$)")
#: The statement `exit` of `awk`, rather than that word in a pattern or a string.
_AWK_EXITS: Final = re.compile(r"(?:[{;)\n]|\belse\b)[ \t]*exit\b")
_AWK_END: Final = re.compile(r"\bEND\b")
_GREP_REPAIR: Final = (
    "let grep read everything, as in | grep PATTERN >/dev/null, or write set +o pipefail if the input never ends"
)
_LOOP_REPAIR: Final = "write the input to a file first, and let the loop read that file"
_HEAD_REPAIR: Final = "let the command read everything, as in | sed -n 1p"


class EarlyReader(Frozen, kw_only=False):
    """A command that stops reading its pipe early, and how to avoid that."""

    command: str
    repair: str


class ScriptPipes(Frozen):
    """What `pipefail` means for a script."""

    has_pipe: bool = False
    may_need_option: bool = False  # it has a pipe, names `pipefail`, or runs code that may have a pipe
    in_condition: EarlyReader | None = None  # the first one whose pipe decides a condition while `pipefail` is on


def pipes_of(script: str) -> ScriptPipes:
    """Analyze a script that starts with `pipefail` turned on."""
    if not _MAY_MATTER.search(script):
        return ScriptPipes()
    parser = _Parser()
    try:
        parser.script(tokens_of(script))
    except NestingError:
        return ScriptPipes(has_pipe="|" in script, may_need_option=True)
    return ScriptPipes(
        has_pipe=parser.has_pipe,
        may_need_option=parser.has_pipe or parser.runs_other_code or "pipefail" in script,
        in_condition=parser.in_condition,
    )


class _Parser:
    """A recursive descent parser. Each rule returns the early reader that can decide the status of what it read."""

    def __init__(self) -> None:
        self.has_pipe = False
        self.runs_other_code = False
        self.in_condition: EarlyReader | None = None
        self._has_pipefail = True
        self._loop_exit = ""  # a command that can end the current loop early and successfully
        self._functions: dict[str, EarlyReader | None] = {}
        self._reading_functions: dict[str, EarlyReader | None] = {}  # the early readers that functions start with
        self._pending: list[ShellToken] = []  # the next token is the last
        self._depth = 0

    def script(self, tokens: Sequence[ShellToken]) -> EarlyReader | None:
        outer = self._pending
        had_pipefail = self._has_pipefail  # a command substitution is a subshell
        self._pending = list(reversed(tokens))
        last = self._list()
        while self._pending:  # a closing word without its opening
            self._pending.pop()
            last = self._list()
        self._pending = outer
        self._has_pipefail = had_pipefail
        return last

    def _list(self) -> EarlyReader | None:
        self._depth += 1
        if self._depth > DEPTH_MAX:
            raise NestingError
        last = None
        self._skip(_SEPARATORS)
        while self._next not in _LIST_ENDS:
            if last and self._next_command_has(_STATUS) and not self._expects_sigpipe():
                self._decides(last)
            passed_on = last if self._next == "return" and not self._has_argument() else None
            last = self._and_or() or passed_on
            self._skip(_SEPARATORS)
        self._depth -= 1
        return last

    def _and_or(self) -> EarlyReader | None:
        last = self._pipeline()
        while self._next in {"&&", "||"}:
            operator = self._take()
            self._skip({"\n"})
            # `|| true` discards the status, and `|| [ $? = 141 ]` expects SIGPIPE.
            if last and not (operator == "||" and (self._next in {"true", ":"} or self._expects_sigpipe())):
                self._decides(last)
            last = self._pipeline()
        return last

    def _pipeline(self) -> EarlyReader | None:
        is_negated = self._next == "!"
        self._skip({"!", "time"})
        found = self._command(reads_pipe=False)
        while self._next in {"|", "|&"}:
            self.has_pipe = True
            self._take()
            self._skip({"\n"})
            found = self._command(reads_pipe=True) or found
        if is_negated:
            self._decides(found)
        return found

    def _command(self, *, reads_pipe: bool) -> EarlyReader | None:
        match self._next:
            case "(" | "{":
                first = self._reader_at_start()
                found = self._group() or (first if reads_pipe and self._has_pipefail else None)
            case "if":
                found = self._conditional()
            case "while" | "until" | "for" | "select":
                found = self._loop(reads_pipe=reads_pipe)
            case "case":
                found = self._case()
            case "[[":
                self._skip_past("]]")
                found = None
            case _:
                return self._simple_command(reads_pipe=reads_pipe)
        self._words()  # redirections
        return found

    def _group(self) -> EarlyReader | None:
        is_subshell = self._take() == "("
        had_pipefail = self._has_pipefail
        found = self._list()
        if is_subshell:
            self._has_pipefail = had_pipefail
        self._take()
        return found

    def _conditional(self) -> EarlyReader | None:
        """Read `if`, `while` or `until`, up to its closing word."""
        found = None
        keyword = self._take()
        while keyword in {"if", "while", "until", "elif", "then", "else", "do"}:
            last = self._list()
            if keyword in {"then", "else", "do"}:
                found = last or found
            else:
                self._decides(last)
            keyword = self._take()
        return found

    def _loop(self, *, reads_pipe: bool) -> EarlyReader | None:
        keyword = self._next
        outer_exit = self._loop_exit
        self._loop_exit = ""
        if keyword in {"while", "until"}:
            found = self._conditional()
        else:
            self._skip_past("do")
            found = self._list()
            self._take()
        own_exit = self._loop_exit
        self._loop_exit = outer_exit if own_exit in {"", "break"} else own_exit
        if own_exit and reads_pipe and self._has_pipefail:
            return EarlyReader(f"{keyword} … {own_exit}", _LOOP_REPAIR)
        return found

    def _case(self) -> EarlyReader | None:
        found = None
        self._skip_past("in")
        self._skip({"\n"})
        while self._next not in {"esac", ""}:
            self._skip_past(")")  # a `|` between patterns is no pipe
            found = self._list() or found
            self._skip({";;", ";&", ";;&", "\n"})
        self._take()
        return found

    def _simple_command(self, *, reads_pipe: bool) -> EarlyReader | None:
        tokens = self._words()
        substituted = [self.script(inner) for token in tokens for inner in token.substitutions]
        words = _command_words(tokens)
        if words[:1] == ["function"] or (words and self._next == "("):
            self._function(words)
            return None
        if not tokens and self._next not in _LIST_ENDS and self._next not in _SEPARATORS:
            self._take()  # an operator without a command before it
        if not words:  # an assignment has the status of its last command substitution
            return substituted[-1] if substituted else None
        self.runs_other_code |= words[0] in _RUNS_OTHER_CODE
        if words[0] == "break" or words in _SUCCESSFUL_EXITS:
            self._loop_exit = self._loop_exit if self._loop_exit not in {"", "break"} else words[0]
        if words[0] == "set" and "pipefail" in words:
            self._has_pipefail = not words[words.index("pipefail") - 1].startswith("+")
        self.runs_other_code |= words[0] == "trap" and any("|" in word for word in words)
        if not self._has_pipefail:
            return None
        if words[0] in self._functions:
            return self._functions[words[0]] or (self._reading_functions[words[0]] if reads_pipe else None)
        return _early_reader(words) if reads_pipe else None

    def _function(self, words: Sequence[str]) -> None:
        """Read the body of a function, after `NAME` or `function NAME`."""
        name = words[1] if len(words) > 1 else words[0]
        if self._next == "(":
            self._skip_past(")")
        self._skip({"\n"})
        if self._next in {"(", "{"}:
            self._reading_functions[name] = self._reader_at_start()
            self._functions[name] = self._group()

    def _reader_at_start(self) -> EarlyReader | None:
        """Return the early reader with which the next group starts, unless a later command may read the rest."""
        inside = dropwhile(lambda token: token.raw == "\n", islice(reversed(self._pending), 1, None))
        words: list[ShellToken] = []
        for token in inside:
            if token.is_operator and not token.is_redirection:
                following = next((one.raw for one in chain([token], inside) if one.raw not in _SEPARATORS), "")
                command = _command_words(words)
                return _early_reader(command) if command and following in {")", "}"} else None
            words.append(token)
        return None

    def _has_argument(self) -> bool:
        return len(self._pending) > 1 and not self._pending[-2].is_operator

    def _words(self) -> list[ShellToken]:
        """Read the words of a simple command, without its redirections."""
        words: list[ShellToken] = []
        while self._pending:
            token = self._pending[-1]
            starts_body = token.raw == "{" and bool(words) and words[0].raw == "function"
            if starts_body or (token.is_operator and not token.is_redirection):
                break
            if not words and token.raw in _LIST_ENDS:
                break
            self._pending.pop()
            if not token.is_redirection:
                words.append(token)
            elif self._pending and not self._pending[-1].is_operator:
                self._take()
        return words

    def _decides(self, reader: EarlyReader | None) -> None:
        self.in_condition = self.in_condition or reader

    @property
    def _next(self) -> str:
        return self._pending[-1].raw if self._pending else ""

    def _expects_sigpipe(self) -> bool:
        return self._next_command_has(_STATUS) and self._next_command_has(_STATUS_OF_SIGPIPE)

    def _next_command_has(self, pattern: re.Pattern[str]) -> bool:
        for token in reversed(self._pending):
            if token.is_operator:
                break
            if pattern.search(token.raw):
                return True
        return False

    def _take(self) -> str:
        """Consume a token whose exit status does not matter, and return its text."""
        if not self._pending:
            return ""
        token = self._pending.pop()
        for inner in token.substitutions:
            self.script(inner)
        return token.raw

    def _skip(self, tokens: Container[str]) -> None:
        while self._next in tokens:
            self._take()

    def _skip_past(self, end: str) -> None:
        while self._take() not in {end, ""}:
            pass


def _command_words(tokens: Sequence[ShellToken]) -> list[str]:
    """Return the program and its arguments, without the assignments and wrappers before them."""
    for at, token in enumerate(tokens):
        if not _ASSIGNMENT.match(token.raw) and token.text not in _WRAPPERS:
            return [one.text for one in tokens[at:]]
    return []


def _early_reader(words: Sequence[str]) -> EarlyReader | None:
    path, *arguments = list(dropwhile(_BEFORE_PROGRAM.fullmatch, words)) or [""]
    program = path.rpartition("/")[2]
    match program:
        case "grep" | "egrep" | "fgrep" | "zgrep" | "rg":
            option = _stopping_option(arguments)
            return EarlyReader(f"{program} {option}", _GREP_REPAIR) if option else None
        case "head":
            # With a negative count, as in `head -n -1`, it has to read everything.
            stops = not re.search(r"(?:-[nc] ?|--(?:lines|bytes)[= ])-\d", " ".join(arguments))
        case "sed":
            stops = any(map(_SED_QUITS.search, arguments))
        case "awk" | "gawk" | "mawk":
            stops = any(_AWK_EXITS.search(_AWK_END.split(one)[0]) for one in arguments)
        case _:
            stops = program == "read"
    return EarlyReader(program, _HEAD_REPAIR) if stops else None


def _stopping_option(arguments: Sequence[str]) -> str:
    """Return the option that ends `grep` at a match, or ""."""
    is_value = False
    for argument in arguments:
        if argument == "--":
            break
        if not is_value and _GREP_STOPS.fullmatch(argument):
            return argument
        is_value = not is_value and _GREP_TAKES_VALUE.fullmatch(argument) is not None
    return ""
