"""The `project ls|add|set|rm` commands, which manage projects, their quotas and strict mode.

`add` and `set` connect with `may_found`: if no server is configured, they may create ("found") a new local cluster.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from pistage.cli import completion
from pistage.cli.arguments import options
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.arguments.parsed import ParsedParamType
from pistage.cli.arguments.suggested_commands import choose_project
from pistage.cli.connection import call_cluster, connected
from pistage.cli.permissive_defaults import lines_of
from pistage.cli.screen import stdio, terminal
from pistage.client import Client
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.errors import Code, PistageError
lazy from pistage.core.definition.document.units import bytes_of, parse_millicores

if TYPE_CHECKING:
    from pistage.api_types.projects import ListedProject

_NONE: Final = -1  # represents the option value `none`
_DIGITS_MAX: Final = 9


def _number(value: str) -> int:
    if not value.isascii() or not value.isdigit() or len(value) > _DIGITS_MAX:
        raise ValueError(f"expected a number such as 4, or none; got {value!r}")
    return int(value)


def _cores(value: str) -> int:
    if (milli := parse_millicores(value)) is not None:
        return milli
    return 1000 * _number(value)  # a project's quota may exceed the maximum for a single task


def _size(value: str) -> int:
    if (size := bytes_of(value)) is None:
        raise ValueError(f"expected 6Mi or more, such as 500Mi or 10Gi, or none; got {value!r}")
    return size


class _Limit(NamedTuple):
    """The command-line option for one quota limit, with functions that parse and format its value."""

    option: str
    metavar: str
    help: str
    parse: Callable[[str], int]
    text: Callable[[int], str]


#: The quota limits, by their keys in the API.
_LIMITS: Final = {
    "runs": _Limit("runs", "N", "Maximum concurrent runs.", _number, str),
    "cpus_milli": _Limit("cpus", "N", "Maximum reserved CPUs.", _cores, lambda milli: f"{milli / 1000:g}"),
    "memory_bytes": _Limit("memory", "SIZE", "Maximum reserved memory.", _size, stdio.size),
    "gpus": _Limit("gpus", "N", "Maximum reserved GPUs.", _number, str),
    "stored_bytes": _Limit(
        "stored",
        "SIZE",
        "Storage quota for logs, artifacts and caches. At the quota, new runs wait.",
        _size,
        stdio.size,
    ),
}


def _or_none(parse: Callable[[str], int]) -> ParsedParamType:
    return ParsedParamType(lambda value: _NONE if value.lower() == "none" else parse(value.strip()))


def _setting_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options for project settings to the `project add` or `project set` command.

    The command receives each value as a keyword argument with the name of the API field. An omitted option is None.
    """
    decorators = [
        click.option("--public/--private", "is_public", default=None, help="Whether anyone can read the project."),
        click.option(
            "--strict/--no-strict",
            "is_strict",
            default=None,
            help="Whether to turn off the permissive defaults; see docs/operations/projects.md.",
        ),
        *(
            click.option(f"--{one.option}", key, type=_or_none(one.parse), metavar=f"{one.metavar}|none", help=one.help)
            for key, one in _LIMITS.items()
        ),
        click.option(
            "--shared-agents/--own-agents-only",
            "uses_shared_agents",
            default=None,
            help="Whether the project's tasks can run on shared agents.",
        ),
    ]
    for option in reversed(decorators):
        function = option(function)
    return function


project_verb = CommandGroup("project", help="Manage projects and their quotas.")


@project_verb.command("ls", help="List your projects with their quota usage.")
@stdio.format_option()
@connected()
async def list_projects(client: Client, *, fmt: str) -> None:
    columns: dict[str, stdio.Cell] = {
        "PROJECT": lambda project: str(project["name"]),
        "ROLE": lambda project: str(project["role"]),
        **{limit.option.upper(): _use_of(key) for key, limit in _LIMITS.items()},
        "AGENTS": lambda project: "own and shared" if project["uses_shared_agents"] else "own only",
        "PUBLIC": lambda project: "yes" if project["is_public"] else "-",
        "STRICT": lambda project: "yes" if project.get("is_strict") else "-",
    }
    stdio.print_items(await client.fetch_projects(), columns, fmt=fmt, name="name")


@project_verb.command("add", help="Add a project. By default it is private, has no quota, and uses shared agents.")
@click.argument("name")
@_setting_options
@stdio.result_option
@connected(may_found=True)
async def add_project(client: Client, *, name: str, fmt: str = "table", **settings: int | None) -> None:
    if any(one["name"] == name for one in await client.fetch_projects()):
        hint = f"`pistage project set {shlex.quote(name)}` changes it"
        raise PistageError(Code.CONFLICT, f"project {name} exists", hint=hint)
    added = await client.put_project(name, _body_of(settings))
    stdio.print_message(f"{name}: added; {_describe(added)}")
    stdio.print_result(added, fmt=fmt)


@project_verb.command(
    "set",
    help="""Change a project. Settings that you omit keep their values.

    --strict first lists what would stop working, and asks for confirmation on a terminal.
    """,
)
@click.argument("name", shell_complete=completion.complete_project)
@_setting_options
@click.option("--dry-run", "is_dry", is_flag=True, help="With --strict: only list what would stop working.")
@stdio.result_option
@options.client_options
def set_project(
    *, name: str, config: Config[ClientConfig], is_dry: bool = False, fmt: str = "table", **settings: int | None
) -> int:
    if all(value is None for value in settings.values()):
        raise click.UsageError("nothing to set: give an option such as --runs or --public")
    if is_dry and not settings.get("is_strict"):
        raise click.UsageError("--dry-run needs --strict")

    async def change(client: Client) -> ListedProject:
        if all(one["name"] != name for one in await client.fetch_projects()):
            raise PistageError(Code.NOT_FOUND, f"no project {name}", hint="see `pistage project ls`")
        return await client.put_project(name, _body_of(settings))

    if settings.get("is_strict"):
        strictness = call_cluster(config, lambda client: client.fetch_strictness(name), may_found=True)
        if name != (config.settings.project or "default"):
            choose_project(name)  # so that the commands suggested below name this project
        # Each item is an object that relies on a permissive default. Its "effect" is what strict mode would do to it.
        effects = lines_of(strictness["items"], aspect="effect")
        _print_strict_effects(name, effects)
        if is_dry:
            stdio.print_result(strictness, fmt=fmt)
            return 0
        would_break_something = bool(effects) and not strictness["is_strict"]
        if would_break_something and terminal.is_interactive() and not terminal.confirms("Continue?"):
            return 1
    project = call_cluster(config, change, may_found=True)
    stdio.print_message(f"{name}: {_describe(project)}")
    stdio.print_result(project, fmt=fmt)
    return 0


@project_verb.command("rm", help="Delete an empty project. If the project is not empty, the error lists its contents.")
@click.argument("name", shell_complete=completion.complete_project)
@click.option(
    "--purge",
    "is_purged",
    is_flag=True,
    help="Also delete its runs (even pinned ones), caches, actions, triggers, secrets, members and tokens.",
)
@stdio.result_option
@connected()
async def remove_project(client: Client, *, name: str, is_purged: bool, fmt: str = "table") -> None:
    await client.remove_project(name, is_purged=is_purged)
    stdio.print_message(f"{name}: removed")
    stdio.print_result({"removed": [name]}, fmt=fmt)


def _print_strict_effects(name: str, effects: Sequence[str]) -> None:
    """List what would stop working if the project `name` became strict."""
    stdio.print_message(f"with --strict in {name}:" if effects else f"with --strict, nothing in {name} stops working")
    for line in effects:
        stdio.print_message(f"  {terminal.one_line(line)}", fg="yellow")


def _body_of(settings: Mapping[str, int | None]) -> dict[str, Any]:
    """Build the request body. An omitted option (None) is left out, and `none` becomes null, which removes a limit."""
    body: dict[str, Any] = {}
    quota: dict[str, Any] = {}
    for key, value in settings.items():
        if value is not None:
            section = quota if key in _LIMITS else body
            section[key] = None if value == _NONE else value
    return body | {"quota": quota}


def _use_of(key: str) -> stdio.Cell:
    """Return a table cell function that shows usage and quota, such as "2/8", or only the usage without a quota."""
    text = _LIMITS[key].text

    def cell(project: Any) -> str:
        most = project["quota"][key]
        return text(project["used"][key]) + ("" if most is None else f"/{text(most)}")

    return cell


def _describe(project: Any) -> str:
    quota = project["quota"]
    limits = [f"{one.option} {one.text(quota[key])}" for key, one in _LIMITS.items() if quota[key] is not None]
    parts = [
        "public" if project["is_public"] else "private",
        *(["strict"] if project.get("is_strict") else []),
        "uses shared agents" if project["uses_shared_agents"] else "uses only its own agents",
        f"quota: {', '.join(limits)}" if limits else "no quota",
    ]
    return ", ".join(parts)
