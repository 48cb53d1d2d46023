"""References to runs, tasks and steps on the command line: RUN/TASK/STEP. Names of runs may contain slashes."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, TypeVar, cast

from pistage.cli.screen import stdio, terminal
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from pistage.api_types.runs import RunHead
    from pistage.client import Client, Run

T = TypeVar("T")

_NAMED_MAX = 20
_NUMBER = re.compile(r"#\d+(/|$)")
_LAST_NUMBER = re.compile(r"#\d+$")


async def with_run(call: Callable[[str], Awaitable[T]], reference: str, *, is_reading: bool = False) -> T:
    """Call with a run as the user named it, else with the id of the only run that the name can mean.

    `CI#4` can mean `shop/prices/CI#4`. Unless the command `is_reading`, a person at a terminal must confirm that.
    A pipeline's name means its newest run, but only if the command `is_reading`.
    """
    try:
        return await call(reference)
    except PistageError as error:
        return await call(_only_candidate(error, reference, is_reading=is_reading))


async def find_run(client: Client, what: str, *, is_reading: bool = False) -> tuple[Run, str]:
    """The run that the beginning of `what` names, and the rest after its slash, "" if there is none.

    Exact names come first; then the longest beginning that can mean a run, as in `with_run`.
    """
    parts = what.split("/")
    misses = []
    for count in range(1, len(parts) + 1):
        reference, rest = "/".join(parts[:count]), "/".join(parts[count:])
        try:
            return await client.fetch_run(reference), rest
        except PistageError as error:
            if error.code != Code.NOT_FOUND:
                raise
            misses.append((error, reference, rest))
    # In shop/prices/CI#9, `shop` is not a pipeline whose newest run is meant.
    near = [miss for miss in misses if miss[0].details.get("candidates") and not _NUMBER.search(miss[2])]
    missed, reference, rest = (near or misses)[-1]
    return await client.fetch_run(_only_candidate(missed, reference, is_reading=is_reading)), rest


def _only_candidate(error: PistageError, reference: str, *, is_reading: bool) -> str:
    """The id of the run that the masters suggest for a reference; raises `error` unless there is exactly one.

    A command that changes the run asks first, because the only match need not be the run that the user means: that
    run may have been removed, or may be a run of the working tree on the local cluster.
    """
    candidates = cast("list[dict[str, str]]", error.details.get("candidates") or [])
    if len(candidates) != 1:
        raise error
    title = terminal.one_line(candidates[0]["title"])
    is_numbered = bool(_LAST_NUMBER.search(reference))
    if is_reading:
        stdio.say(f"note: using {title}" if is_numbered else f"note: using the newest run, {title}")
    elif not (is_numbered and terminal.is_interactive() and terminal.confirms(f"Do you mean {title}?")):
        raise error
    return candidates[0]["id"]


async def find_task(client: Client, what: str, *, is_reading: bool = False) -> tuple[Run, str | None]:
    """Resolve RUN[/TASK]; PistageError `not_found` lists the existing tasks."""
    run, task = await find_run(client, what, is_reading=is_reading)
    known = [one["name"] for one in run.get("tasks") or []]
    if task and task not in known:
        raise unknown("task", task, known)
    return run, task or None


def unknown(kind: str, name: str, known: Iterable[str]) -> PistageError:
    """The error for an unknown task or step; lists the known ones."""
    some = [terminal.one_line(one) for one in known]
    more = ", …" if len(some) > _NAMED_MAX else ""
    whole = "task" if kind == "step" else "run"
    return PistageError(
        Code.NOT_FOUND,
        f"no {kind} {name!r} in this {whole}",
        hint=f"the {whole} has {', '.join(some[:_NAMED_MAX])}{more}",
    )


def title_of(run: RunHead) -> str:
    """The run's title, such as `name#42`."""
    return f"{run['name']}#{run['number']}"
