"""Resolves RUN/TASK/STEP references on the command line. The name of a run may itself contain slashes."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, NamedTuple, cast

from pistage.cli.screen import stdio, terminal
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from pistage.api_types.runs import RunHead
    from pistage.client import Client, Run


_NAMED_MAX = 20
_RUN_NUMBER = re.compile(r"#\d+(/|$)")
_RUN_NUMBER_AT_END = re.compile(r"#\d+$")


async def with_run[T](call: Callable[[str], Awaitable[T]], reference: str, *, is_reading: bool = False) -> T:
    """Call `call` with the run `reference` that the user typed, resolving an abbreviation if necessary.

    If the call fails and exactly one run is a close match, the call is repeated with that run's id. For example, `CI#4`
    can match `shop/prices/CI#4`.

    `is_reading` means that the command is read-only. For other commands, the user must confirm the match at a terminal.
    Only read-only commands accept a bare pipeline name, which means the pipeline's newest run.
    """
    try:
        return await call(reference)
    except PistageError as error:
        return await call(_only_candidate(error, reference, is_reading=is_reading))


async def find_run(client: Client, what: str, *, is_reading: bool = False) -> tuple[Run, str]:
    """Fetch the run that `what`, a command-line argument of the form RUN[/TASK[/STEP]], refers to.

    Return the run and the TASK/STEP part ("" if there is none). A run's name may contain slashes, so each prefix of
    `what` is tried as the run. An exact match wins. Otherwise the longest prefix that is an abbreviation of a run's
    name is used, such as `CI#4` for `shop/prices/CI#4`.
    """
    parts = what.split("/")
    misses: list[_Miss] = []
    for count in range(1, len(parts) + 1):
        reference = "/".join(parts[:count])
        rest = "/".join(parts[count:])
        try:
            return await client.fetch_run(reference), rest
        except PistageError as error:
            if error.code != Code.NOT_FOUND:
                raise
            misses.append(_Miss(reference, rest, error))
    abbreviations = [miss for miss in misses if miss.may_be_abbreviation]
    # Without an abbreviation, use the last miss, whose error is about the whole argument.
    longest = (abbreviations or misses)[-1]
    run_id = _only_candidate(longest.error, longest.reference, is_reading=is_reading)
    return await client.fetch_run(run_id), longest.rest


async def find_task(client: Client, what: str, *, is_reading: bool = False) -> tuple[Run, str | None]:
    """Resolve RUN[/TASK]. For an unknown task, raise PistageError `not_found` with a list of the run's tasks."""
    run, task = await find_run(client, what, is_reading=is_reading)
    known = [one["name"] for one in run.get("tasks") or []]
    if task and task not in known:
        raise unknown_name_error("task", task, known)
    return run, task or None


def unknown_name_error(kind: str, name: str, known: Iterable[str]) -> PistageError:
    """Build the error for an unknown task or step, with a hint that lists the existing ones."""
    some = [terminal.one_line(one) for one in known]
    more = ", …" if len(some) > _NAMED_MAX else ""
    parent_kind = "task" if kind == "step" else "run"
    return PistageError(
        Code.NOT_FOUND,
        f"no {kind} {name!r} in this {parent_kind}",
        hint=f"the {parent_kind} has {', '.join(some[:_NAMED_MAX])}{more}",
    )


def title_of(run: RunHead) -> str:
    """Return the run's title, such as `name#42`."""
    return f"{run['name']}#{run['number']}"


class _Miss(NamedTuple):
    """A prefix of an argument that is not the exact name of a run."""

    reference: str
    rest: str  # what follows it in the argument
    error: PistageError  # its `candidates` are the runs that the master suggests

    @property
    def may_be_abbreviation(self) -> bool:
        # In shop/prices/CI#9, the prefix `shop` must not be taken for the newest run of a pipeline called `shop`.
        return bool(self.error.details.get("candidates")) and not _RUN_NUMBER.search(self.rest)


def _only_candidate(error: PistageError, reference: str, *, is_reading: bool) -> str:
    """Return the id of the run that the user probably meant, given a "run not found" `error`.

    Raise `error` unless it suggests exactly one close match. A command that changes the run asks for confirmation
    first, because the match may be the wrong run. For example, the intended run may have been deleted, or may exist
    only on the local cluster.
    """
    candidates = cast("list[dict[str, str]]", error.details.get("candidates") or [])
    if len(candidates) != 1:
        raise error
    title = terminal.one_line(candidates[0]["title"])
    is_numbered = bool(_RUN_NUMBER_AT_END.search(reference))
    if is_reading:
        stdio.print_message(f"note: using {title}" if is_numbered else f"note: using the newest run, {title}")
    else:
        may_ask = is_numbered and terminal.is_interactive()
        if not (may_ask and terminal.confirms(f"Do you mean {title}?")):
            raise error
    return candidates[0]["id"]
