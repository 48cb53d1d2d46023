"""Shell completion: files, and the names of runs, states, examples and what a cluster has."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from click import Context, Parameter
from click.shell_completion import CompletionItem

from pistage.cli.arguments import options
from pistage.client.blocking import done
from pistage.errors import PistageError

if TYPE_CHECKING:
    from pistage.client import Client, Page

_RUNS_MAX: Final = 100
_RUN_STATES: Final = ("queued", "running", "succeeded", "failed", "cancelled", "lost")

Complete = Callable[[Context, Parameter, str], list[CompletionItem]]
Fetch = Callable[["Client"], Awaitable["Page | list[Any]"]]


def complete_run(context: Context, parameter: Parameter, begun: str) -> list[CompletionItem]:
    """Complete runs as `name#number`, newest first; by id if the name needs quoting."""
    runs = _fetch_items(lambda client: client.fetch_runs(limit=_RUNS_MAX))
    titles = [(f"{run['name']}#{run['number']}", run) for run in runs]
    named = [(run["id"] if " " in title else title, f"{title} {run['state']}") for title, run in titles]
    return [CompletionItem(value, help=about) for value, about in named if value.startswith(begun)]


def _names_of(fetch: Fetch) -> Complete:
    """Completes what `fetch` lists, if its name needs no quoting."""

    def complete(context: Context, parameter: Parameter, begun: str) -> list[CompletionItem]:
        names = [item["name"] for item in _fetch_items(fetch)]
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
    """The states that a run can have."""
    return [CompletionItem(state) for state in _RUN_STATES if state.startswith(begun)]


def complete_example(context: Context, parameter: Parameter, begun: str) -> list[CompletionItem]:
    """Examples that are shipped."""
    from pistage.predefined import examples

    return [CompletionItem(one.name, help=one.about) for one in examples() if one.name.startswith(begun)]


def complete_definition(context: Context, parameter: Parameter, begun: str) -> list[CompletionItem]:
    """Complete files as the shell does; actions if no file matches."""
    parent = Path(begun or ".").parent if begun and not begun.endswith("/") else Path(begun or ".")
    name = "" if begun.endswith("/") else Path(begun).name
    with suppress(OSError, RuntimeError):  # the latter for `~name` without such a user
        if any(entry.name.startswith(name) for entry in parent.expanduser().iterdir()):
            return [CompletionItem(begun, type="file")]
    return complete_action(context, parameter, begun)


def _fetch_items(fetch: Fetch) -> list[dict[str, Any]]:
    """Fetch items from a running cluster without waiting; returns nothing if there is none."""
    from pistage.cli.connection import find  # not for verbs that need no cluster
    from pistage.client import Client
    from pistage.client.sockets import SocketNetwork

    async def ask() -> list[dict[str, Any]]:
        config = options.load_client(None, {})
        if (found := await find(config)) is None:
            return []
        servers, token, authorities = found
        network, project = SocketNetwork(authorities), config.settings.project
        async with Client(
            servers, token, network=network, first_patience_s=0.0, patience_s=0.0, project=project
        ) as client:
            listed = await fetch(client)
            return listed if isinstance(listed, list) else list(listed["items"])

    with suppress(PistageError, OSError):
        return done(ask())
    return []
