"""Helpers for the user and access commands: the role option, and clear errors from masters without user accounts."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import click

from pistage.cli import connection
from pistage.client import Client
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.core.access import Role
from pistage.core.wording import unknown_route
from pistage.errors import Code, PistageError

ROLE_CHOICE: Final = click.Choice([role.value for role in Role])


def call_with_accounts[T](
    config: Config[ClientConfig], question: Callable[[Client], Awaitable[T]], *, lasting: str = ""
) -> T:
    """Connect to the cluster, make a request about user accounts by calling `question`, and return its result.

    A bare HTTP 404 is replaced with an error that names the cause: either a name in the URL is empty, or the masters
    are too old to support accounts.

    A command that needs a cluster that outlives the command passes an explanation as `lasting`. If the cluster runs
    only inside this process, an error with that explanation is raised.
    """
    try:
        return connection.call_cluster(config, question, lasting=lasting)
    except PistageError as error:
        if route := unknown_route(error):
            if "//" in f"{route}/":  # a segment of the URL path is empty
                raise PistageError(Code.USAGE, "the name is empty", hint="check for an unset shell variable") from None
            hint = "upgrade them; `pistage cluster status` shows their versions"
            raise PistageError(Code.NOT_FOUND, "these masters do not support user accounts", hint=hint) from None
        raise
