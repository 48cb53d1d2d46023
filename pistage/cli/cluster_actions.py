"""Looks up a cluster's registered actions, for commands that also work without a cluster."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, Final, TypeVar

from pistage.cli.connection import find
from pistage.cli.screen import stdio
from pistage.client import Client
from pistage.client.blocking import run_blocking
from pistage.client.sockets import SocketNetwork
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from pistage.cli.connection import Target
    from pistage.config.client import ClientConfig
    from pistage.config.layers import Config
    from pistage.core.definition import ActionText, Catalogue

T = TypeVar("T")
_PATIENCE_S: Final = 1.0  # short, so that an unreachable cluster does not delay checking a file


def with_cluster_actions(config: Config[ClientConfig], here: Catalogue) -> Catalogue:
    """Return a lookup for actions (reusable pipelines) that tries the configured or running cluster first, and then the
    local lookup `here`.

    If a request to the cluster fails, one warning is printed and only `here` is used from then on.
    """
    from pistage.core.definition import Catalogue

    found = run_blocking(find(config))
    if found is None:
        return here
    cluster = _Cluster(found, config.settings.project)
    return Catalogue(lambda name: cluster.action(name) or here(name), lambda: {*here.names(), *cluster.names()})


class _Cluster:
    """Fetches actions from a cluster. After the first failed request, it behaves as if the cluster had no actions."""

    def __init__(self, target: Target, project: str | None) -> None:
        self._target, self._project = target, project
        self._is_silent = False

    def action(self, name: str) -> ActionText | None:
        from pistage.core.definition import ActionText

        told = self._ask(lambda client: client.fetch_action(name))
        if told is None:
            return None
        return ActionText(
            name=name,
            text=told["text"],
            version=told.get("version") or 0,
            sha256=told.get("sha256") or "",
            is_predefined=bool(told.get("is_predefined")),
        )

    def names(self) -> Iterable[str]:
        told = self._ask(lambda client: client.fetch_actions())
        return () if told is None else [str(action["name"]) for action in told["items"]]

    def _ask(self, question: Callable[[Client], Awaitable[T]]) -> T | None:
        if self._is_silent:
            return None
        try:
            return run_blocking(self._answer(question))
        except PistageError as error:
            if error.code is not Code.NOT_FOUND:
                self._is_silent = True
                stdio.print_message(f"cannot fetch the cluster's actions: {error}", fg="yellow")
            return None

    async def _answer(self, question: Callable[[Client], Awaitable[T]]) -> T:
        servers, token, authorities = self._target
        network = SocketNetwork(authorities)
        async with Client(
            servers, token, network=network, first_patience_s=_PATIENCE_S, project=self._project
        ) as client:
            return await question(client)
