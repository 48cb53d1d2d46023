"""Looks up a cluster's registered actions and approvers, for commands that also work without a cluster."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Final

from pistage.cli.connection import find
from pistage.cli.screen import stdio
from pistage.client import Client
from pistage.client.blocking import run_blocking
from pistage.client.sockets import SocketNetwork
from pistage.errors import Code, PistageError
lazy from pistage.core.definition import ActionText, Catalogue

if TYPE_CHECKING:
    from pistage.api_types.common import Finding
    from pistage.cli.connection import Target
    from pistage.config.client import ClientConfig
    from pistage.config.layers import Config

_PATIENCE_S: Final = 1.0  # short, so that an unreachable cluster does not delay checking a file


def with_cluster_actions(config: Config[ClientConfig], here: Catalogue) -> Catalogue:
    """Return a lookup for actions (reusable pipelines) that tries the configured or running cluster first, and then the
    local lookup `here`.

    If a request to the cluster fails, one warning is printed and only `here` is used from then on.
    """
    found = run_blocking(find(config))
    if found is None:
        return here
    cluster = _Cluster(found, config.settings.project)
    return Catalogue(
        look_up=lambda name: cluster.action(name) or here(name),
        names=lambda: {*here.names(), *cluster.names()},
        knows_acceptance=False,
    )


def approver_warnings(config: Config[ClientConfig], approvers: Sequence[str]) -> list[Finding]:
    """Ask the configured or running cluster which entries of `approve.by` match no user. Only the entries are sent."""
    if not approvers:
        return []
    found = run_blocking(find(config))
    if found is None:
        return []
    cluster = _Cluster(found, config.settings.project, "approvers")
    return [warning for approver in approvers for warning in cluster.warnings_about(approver)]


class _Cluster:
    """Fetches actions, or warnings about approvers, from a cluster.

    The first failed request prints a warning, in which `what` ("actions" or "approvers") names what was asked for.
    After that, no request is sent and every result is empty.
    """

    def __init__(self, target: Target, project: str | None, what: str = "actions") -> None:
        self._target = target
        self._project = project
        self._what = what
        self._has_failed = False

    def action(self, name: str) -> ActionText | None:
        response = self._ask(lambda client: client.fetch_action(name))
        if response is None:
            return None
        return ActionText(
            name=name,
            text=response["text"],
            version=response.get("version") or 0,
            sha256=response.get("sha256") or "",
            is_predefined=bool(response.get("is_predefined")),
        )

    def names(self) -> Iterable[str]:
        response = self._ask(lambda client: client.fetch_actions())
        return () if response is None else [str(action["name"]) for action in response["items"]]

    def warnings_about(self, approver: str) -> list[Finding]:
        """Return the cluster's warnings about an approver, by linting a minimal pipeline that names only that one."""
        text = json.dumps({"name": "lint", "run": "true", "approve": {"by": [approver]}})
        response = self._ask(lambda client: client.lint({"definition": text}))
        if response is None:
            return []
        return [one for one in response["findings"] if one["code"] == "no-approver"]

    def _ask[T](self, question: Callable[[Client], Awaitable[T]]) -> T | None:
        if self._has_failed:
            return None
        try:
            return run_blocking(self._answer(question))
        except PistageError as error:
            if error.code is not Code.NOT_FOUND:
                self._has_failed = True
                stdio.print_message(f"cannot fetch the cluster's {self._what}: {error}", fg="yellow")
            return None

    async def _answer[T](self, question: Callable[[Client], Awaitable[T]]) -> T:
        servers, token, authorities = self._target
        network = SocketNetwork(authorities)
        async with Client(
            servers, token, network=network, first_patience_s=_PATIENCE_S, project=self._project
        ) as client:
            return await question(client)
