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
_ENTRY: Final = re.compile(r"(@\w+|(?:[\d*]\S*[ \t]+){3}\S+[ \t]+\S+)[ \t]+(.+)")
#: These user names identify a system crontab. `mysql` and `daemon` are omitted because they are also command names.
_USERS: Final = frozenset({"root", "nobody", "www-data", "postgres"})
_OF_CRON: Final = ("SHELL", "CRON_TZ", "MAILTO", "MAILFROM", "RANDOM_DELAY")
_NO_NAMES: Final = re.compile(r"(?:.*/)?(?:cd|test|\[|nice|ionice|flock|timeout|env|sudo|(?:ba)?sh|python3?|php|node|)")


class CronMachine(Frozen):
    """The machine that a crontab comes from: its host name, its time zone, and the crontab's format."""

    host: str = "localhost"
    timezone: str = "UTC"
    is_system: bool = False  # each line names a user, as in /etc/crontab and /etc/cron.d


def is_crontab(text: str) -> bool:
    """Return whether `text` is a crontab, judging by its first line that is neither a comment nor a variable."""
    return bool(_ENTRY.fullmatch(next((line for _, line in _lines(text) if not _VARIABLE.fullmatch(line)), "")))


def converted_crontab(text: str, machine: CronMachine) -> Iterator[tuple[Draft, Conversion]]:
    """Yield a draft pipeline and its conversion remarks for each crontab entry.

    A variable applies to the entries below it.
    """
    entries = [found for _, line in _lines(text) if (found := _ENTRY.fullmatch(line))]
    has_users = machine.is_system or any(one[2].split()[0] in _USERS and one[2].split()[1:] for one in entries)
    variables: dict[str, str] = {}
    for number, line in _lines(text):
        if found := _VARIABLE.fullmatch(line):
            variables[found[1]] = re.sub(r"""^(["'])(.*)\1$""", r"\2", found[2].strip())
            continue
        conversion = Conversion()
        at = SourcePosition(line=number)
        draft: Draft = {"name": f"line-{number}", "description": line}
        entry = _ENTRY.fullmatch(line)
        user, _, command = (
            re.sub(r"[ \t]+", " ", entry[2], count=1).partition(" ")
            if entry and has_users
            else ("", "", entry and entry[2])
        )
        if entry is None or not command:
            conversion.todo(draft, at, f"this is not a valid crontab line: {shortened(line)}")
        else:
            draft |= {"name": _name_of(command) or draft["name"], "retry": 0, "timeout": "7d", "checkout": False}
            draft["agent"] = [f"host={machine.host}", "runtime=host"]
            draft["schedule"] = {
                "cron": " ".join(entry[1].split()),
                "timezone": variables.get("CRON_TZ") or machine.timezone,
            }
            _set_command(draft, command, variables, conversion, at)
            if user:  # an agent cannot switch users, so check the user instead
                said = shlex.quote(f"this command is for an agent that runs as {user}")
                check = f'[ "$(id -un)" = {shlex.quote(user)} ] || {{ echo {said} >&2; exit 1; }}\n'
                draft["run"] = escaped(check) + draft["run"]
        yield draft, conversion


def _lines(text: str) -> Iterator[tuple[int, str]]:
    lines = enumerate((line.strip() for line in text.split("\n")), 1)
    return ((number, line) for number, line in lines if line and not line.startswith("#"))


def _name_of(command: str) -> str:
    """Derive a pipeline name from the main program or script in a cron command."""
    for part in re.split(r"&&|\|\||;", re.sub(r"[<>|%].*", "", command.replace("||", ";"))):
        words = [word for word in part.split() if not re.search(r"^[-\d{(]|=|\.lock$", word)]
        if words[:1] not in (["cd"], ["test"], ["["]) and (
            word := next((w for w in words if not _NO_NAMES.fullmatch(w)), "")
        ):
            return re.sub(r"[^\w-]+", "-", word.rstrip("/").rpartition("/")[2].partition(".")[0]).strip("-")[:50]
    return ""


def _set_command(
    draft: Draft, command: str, variables: Mapping[str, str], conversion: Conversion, at: SourcePosition
) -> None:
    # In a crontab, the first % ends the command. The rest is standard input, in which each further % is a newline.
    parts = re.split(r"(?<!\\)%", command)
    script, *lines = (part.replace("\\%", "%") for part in parts)
    if lines:
        text = "\n".join(lines).removesuffix("\n")
        script = f"printf '%s\\n' {shlex.quote(text)} | {{\n{script}\n}}"
    draft["run"] = escaped(f"cd || exit\n{script}\n")
    shell = variables.get("SHELL", "/bin/sh")
    draft["shell"] = f"{shell} +e"  # as in cron, only the last command determines the exit code
    for name, value in ((name, value) for name, value in variables.items() if name not in _OF_CRON):
        key, text = ("secrets", conversion.secret(name)) if SECRET_LIKE.search(name) else ("env", escaped(value))
        draft.setdefault(key, {})[name] = text
    conversion.change(at, f"it runs as the user of an agent with {' and '.join(draft['agent'])}")
    conversion.change(at, "a run is skipped while the previous run is unfinished; see 'overlap'")
    todos = {
        "'@reboot' has no equivalent: start the command from a systemd unit": draft["schedule"]["cron"] == "@reboot",
        f"write the command for {shortened(shell)} as 'script'": not is_shell(shell),
        "'MAILTO': output goes to the log; write 'notify', or a step with dep: Send Mail": variables.get("MAILTO"),
        "'RANDOM_DELAY': write 'jitter' in 'schedule'": variables.get("RANDOM_DELAY"),
    }
    for message in (message for message, holds in todos.items() if holds):
        conversion.todo(draft, at, message)
    if draft["schedule"]["cron"] == "@reboot":
        del draft["schedule"]
