"""Options shared by the commands that start a run.

Most control whether and how the command follows the run. `--hold` pauses failed steps for debugging, and `--fresh`
turns off the reuse of earlier results.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import click

from pistage.cli.arguments.parsed import ParsedParamType
from pistage.cli.screen import stdio
from pistage.core.limits import HOLD_MAX_S
from pistage.core.runtimes import RUNTIMES
lazy from pistage.core.values.durations import seconds_of

if TYPE_CHECKING:
    from pistage.cli.connection import Connection
    from pistage.cli.screen.script import ScriptScreen
    from pistage.client import Run


@dataclass(frozen=True)
class FollowOptions:
    """How a command follows the run that it started: not at all, silently, or with progress and logs on screen."""

    is_detached: bool = False
    is_quiet: bool = False
    is_plain: bool = False
    runtime: str | None = None  # runtime of the agent, if the cluster is embedded
    screen: ScriptScreen | None = None  # replaces the default screen
    # An option that is appended to suggested commands, so that they reach this run's cluster even if another one is
    # configured.
    server_hint: str = ""
    report: Callable[[Run], None] | None = None  # Prints the run. If set, nothing else is written to stdout.

    def in_format(self, fmt: str) -> FollowOptions:
        """Return these options adjusted for the output format `fmt` (the `-o` option).

        With JSON or YAML, the command prints the run as data instead of showing its logs.
        """
        if fmt == "table":
            return self
        return replace(self, report=functools.partial(stdio.print_value, fmt=fmt))


def add_follow_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add `--detach`, `--wait`, `--plain` and `--runtime` to a command, which receives them as `follow`."""

    @functools.wraps(function)
    def collected(
        *args: Any, is_detached: bool, is_quiet: bool, is_plain: bool, runtime: str | None, **kwargs: Any
    ) -> Any:
        if is_detached and is_quiet:
            raise click.UsageError("--detach and --wait cannot be used together; `pistage wait RUN` can wait later")
        follow = FollowOptions(is_detached=is_detached, is_quiet=is_quiet, is_plain=is_plain, runtime=runtime)
        return function(*args, follow=follow, **kwargs)

    decorators = (
        click.option(
            "--detach", "is_detached", is_flag=True, help="Print the run's ID and exit. Needs a running server."
        ),
        click.option(
            "--wait",
            "is_quiet",
            is_flag=True,
            help="Wait without showing logs. Exit with 6 at once if no registered agent can run a task.",
        ),
        click.option("--plain", "is_plain", is_flag=True, help="Print plain lines instead of the live view."),
        click.option(
            "--runtime",
            type=click.Choice(RUNTIMES),
            help="Runtime of an embedded cluster. Default: the first of docker, oci and sandbox that works.",
        ),
    )
    decorated: Callable[..., Any] = collected
    for option in reversed(decorators):
        decorated = option(decorated)
    return decorated


def hold_option(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the option `--hold`. The command receives it as `hold_s`, in seconds, or None if it was omitted."""
    text = (
        "Pause on failure: keep the container of a failed step this long, such as 30m, for `debug` and `resume`;"
        f" at most {HOLD_MAX_S // 3600}h."
    )
    return click.option("--hold", "hold_s", metavar="DURATION", type=ParsedParamType(_hold_s_of), help=text)(function)


def fresh_option(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the option `--fresh`. The command receives it as `is_fresh`."""
    text = "Ignore and replace earlier results of tasks with `reuse`, cached `tools`, and the cached layers of builds."
    return click.option("--fresh", "is_fresh", is_flag=True, help=text)(function)


def _hold_s_of(text: str) -> int:
    seconds = seconds_of(text.strip())
    if seconds is None or not 1 <= seconds <= HOLD_MAX_S:
        raise ValueError(f"expected a duration from 1s to {HOLD_MAX_S // 3600}h, such as 30m, got {text[:50]!r}")
    return round(seconds)


def require_detachable(connection: Connection, follow: FollowOptions) -> None:
    """Raise UsageError if `--detach` was given and the cluster would stop when this command exits."""
    if follow.is_detached and connection.is_embedded:
        raise click.UsageError("--detach needs a cluster that keeps running: start `pistage dev`, or set --server")
