"""Converts a crontab to one scheduled pipeline for each of its commands. See crontab(5)."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping
from typing import Final

from pistage.core.plans.shells import is_shell
from pistage.core.values.nodes import SourcePosition, shortened
from pistage.importers.conversion import SECRET_LIKE, Conversion, Draft, escaped
from pistage.value import Frozen

_VARIABLE: Final = re.compile(r"([A-Za-z_]\w*)[ \t]*=(.*)")
#: An entry: a schedule, which is a name such as `@daily` or five fields, and then the rest of the line. The first three
#: fields start with a digit or `*`. The month and the weekday may also be names.
_ENTRY: Final = re.compile(r"(@\w+|(?:[\d*]\S*[ \t]+){3}\S+[ \t]+\S+)[ \t]+(.+)")
#: These user names identify a system crontab. `mysql` and `daemon` are omitted because they are also command names.
_USERS: Final = frozenset({"root", "nobody", "www-data", "postgres"})
#: Variables that configure cron itself. They are left out of the pipeline's environment.
_OF_CRON: Final = ("SHELL", "CRON_TZ", "MAILTO", "MAILFROM", "RANDOM_DELAY")
#: Wrappers and interpreters, with or without a directory, which do not tell what a command is for. The last, empty
#: alternative matches a directory with a trailing slash.
_WRAPPER: Final = re.compile(r"(?:.*/)?(?:cd|test|\[|nice|ionice|flock|timeout|env|sudo|(?:ba)?sh|python3?|php|node|)")
#: An option, a number, the start of a group of commands, an assignment or a lock file.
_NOT_A_PROGRAM: Final = re.compile(r"^[-\d{(]|=|\.lock$")


class CronMachine(Frozen):
    """The machine that a crontab comes from: its host name, its time zone, and the crontab's format."""

    host: str = "localhost"
    timezone: str = "UTC"
    is_system: bool = False  # each line names a user, as in /etc/crontab and /etc/cron.d


def is_crontab(text: str) -> bool:
    """Return whether `text` is a crontab, judging by its first line that is neither a comment nor a variable."""
    first_line = next((line for _, line in _lines(text) if not _VARIABLE.fullmatch(line)), "")
    return bool(_ENTRY.fullmatch(first_line))


def converted_crontab(text: str, machine: CronMachine) -> Iterator[tuple[Draft, Conversion]]:
    """Yield a draft pipeline and its conversion remarks for each crontab entry.

    A variable applies to the entries below it.
    """
    has_users = machine.is_system or _names_users(text)
    variables: dict[str, str] = {}
    for number, line in _lines(text):
        if found := _VARIABLE.fullmatch(line):
            name, value = found.groups()
            variables[name] = _unquoted(value.strip())
        else:
            yield _converted_entry(line, number, variables, machine, has_users=has_users)


def _unquoted(value: str) -> str:
    """Remove a matching pair of single or double quotes that encloses `value`."""
    return re.sub(r"""^(["'])(.*)\1$""", r"\2", value)


def _converted_entry(
    line: str, number: int, variables: Mapping[str, str], machine: CronMachine, *, has_users: bool
) -> tuple[Draft, Conversion]:
    """Convert one line, such as `0 3 * * * backup.sh`. An invalid line gives a draft with a `todo`."""
    conversion = Conversion()
    at = SourcePosition(line=number)
    draft: Draft = {"name": f"line-{number}", "description": line}
    entry = _ENTRY.fullmatch(line)
    schedule, rest = entry.groups() if entry else ("", "")
    user, command = _user_and_command(rest, has_users=has_users)
    if not command:
        conversion.todo(draft, at, f"this is not a valid crontab line: {shortened(line)}")
        return draft, conversion
    draft |= {"name": _name_of(command) or draft["name"], "retry": 0, "timeout": "7d", "checkout": False}
    draft["on_partition"] = "continue"  # cron needs no server to finish a job
    draft["agent"] = [f"host={machine.host}", "runtime=host"]
    draft["schedule"] = {
        "cron": " ".join(schedule.split()),
        "timezone": variables.get("CRON_TZ") or machine.timezone,
    }
    _set_command(draft, command, variables, conversion, at)
    if user:
        draft["run"] = escaped(_user_check(user)) + draft["run"]
    return draft, conversion


def _user_check(user: str) -> str:
    """Return a shell line that fails unless it runs as `user`. An agent cannot switch users as cron does."""
    message = shlex.quote(f"this command is for an agent that runs as {user}")
    return f'[ "$(id -un)" = {shlex.quote(user)} ] || {{ echo {message} >&2; exit 1; }}\n'


def _lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield each line that is neither blank nor a comment, with its number."""
    for number, written in enumerate(text.split("\n"), 1):
        line = written.strip()
        if line and not line.startswith("#"):
            yield number, line


def _names_users(text: str) -> bool:
    """Return whether any entry has a well-known user name before its command, as in a system crontab."""
    for _, line in _lines(text):
        if entry := _ENTRY.fullmatch(line):
            _schedule, after_schedule = entry.groups()
            first, *rest = after_schedule.split()
            if first in _USERS and rest:
                return True
    return False


def _user_and_command(text: str, *, has_users: bool) -> tuple[str, str]:
    """Split what follows the schedule in an entry. The user is "" unless the crontab names users."""
    if not has_users:
        return "", text
    user, _, command = re.sub(r"[ \t]+", " ", text, count=1).partition(" ")
    return user, command


def _name_of(command: str) -> str:
    """Derive a pipeline name from the main program or script in a cron command, or return "" if there is none.

    For example, `cd /srv && nice -n 5 bin/backup.sh > /dev/null` gives "backup".
    """
    # Cut the command at its first redirection, pipe or `%`, which starts its input. `||` is no pipe, so replace it.
    start = re.sub(r"[<>|%].*", "", command.replace("||", ";"))
    for part in re.split(r"&&|\|\||;", start):
        words = [word for word in part.split() if not _NOT_A_PROGRAM.search(word)]
        if not words or words[0] in {"cd", "test", "["}:
            continue
        for word in words:
            if not _WRAPPER.fullmatch(word):
                _, _, file_name = word.rstrip("/").rpartition("/")
                stem, _, _ = file_name.partition(".")
                return re.sub(r"[^\w-]+", "-", stem).strip("-")[:50]
    return ""


def _set_command(
    draft: Draft, command: str, variables: Mapping[str, str], conversion: Conversion, at: SourcePosition
) -> None:
    """Set the script, shell, variables and secrets of `draft`, and add remarks on how it differs from the cron job."""
    # In a crontab, the first % ends the command. The rest is standard input, in which each further % is a newline.
    parts = re.split(r"(?<!\\)%", command)
    script, *input_lines = (part.replace("\\%", "%") for part in parts)
    if input_lines:
        text = "\n".join(input_lines).removesuffix("\n")
        script = f"printf '%s\\n' {shlex.quote(text)} | {{\n{script}\n}}"
    draft["run"] = escaped(f"cd || exit\n{script}\n")  # cron starts a command in the user's home directory
    shell = variables.get("SHELL", "/bin/sh")
    draft["shell"] = f"{shell} +e +o pipefail"  # as in cron, only the last command determines the exit code
    for name, value in variables.items():
        if name in _OF_CRON:
            continue
        if SECRET_LIKE.search(name):
            draft.setdefault("secrets", {})[name] = conversion.secret(name)
        else:
            draft.setdefault("env", {})[name] = escaped(value)
    conversion.change(at, f"it runs as the user of an agent with {' and '.join(draft['agent'])}")
    conversion.change(at, "a run is skipped while the previous run is unfinished; see 'overlap'")
    if draft["schedule"]["cron"] == "@reboot":
        conversion.todo(draft, at, "'@reboot' has no equivalent: start the command from a systemd unit")
    if not is_shell(shell):
        conversion.todo(draft, at, f"write the command for {shortened(shell)} as 'script'")
    if variables.get("MAILTO"):
        conversion.todo(draft, at, "'MAILTO': output goes to the log; write 'notify', or a step with dep: Send Mail")
    if variables.get("RANDOM_DELAY"):
        conversion.todo(draft, at, "'RANDOM_DELAY': write 'jitter' in 'schedule'")
    if draft["schedule"]["cron"] == "@reboot":
        del draft["schedule"]
