"""Reads the scripts of a GitLab CI job: the variables that they need and write, and how they use Docker or kaniko.

A script is a sequence of `lines`. Each is one item of the job's script, which GitLab calls a command, and may contain
newlines. The shell code is matched with regular expressions, not parsed, so the results are estimates.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Collection, Iterator, Sequence
from enum import Enum, auto
from typing import Final

from pistage.core.definition.other_tools.variables import is_of_system
from pistage.core.plans.compat import is_set_by
from pistage.core.plans.plan import Compat
from pistage.core.values.nodes import shortened
from pistage.importers.conversion import SECRET_LIKE, Draft, NotConvertedError, local_commands
from pistage.importers.gitlab.shell_variables import ReadProtection, reads_before_setting, with_plain_reads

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


def unset_variables(lines: Sequence[str], known: Collection[str]) -> Iterator[tuple[str, UnsetVariable, int]]:
    """Yield each variable that the commands `lines` read before they set it, unless it is `known`.

    Each item is the variable's name, how to import it, and the index of the first command that reads it.
    """
    lines = [with_plain_reads(line) for line in lines]
    # The index of the first command that may set any variable, or an index past the end if there is none.
    sourced_at = next((at for at, line in enumerate(lines) if _SOURCES.search(line)), len(lines))
    for name, reads in reads_before_setting(lines).items():
        # Skip the shell's own variables, and those that Pistage provides when it emulates GitLab CI.
        if name in known or is_of_system(name) or is_set_by(Compat.GITLAB, name):
            continue
        first = reads[0]
        is_each_protected = all(read.protection is not ReadProtection.NONE for read in reads)
        is_handled = first.protection is ReadProtection.ALL_READS or is_each_protected
        is_sourced = sourced_at < first.line_index
        is_login = all(" login " in lines[read.line_index] for read in reads)
        kind = _kind_of(name, is_handled=is_handled, is_sourced=is_sourced, is_login=is_login)
        yield name, kind, first.line_index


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
    except ValueError, NotConvertedError:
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
