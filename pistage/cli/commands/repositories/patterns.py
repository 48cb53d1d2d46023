"""`repo add` with a pattern, which adds many repositories, and the `repo unfollow` command."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

import click

from pistage.cli.connection import connected
from pistage.cli.screen import findings, stdio, terminal
from pistage.client import Client
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from pistage.api_types.forges import AddedRepository, AvailableRepository

_WAITS_MAX: Final = 3  # how often adding one repository may wait for the Git provider's rate limit


async def add_matching(client: Client, body: Mapping[str, Any], *, follows: bool, fmt: str) -> None:
    """Add or update each repository that the pattern in `body` matches. One that fails does not stop the others."""
    forge = body["forge"]
    pattern = body["path"]
    found = await client.fetch_available_repositories(forge, pattern)
    if follows:
        await client.follow_pattern(forge, body)
        stdio.print_message(f"following {forge}/{pattern}: new repositories are added within a few minutes")
    elif not found:
        hint = "check the name, and that the provider's credentials have access; archived ones and mirrors are left out"
        raise PistageError(Code.NOT_FOUND, f"no repository matches {forge}/{pattern}", hint=hint)
    added = list["AddedRepository"]()
    failed = list[str]()
    for number, one in enumerate(found, 1):  # one at a time, as GitHub asks of requests that create something
        try:
            result = await _add(client, one, body)
            added.append(result)
            outcome = "added" if result["is_new"] else "updated"
            notes = _notes_of(result)
        except PistageError as error:
            if error.code in {Code.UNAVAILABLE, Code.UNAUTHENTICATED}:  # the cluster's errors, not the provider's
                raise
            failed.append(one["path"])
            outcome = "failed"
            notes = [error.message, error.hint or ""]
        stdio.print_message(terminal.one_line(f"[{number}/{len(found)}] {one['path']}: {outcome}"))
        for note in filter(None, notes):
            stdio.print_message(f"  {terminal.one_line(note)}", fg="yellow")
    stdio.print_result({"repositories": added, "failed": failed}, fmt=fmt)
    if failed:
        message = f"{len(failed)} of {len(found)} repositories have failed"
        raise PistageError(Code.CONFLICT, message, hint="fix the causes above, and repeat the command")


@click.command("unfollow", help="Stop adding the new repositories of a pattern. Those that were added remain.")
@click.argument("target", metavar="FORGE/PATTERN")
@stdio.result_option
@connected()
async def unfollow_pattern(client: Client, *, target: str, fmt: str = "table") -> None:
    forge, _, pattern = target.partition("/")
    await client.unfollow_pattern(forge, pattern)
    stdio.print_message(f"{target}: unfollowed")
    stdio.print_result({"removed": [target]}, fmt=fmt)


async def _add(client: Client, one: AvailableRepository, body: Mapping[str, Any], waits: int = 0) -> AddedRepository:
    """Add one repository, and wait out the provider's rate limit. `waits` counts the waits so far."""
    if one["problem"]:
        raise PistageError(Code.CONFLICT, one["problem"])
    name = one["name"] or one["path"]  # only a repository that was added earlier has a name in the project
    try:
        added = await client.put_repository(name, {**body, "path": one["path"]})
    except PistageError as error:
        wait_s = error.details.get("wait_s")
        if not isinstance(wait_s, int | float) or waits == _WAITS_MAX:
            raise
        stdio.print_message(f"{error.message}; waiting {wait_s:.0f} s")
        await client.network.sleep(wait_s)
        return await _add(client, one, body, waits + 1)
    if added["problem"]:
        raise PistageError(Code.CONFLICT, f"it was saved, but could not be read: {added['problem']}")
    return added


def _notes_of(added: AddedRepository) -> list[str]:
    """Return what the user should know about an added repository: webhook problems, warnings and errors in files."""
    hook = added["hook"]  # its webhook; `has_arrived` means that a test delivery has reached the masters
    polled = [f"the masters poll it: {hook['problem']}", hook["hint"]] if hook and not hook["has_arrived"] else []
    errors: list[str] = []
    for file in added["files"]:
        errors += [findings.line(one, file["path"]) for one in file["findings"] if one["severity"] == "error"]
    return polled + added["warnings"] + errors
