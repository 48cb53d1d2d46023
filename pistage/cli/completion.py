"""Shell completion for file names, run states, examples, and the names of runs and other objects in a cluster."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from click import Context, Parameter
from click.shell_completion import CompletionItem

from pistage.cli.arguments import options
from pistage.client.blocking import run_blocking
from pistage.errors import PistageError
lazy from pistage.cli.connection import find
lazy from pistage.client import Client
lazy from pistage.client.sockets import SocketNetwork
lazy from pistage.predefined import examples

if TYPE_CHECKING:
    from pistage.client import Page

_RUNS_MAX: Final = 100
_RUN_STATES: Final = ("queued", "running", "succeeded", "failed", "cancelled", "lost")

Complete = Callable[[Context, Parameter, str], list[CompletionItem]]
Fetch = Callable[["Client"], Awaitable["Page | list[Any]"]]


def complete_run(context: Context, parameter: Parameter, begun: str) -> list[CompletionItem]:
    """Complete runs as `name#number`, newest first. A run is offered by id if its name would need quoting."""
    runs = _fetch_items(context, lambda client: client.fetch_runs(limit=_RUNS_MAX))
    items = []
    for run in runs:
        title = f"{run['name']}#{run['number']}"
        value = run["id"] if " " in title else title
        if value.startswith(begun):
            items.append(CompletionItem(value, help=f"{title} {run['state']}"))
    return items


def _names_of(fetch: Fetch) -> Complete:
    """Return a completion function for the names that `fetch` lists. Names that would need quoting are omitted."""

    def complete(context: Context, parameter: Parameter, begun: str) -> list[CompletionItem]:
        names = [item["name"] for item in _fetch_items(context, fetch)]
        return [CompletionItem(name) for name in names if name.startswith(begun) and " " not in name]

    return complete


complete_action: Final = _names_of(lambda client: client.fetch_actions())
complete_after: Final = _names_of(lambda client: client.fetch_afters())
complete_agent: Final = _names_of(lambda client: client.fetch_agents())
complete_member: Final = _names_of(lambda client: client.fetch_members())
complete_pipeline: Final = _names_of(lambda client: client.fetch_pipelines(last=1, limit=_RUNS_MAX))
complete_project: Final = _names_of(lambda client: client.fetch_projects())
complete_queue: Final = _names_of(lambda client: client.fetch_queues())
complete_receiver: Final = _names_of(lambda client: client.fetch_receivers())
complete_repository: Final = _names_of(lambda client: client.fetch_repositories())
complete_schedule: Final = _names_of(lambda client: client.fetch_schedules())
complete_secret: Final = _names_of(lambda client: client.fetch_secrets())
complete_user: Final = _names_of(lambda client: client.fetch_users())
complete_webhook: Final = _names_of(lambda client: client.fetch_webhooks())


def complete_state(context: Context, parameter: Parameter, begun: str) -> list[CompletionItem]:
    """Complete the name of a run state."""
    return [CompletionItem(state) for state in _RUN_STATES if state.startswith(begun)]


def complete_example(context: Context, parameter: Parameter, begun: str) -> list[CompletionItem]:
    """Complete the name of a bundled example."""
    return [CompletionItem(one.name, help=one.about) for one in examples() if one.name.startswith(begun)]


def complete_definition(context: Context, parameter: Parameter, begun: str) -> list[CompletionItem]:
    """Complete a pipeline file's path, or the name of an action if no file matches."""
    path = Path(begun)
    if begun.endswith("/"):
        parent, name = path, ""
    else:
        parent, name = path.parent, path.name
    with suppress(OSError, RuntimeError):  # RuntimeError: `~name` with an unknown user
        if any(entry.name.startswith(name) for entry in parent.expanduser().iterdir()):
            return [CompletionItem(begun, type="file")]
    return complete_action(context, parameter, begun)


def _fetch_items(context: Context, fetch: Fetch) -> list[dict[str, Any]]:
    """Fetch the candidates for shell completion, such as runs, from a running cluster without retrying.

    Connection options that the user has already typed, such as `--server`, apply. Return an empty list if no cluster is
    running or the request fails.
    """
    flags = _typed_connection_options(context)
    config_file = flags.pop("config_file", None)
    server = flags.get("server") or ""
    if server.endswith(":"):  # the cursor is still inside the URL, which Bash splits at colons
        return []

    async def ask() -> list[dict[str, Any]]:
        config = options.load_client(config_file, flags)
        if (found := await find(config)) is None:
            return []
        servers, token, authorities = found
        network = SocketNetwork(authorities)
        project = config.settings.project
        async with Client(
            servers, token, network=network, first_patience_s=0.0, patience_s=0.0, project=project
        ) as client:
            listed = await fetch(client)
            return listed if isinstance(listed, list) else list(listed["items"])

    with suppress(PistageError, OSError):
        return run_blocking(ask())
    return []


def _typed_connection_options(context: Context) -> dict[str, Any]:
    """Return the value of each connection option by parameter name, with None for an omitted option."""
    names = [one.name for one in context.command.params if isinstance(one, options.ConnectionOption)]
    return {name: value for name, value in context.params.items() if name in names}
