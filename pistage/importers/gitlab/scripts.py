"""Reads the scripts of a GitLab CI job: the variables that they need and write, and how they use Docker or kaniko.

The shell code is matched with regular expressions, not parsed, so the results are estimates. A script is a sequence of
`lines`, each of which is one item of the job's script and may contain newlines. A *read* is a use of a variable, such
as `$A`. A *setting* is a command that gives it a value, such as `A=1` or `read A`. In `echo $A; B=1; echo $B`, only `A`
is read before its first setting, so only `A` must come from outside the script.

GitLab calls each of the `lines` a command, so `command_index` is an index into `lines`. `_COMMAND` finds the single
shell commands within them. A *position* is an offset in the script, with its lines joined by newlines.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Collection, Iterator, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from pistage.core.definition.other_tools.variables import is_of_system
from pistage.core.plans.compat import is_set_by
from pistage.core.plans.plan import Compat
from pistage.core.values.nodes import shortened
from pistage.importers.conversion import SECRET_LIKE, Draft, NotConvertedError, local_commands

#: The value of an assignment: any sequence of command substitutions, quoted strings and plain text. The alternatives
#: are, in order: `$(…`, backquotes, double quotes, single quotes, and plain text up to a space or an operator.
_VALUE: Final = r"""(?>(?:\$\([^)]*|`[^`]*`?|"(?:\\.|[^"\\])*"?|'[^']*'?|[^\s;&|][^\s;&|$`"']*)*)"""
#: `NAME=value` or `NAME+=value`. Group 1 is the name and group 2 the value.
_ASSIGNMENT: Final = re.compile(rf"([A-Za-z_]\w{{0,99}})\+?=({_VALUE})")
#: Finds commands: the end of each match is the start of a command. A command starts at the start of a line, after an
#: operator such as `;` or a keyword such as `then`, or with the word `for`. The lookbehind rules out a keyword that is
#: only the end of a longer word or path.
_COMMAND: Final = re.compile(
    r"(?m)(?:^|[;&|(){`]|(?<![\w./-])(?:(?:if|while|until|then|do|else|let|export|readonly) |(?=for )))[ \t]*+(?=\w)"
)
#: How a command sets variables: its assignments, and then the names that it declares. An argument that looks like an
#: assignment, as in `make NAME=1`, sets nothing. In `IFS=, read A B`, `assigned` is `IFS=, ` and `declared` the rest.
_SETTING: Final = re.compile(
    rf"(?P<assigned>(?:(?:(?:local|declare)(?: -\w+)? )?[A-Za-z_]\w{{0,99}}\+?={_VALUE}[ \t]*)*)"
    r"(?P<declared>for +\w+ +in\b|(?:read|local|declare|getopts|mapfile|readarray) [^\n;&|<=]{0,200})?"
)
_SETTING_CHARS_MAX: Final = 500
#: The start of code that runs later than it is written: `name() {`, `function name` or `trap`.
_FUNCTION_OR_TRAP: Final = re.compile(r"\w ?\(\)\s{0,20}\{|\b(?:function|trap) ")
_DOCKER_COMMAND: Final = re.compile(r"\bdocker[ -][^\n;&|]*")
#: An option of Docker with only a name after it, which passes on the variable of that name.
_PASSED_ON: Final = re.compile(r"( (?:-e|--env|--build-arg)[ =])(?=[A-Z][A-Z0-9_]*(?!\S))")
#: A use of a variable. `test` is a `-n` or `-z` before it, and `operator` is that of `${NAME:-default}` and the like.
_READ: Final = re.compile(
    r'(?<!\\)(?P<test>-[nz] "?)?'
    r"\$(?:\{[#!]?(?P<braced>[A-Za-z_]\w*)(?P<operator>:?[-=+?])?|(?P<bare>[A-Za-z_]\w*))",
    re.ASCII,
)
#: Text in which `$` has another meaning. The alternatives are, in order:
#: - A comment line.
#: - A here-document with a quoted delimiter (group 1), as in `<<'EOF'`, up to the line `EOF` or the end of the text.
#: - A command such as `awk` or `jq`, up to the end of its single-quoted arguments.
_NOT_SHELL: Final = re.compile(
    r"""^[ \t]*#[^\n]*|<<-? *["'\\](\w+).*?(?:^[ \t]*\1$|\Z)"""
    r"""|\b(?:g?awk|jq|yq|perl|php|sed|envsubst)\b(?:[^'"\n;&|$]{0,200}'[^']*')+""",
    re.MULTILINE | re.DOTALL,
)
#: Matches an escaped character or a double-quoted string as group 1, or else a single-quoted string. Replacing each
#: match with group 1 therefore removes only the single-quoted strings.
_QUOTED: Final = re.compile(r"""(\\.|"(?:\\.|[^"\\])*")|'[^']*'""", re.DOTALL)
#: A command that may set any variable: `source`, `.`, `eval` or `export $(…)`.
_SOURCES: Final = re.compile(r"(?m)(?:^|[;&])[ \t]{0,200}(?:source|\.|eval|export +\$\(\w+) ")
#: Names that the container image may set, such as `JAVA_HOME`, although a GitLab project could set them too. The first
#: alternative is any name with a lowercase letter, such as `http_proxy`.
_MAY_COME_FROM_IMAGE: Final = re.compile(r".*[a-z].*|\w*PATH|\w+_(?:HOME|VERSION)|USER|TMPDIR|CC|CXX|GOROOT")
#: Names that say where and as whom to log in. GitLab projects keep them beside the password.
_LOGIN_NAME: Final = re.compile(
    r"(?:\w+_)?(?:USER|USERNAME|LOGIN|HOSTS?|SERVER|IP|AUTH|CERT|KUBE_?CONFIG|KEY_ID|CLIENT_ID|ACCOUNT_ID|PRIVATE_KEY\w+)"
)
_REGISTRY_LOGIN: Final = frozenset({"CI_REGISTRY_USER", "CI_REGISTRY_PASSWORD", "CI_DEPLOY_USER", "CI_DEPLOY_PASSWORD"})
#: The subcommands of `docker` that create no container, network or volume, as alternatives of a regular expression.
_IMAGE_SUBCOMMANDS: Final = (
    "build|buildx|push|pull|login|logout|tag|info|version|--version|images|rmi|manifest|inspect|save|load"
)


class UnsetVariable(Enum):
    """How to import a variable that a script reads and the file does not set."""

    SECRET = auto()
    OPTIONAL = auto()  # the script handles its absence
    DOUBTFUL = auto()  # the image or a sourced file may set it, so it is checked when the script runs
    MISSING = auto()  # the script needs it, and no source for it is known


class _UnsetRead(NamedTuple):
    """A place where a script reads a variable that may be unset."""

    command_index: int
    handling: str  # the syntax that copes with an unset variable, such as `-n`, `:-` or `+=`; "" if there is none

    @property
    def is_handled(self) -> bool:
        """Whether this read copes with an unset variable."""
        return bool(self.handling)

    @property
    def protects_later_reads(self) -> bool:
        """Whether this read assigns the variable (`${A:=1}`, `A="$A x"`) or tests it (`-n "$A"`)."""
        is_assignment = self.handling.endswith("=")  # `=`, `:=` or `+=`
        is_test = self.handling.startswith(("-n", "-z"))
        return is_assignment or is_test


def unset_variables(lines: Sequence[str], known: Collection[str]) -> Iterator[tuple[str, UnsetVariable, int]]:
    """Yield each variable that the commands `lines` read before they set it, unless it is `known`.

    Each item is the variable's name, how to import it, and the index of the first command that reads it.
    """
    lines = [_expansions_of(line) for line in lines]
    # The index of the first command that may set any variable, or an index past the end if there is none.
    sourced_at = next((at for at, line in enumerate(lines) if _SOURCES.search(line)), len(lines))
    for name, reads in _reads_before_setting(lines).items():
        # Skip the shell's own variables, and those that Pistage provides when it emulates GitLab CI.
        if name in known or is_of_system(name) or is_set_by(Compat.GITLAB, name):
            continue
        first = reads[0]
        is_handled = first.protects_later_reads or all(read.is_handled for read in reads)
        is_sourced = sourced_at < first.command_index
        is_login = all(" login " in lines[read.command_index] for read in reads)
        kind = _kind_of(name, is_handled=is_handled, is_sourced=is_sourced, is_login=is_login)
        yield name, kind, first.command_index


def _reads_before_setting(lines: Sequence[str]) -> dict[str, list[_UnsetRead]]:
    """Return, for each variable, the places that read it while it may be unset."""
    script = "\n".join(lines)
    line_start = 0  # the position of the current line
    first_values = _first_settings(script)
    deferral = _FUNCTION_OR_TRAP.search(script)
    deferred_at = deferral.start() if deferral else len(script)  # the first function or trap, if there is one
    reads: dict[str, list[_UnsetRead]] = {}
    for index, line in enumerate(lines):
        # The variables that the line reads outside single quotes.
        expanded = {one["braced"] or one["bare"] for one in _READ.finditer(_QUOTED.sub(r"\1", line))}
        for read in _READ.finditer(line):
            name = read["braced"] or read["bare"]
            position = line_start + read.start()
            is_extended = False
            if name in first_values:
                first_value = first_values[name]
                if _may_run_after_setting(position, first_value, deferred_at):
                    continue
                # A read inside the variable's own first value, as in `A="$A x"`, may just add to an optional list.
                is_extended = position in first_value and _extends(name, script[first_value.start : first_value.stop])
            # A name in single quotes may still be expanded, as in `sh -c`. A lowercase one is usually just text.
            if name.isupper() or name in expanded:
                handling = _handling_of(read, is_extended=is_extended)
                reads.setdefault(name, []).append(_UnsetRead(command_index=index, handling=handling))
        line_start += len(line) + 1  # including the newline
    return reads


def _may_run_after_setting(position: int, first_value: range, deferred_at: int) -> bool:
    """Return whether the read at `position` may run after the variable is set to the value at `first_value`.

    `deferred_at` is the position of the script's first function or trap, whose body runs later than it is written.
    """
    follows_setting = position >= first_value.stop
    may_be_in_function = deferred_at < position < first_value.start
    return follows_setting or may_be_in_function


def _handling_of(read: re.Match[str], *, is_extended: bool) -> str:
    """Return the shell syntax with which a read copes with an unset variable, or "" if the read does not cope.

    The result is a test such as `-n`, an operator such as `:-`, or `+=` if the read extends the variable, as in
    `A="$A x"`.
    """
    handling: str = read["test"] or read["operator"] or ""
    if not handling and is_extended:
        return "+="
    return handling


def _expansions_of(command: str) -> str:
    """Return a command in which `$NAME` marks each use of a variable, including that of `docker run -e NAME`."""
    command = _NOT_SHELL.sub("", command).replace("\\\n", " ")
    return _DOCKER_COMMAND.sub(lambda one: _PASSED_ON.sub(r"\1$", one[0]), command)


def _is_for_one_command(setting: re.Match[str]) -> bool:
    """Return whether assignments apply only to the command that follows them, as in `NAME=1 make`."""
    script = setting.string
    text = setting[0]
    if script.endswith(("export ", "readonly ", "let "), 0, setting.start()):  # `export A=1 B`
        return False
    if text.startswith(("local ", "declare ")):  # `local A=1 B`
        return False
    if setting["declared"]:  # `IFS=, read A`, which sets `A` for good
        return False
    if "(" in text:  # in `A=(x y)`, the match ends before `y`, which is not a command
        return False
    next_char = script[setting.end() : setting.end() + 1]
    is_command_next = re.match(r"[\w./]", next_char) is not None
    return text.endswith((" ", "\t")) and is_command_next


def _first_settings(script: str) -> dict[str, range]:
    """Return, for each variable that a script sets, the range of positions in `script` of its first value.

    A variable that is declared without a value, as by `read` or `for`, gets an empty range at the declaration's end.
    """
    found: dict[str, range] = {}
    for lead_in in _COMMAND.finditer(script):
        start = lead_in.end()
        command = _SETTING.match(script, start, start + _SETTING_CHARS_MAX)
        if command is None or _is_for_one_command(command):
            continue
        for one in _ASSIGNMENT.finditer(script, *command.span("assigned")):
            found.setdefault(one[1], range(*one.span(2)))  # group 1 is the name, and group 2 the value
        # Every word counts as a name, so `read -r A` records `read` and `-r` as well as `A`.
        for name in (command["declared"] or "").split():
            found.setdefault(name, range(command.end(), command.end()))
    return found


def _extends(name: str, value: str) -> bool:
    """Return whether `value` adds to the list in the variable `name`, as `"$CFLAGS -O2"` does."""
    items = re.split("[: ]" if name.endswith("PATH") else " ", value.strip('"'))
    has_substitution = re.search(r"\$\(|`", value) is not None
    has_old_value = f"${name}" in items or f"${{{name}}}" in items
    return len(items) > 1 and not has_substitution and has_old_value


def _kind_of(name: str, *, is_handled: bool, is_sourced: bool, is_login: bool) -> UnsetVariable:
    """Classify an unset variable by its name and by how the script uses it.

    `is_handled` means that the script copes with its absence, `is_sourced` that a command such as `source` precedes its
    first read, and `is_login` that only `login` commands read it.
    """
    if name in _REGISTRY_LOGIN or (name in {"CI_JOB_TOKEN", "CI_BUILD_TOKEN"} and is_login):
        return UnsetVariable.SECRET
    # GitLab predefines the names with these prefixes, except for credentials such as `GITLAB_TOKEN`. The caller has
    # skipped those that Pistage provides.
    is_gitlab_secret = name.startswith("GITLAB_") and SECRET_LIKE.search(name)
    if name.startswith(("CI_", "GITLAB_")) and not is_gitlab_secret:
        return UnsetVariable.MISSING
    if SECRET_LIKE.search(name):
        return UnsetVariable.SECRET
    if is_handled:
        return UnsetVariable.OPTIONAL
    if is_sourced or _MAY_COME_FROM_IMAGE.fullmatch(name):
        return UnsetVariable.DOUBTFUL
    return UnsetVariable.SECRET if _LOGIN_NAME.fullmatch(name) else UnsetVariable.MISSING


def dotenv_names(lines: Sequence[str], file: str) -> list[str]:
    """Return the variables that the commands `lines` write to the dotenv report `file`.

    Raises NotConvertedError unless there are writes, and each has a form like `echo NAME=value >> file`.
    """
    base = re.escape(file.rpartition("/")[2])
    # A write is a line in which `>` or `tee` precedes the file's base name.
    writes = [line for line in "\n".join(lines).splitlines() if re.search(rf"(?:>|\btee\b).{{0,200}}{base}", line)]
    names = [re.findall(r"""\b(?:echo|printf) +["']?([A-Za-z_]\w*)=""", line) for line in writes]
    has_several_in_line = any(re.search(r"\\n\w", line) for line in writes)  # as in `printf "A=1\nB=2"`
    if not names or not all(names) or has_several_in_line:
        raise NotConvertedError(
            f"the variables in '{shortened(file)}' are unknown: write them as 'outputs' of the task"
        )
    return list(dict.fromkeys(name for some in names for name in some))


def only_publishes_images(script: str) -> bool:
    """Return whether a script pushes images, and leaves nothing else in its Docker engine that could matter later."""
    commands = local_commands(script)  # without comments, and without what runs on other machines
    # Find a call of `docker-compose`, or of `docker` with any other subcommand, such as `run`.
    others = re.search(rf"(?<![\w./$-])docker(?:-compose\b| +(?! |(?:{_IMAGE_SUBCOMMANDS})\b))", commands)
    return others is None and re.search(r"docker push |--push\b", commands) is not None


def kaniko_build(lines: Sequence[str], template: Callable[[str], str]) -> Draft | None:
    """Return the `build` key that does the same as a script, or None unless the script only logs in and runs kaniko.

    `template` converts an argument's variables.
    """
    rows = "\n".join(lines).replace("\\\n", " ").splitlines()
    # Comments and the commands that write the registry login do not count.
    commands = [row for row in rows if row.strip() and not re.match(r"\s*(?:#|(?:mkdir|echo) .*/kaniko/\.docker)", row)]
    # The command must be simple: no operator, single quote, escape, glob, command substitution or `${NAME:-…}`.
    if len(commands) != 1 or re.search(r"[;&|`'\\<>*]|\$\(|\$\{\w+[^\w}]", commands[0]):
        return None
    try:
        command = re.sub(r"(?<!\S)(--[\w-]+)=", r"\1 ", commands[0])  # `--option=value` becomes `--option value`
        program, *words = shlex.split(command)
        if program != "/kaniko/executor":
            return None
        build = _build_from_options(words, template)
    except (ValueError, NotConvertedError):
        return None
    if build is None or not _is_same_as_kaniko(build):
        return None
    return build


def _build_from_options(words: list[str], template: Callable[[str], str]) -> Draft | None:
    """Convert and consume kaniko's arguments `words`. Return None if an option has no equivalent in a `build` key."""
    key_of_repeatable_option = {"--destination": "tags", "--build-arg": "args", "--label": "labels"}
    ignored_options = {"--cache", "--cache-ttl", "--cleanup", "--verbosity", "--snapshot-mode"}
    build: Draft = {"push": True}
    while words:
        option = words.pop(0)
        has_value = bool(words) and not words[0].startswith("-")
        value = template(words.pop(0)) if has_value else "true"  # a bare flag means `--flag=true`
        if option in key_of_repeatable_option:
            build.setdefault(key_of_repeatable_option[option], []).append(value)
        elif option in {"--context", "--dockerfile", "--target"} and "://" not in value:
            build[option.removeprefix("--")] = "." if value in {"/workspace", ""} else value
        elif option == "--no-push":
            build["push"] = value != "true"
        elif option not in ignored_options:
            return None
    return build


def _is_same_as_kaniko(build: Draft) -> bool:
    """Return whether a `build` key certainly means the same as the kaniko options that it was converted from."""
    # kaniko also looks for a Dockerfile in the context, so with `--context app`, `--dockerfile x` may mean `app/x`.
    has_bare_dockerfile = "dockerfile" in build and "/" not in build["dockerfile"]
    is_ambiguous = build.get("context", ".") != "." and has_bare_dockerfile
    # kaniko reads the value of `--build-arg NAME` from a variable.
    has_bare_argument = any("=" not in one for one in build.get("args", ()))
    return "context" in build and not is_ambiguous and not has_bare_argument
