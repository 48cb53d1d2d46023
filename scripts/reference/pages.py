"""The parts of the manual that are made from the program: verbs and options, configuration keys, routes, actions.

A page marks the place of each by `<!-- made by scripts/manual: NAME -->` and `<!-- end -->`.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import click

from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.root import COMMAND_TABLE, CONNECTION_OPTIONS, EXIT_CODES, cli, load_command
from pistage.config.client import ClientConfig
from pistage.config.services import AgentConfig, MasterConfig, as_written
from pistage.errors import TABLE
from pistage.master.api.declaration import routes_in
from pistage.master.api.routes import ROUTE_CLASSES
from pistage.master.web.permissions import INTERNAL, Permission
from pistage.validation import Model
from pistage.value import default_of
from scripts.reference.actions import actions
from scripts.reference.definition_keys import keys_of_definitions, keys_of_pipeline_json
from scripts.reference.limits import limits_by_subject
from scripts.reference.markdown import cell, code, prose, sentence, table
from scripts.reference.metrics import metrics
from scripts.reference.roles import roles

ROOT: Final = Path(__file__).parents[2]
_MARKED: Final = re.compile(r"(?s)(<!-- made by scripts/manual: (?P<name>[\w ]+) -->\n).*?(<!-- end -->)")


def with_reference(text: str) -> str:
    """The text of a page with each marked part as the program is."""
    return _MARKED.sub(lambda found: f"{found[1]}\n{PARTS[found['name']]()}\n\n{found[3]}", text)


# --- the command line ---------------------------------------------------------------------------------------


def usage(name: str, command: click.Command) -> str:
    """How it is called: `pistage NAME` and its arguments."""
    words = []
    for parameter in command.params:
        if isinstance(parameter, click.Argument):
            word = _choices(parameter) or parameter.human_readable_name
            is_many = parameter.nargs == -1
            many = "…" if is_many and "…" not in word and "..." not in word else ""
            is_optional = not parameter.required and not is_many
            words.append(f"[{word}{many}]" if is_optional and not word.startswith("[") else word + many)
    return " ".join(["pistage", name, *words]).replace("...", "…")


def command_reference() -> str:
    """An index by family, then one section for each command."""
    families: dict[str, list[str]] = {}
    for name, entry in COMMAND_TABLE.items():
        families.setdefault(entry.family, []).append(f"[`{name}`](#pistage-{name})")
    parts = [table(("topic", "commands"), *((family, ", ".join(links)) for family, links in families.items()))]
    for name in COMMAND_TABLE:
        found = load_command(name)
        parts += [f"### pistage {name}", *_described(name, found, cli.aliases_of(name))]
        if isinstance(found, CommandGroup):
            for part, command in found.commands.items():
                parts += [f"#### pistage {name} {part}", *_described(f"{name} {part}", command, found.aliases_of(part))]
    return "\n\n".join(parts)


def connection_options() -> str:
    """The options of every command that connects to a cluster."""
    rows = ((code(option), cell(text)) for option, text in CONNECTION_OPTIONS.items())
    return table(("connection option", "description"), *rows)


def exit_codes() -> str:
    """Each exit code, with the error codes that lead to it."""
    rows = []
    for number, meaning in sorted(EXIT_CODES.items()):
        errors = [code(name) for name, row in TABLE.items() if row.exit == number]
        rows.append((str(number), cell(meaning), ", ".join(errors)))
    return table(("exit code", "meaning", "error codes"), *rows)


def _described(name: str, command: click.Command, aliases: list[str]) -> Iterator[str]:
    if not isinstance(command, click.Group):
        yield f"`{usage(name, command)}`"
    yield from map(prose, re.split(r"\n\s*\n", inspect.cleandoc(command.help or "")))
    if aliases:
        yield f"Alias{'es' * (len(aliases) > 1)}: {', '.join(map(code, aliases))}."
    services = {"masters": _keys_in(command, MasterConfig), "agents": _keys_in(command, AgentConfig)}
    keys = {"config_file", *_keys_in(command, ClientConfig)}.union(*services.values())
    shown = [one for one in command.params if isinstance(one, click.Option) and one.name not in keys]
    formats = [one for one in shown if one.name == "fmt"]
    if own := [one for one in shown if not (formats and one.name in {"fmt", "is_json"})]:
        yield table(("option", "description"), *((code(_spelt(one)), _help(one)) for one in own))
    shared = [f"`--json`, `-o {_choices(one)}`" for one in formats]
    if _keys_in(command, ClientConfig):
        shared.append("the [connection options](#connection-options)")
    if owners := " and ".join(owner for owner, found in services.items() if found):
        shared.append(f"`--config FILE`, the [configuration keys of {owners}](configuration.md)")
    if shared:
        yield f"Also accepts {', '.join(shared)}."


def _keys_in(command: click.Command, kind: Any) -> set[str]:
    """The keys of a section, if all of them are options of this command."""
    fields = set(kind.model_fields)
    return fields if fields <= {one.name for one in command.params} else set()


def _choices(parameter: click.Parameter) -> str:
    return "|".join(parameter.type.choices) if isinstance(parameter.type, click.Choice) else ""


def _spelt(option: click.Option) -> str:
    names = " / ".join([", ".join(option.opts), *option.secondary_opts])
    if option.is_flag or option.count:
        return names
    word = (
        _choices(option) or option.metavar or {click.IntRange: "N", click.Path: "FILE"}.get(type(option.type), "TEXT")
    )
    return f"{names} {word}"


def _help(option: click.Option) -> str:
    text = sentence(option.help or "")
    notes = ["required"] if option.required else []
    if option.show_default:
        notes.append(f"default `{option.default}`")
    match option.type:
        case click.IntRange(min=least, max=most) if least is not None and most is not None:
            notes.append(f"{least} to {most}")
    return cell(f"{text[:-1]} ({', '.join(notes)})." if notes else text)


# --- the configuration ----------------------------------------------------------------------------------------


def keys_of(kind: Any, owner: str) -> Callable[[], str]:
    """A table of the keys that `owner` has."""

    def made() -> str:
        rows = []
        for key, field in kind.model_fields.items():
            default = "~/.local/share/pistage" if (kind, key) == (ClientConfig, "data_dir") else _default(kind, key)
            rows.append((code(key), code(default) if default else "", cell(sentence(field.description))))
        return table((f"{owner} key", "default", "is"), *rows)

    return made


def _default(kind: Any, key: str) -> str:
    if not issubclass(kind, Model):
        return ""
    match value := default_of(kind, key):
        case None | "" | () | {} | Model():
            return ""
        case bool():
            return str(value).lower()
        case tuple():
            return ", ".join(map(str, value))
        case _:
            return f"{as_written(kind, key, value)}"


# --- the API ----------------------------------------------------------------------------------------------------

_INTERNAL: Final = "Between the parts of a cluster"
#: What a caller shows or is, where the name of the permission does not say it.
_CREDENTIALS: Final = {
    Permission.PUBLIC: "nothing",
    Permission.TICKET: "ticket",
    Permission.WEBHOOK: "signature",
    Permission.SUBMITTER: "runner or editor",
    Permission.KEEPER: "editor or admin",
    Permission.METRICS: "operator or metrics",
    Permission.AUTOSCALER: "operator or autoscaler",
    Permission.INVITATION: "join token",
    Permission.AGENT: "agent",
    Permission.PEER: "master",
}
#: JSON with objects three deep, as handlers show bodies, and the parameters of a query.
_FLAT: Final = r"{[^{}]*}"
_JSON: Final = f"(?<!/){{(?:[^{{}}]|{{(?:[^{{}}]|{_FLAT})*}})*}}"
_MARKS: Final = re.compile(rf"(`[^`]*`)|{_JSON}|(?<![\w&?])[?&]\w+=\w*")


def routes() -> str:
    """A table of the routes for each subject."""
    rows: dict[str, list[tuple[str, str, str]]] = {subject: [] for subject in (*ROUTE_CLASSES, _INTERNAL)}
    for subject, classes in ROUTE_CLASSES.items():
        for route in (route for one in classes for route in routes_in(one)):
            needs = _CREDENTIALS.get(route.permission, str(route.permission))
            row = (code(f"{route.method} {route.template}"), needs, _marked(route.summary))
            rows[_INTERNAL if route.permission in INTERNAL else subject].append(row)
    return "\n\n".join(f"### {subject}\n\n{table(('route', 'needs', 'does'), *own)}" for subject, own in rows.items())


def _marked(text: str) -> str:
    """The summary of a route, with JSON and parameters as code."""
    return cell(_MARKS.sub(lambda found: found[1] or f"`{found[0]}`", text))


PARTS: Final[dict[str, Callable[[], str]]] = {
    "predefined actions": actions,
    "commands": command_reference,
    "connection options": connection_options,
    "exit codes": exit_codes,
    "keys of masters": keys_of(MasterConfig, "master"),
    "keys of agents": keys_of(AgentConfig, "agent"),
    "keys of commands": keys_of(ClientConfig, "client"),
    "metrics": metrics,
    "routes": routes,
    "roles": roles,
    "limits": limits_by_subject,
    "keys of definitions": keys_of_definitions,
    "keys of pipeline JSON": keys_of_pipeline_json,
}


def main() -> int:
    """Write the pages, or with --check only look."""
    stale = []
    for page in sorted(page for page in (ROOT / "docs").rglob("*.md") if not page.is_symlink()):
        text = page.read_text(encoding="utf-8")
        if (made := with_reference(text)) != text:
            stale.append(Path(page).relative_to(ROOT))
            if "--check" not in sys.argv:
                page.write_text(made, encoding="utf-8")
    for page in stale:
        print(f"{page}: {'is not as the program is; run scripts/manual' if '--check' in sys.argv else 'written'}")
    return 1 if stale and "--check" in sys.argv else 0


if __name__ == "__main__":
    sys.exit(main())
