"""The `artifact ls|get|rm` commands, which list, download and delete the artifacts of a run."""

from __future__ import annotations

from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import Any, Final

import click

from pistage.cli import completion, references
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.connection import connected
from pistage.cli.screen import stdio
from pistage.cli.screen.task_tree import TaskTree
from pistage.client import Client, all_items
from pistage.core.plans.build_storage import IMAGE_ARTIFACT
from pistage.core.plans.git import STORED_CHECKOUT
from pistage.errors import Code, PistageError
from pistage.platforms import IS_LINUX, IS_WINDOWS, windows_file_name

_NAMED_MAX: Final = 10
_LAST_YEAR: Final = "9999"  # the year in `kept_until` of an artifact that is kept forever


artifact_verb = CommandGroup(
    "artifact",
    help="""List, download and delete artifacts: the files that tasks upload with `artifacts`.

    An artifact is kept as long as the logs of its run, unless it sets `keep`.
    """,
)


@artifact_verb.command("ls", help="List the artifacts of a run.")
@click.argument("run", shell_complete=completion.complete_run)
@stdio.format_option()
@connected()
async def list_artifacts(client: Client, *, run: str, fmt: str) -> None:
    columns: dict[str, stdio.Cell] = {
        "ARTIFACT": _title,
        "FILES": lambda one: f"{one['files']:,}",
        "SIZE": lambda one: stdio.size(one["size"]),
        "STORED": stdio.age_of("stored_at"),
        "KEPT": _kept,
    }
    listed = partial(_artifacts, client)
    items = [one | {"title": _title(one)} for one in await references.with_run(listed, run, is_reading=True)]
    stdio.print_items(items, columns, fmt=fmt, name="title")


@artifact_verb.command(
    "get",
    help="""Download one artifact, or all artifacts of a run.

    NAME alone selects the artifacts of that name, and TASK alone those of that task. A single artifact is written
    directly into the directory, several to TASK/NAME below it. Existing files are overwritten. A call or a matrix
    stands for all tasks within it.
    """,
)
@click.argument("run", shell_complete=completion.complete_run)
@click.argument("artifact", metavar="[TASK/NAME]", default="", required=False)
@click.option(
    "-o",
    "--output",
    "into",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    default=None,
    help="Write to this directory instead of the current one.",
)
@click.option("--json", "is_json", is_flag=True, help="Print the downloaded artifacts as JSON.")
@connected()
async def get_artifacts(client: Client, *, run: str, artifact: str, into: Path | None, is_json: bool = False) -> None:
    run_id = (await references.with_run(client.fetch_run, run, is_reading=True))["id"]
    found = await _artifacts(client, run_id, artifact)
    downloaded = []
    if not found:
        raise PistageError(
            Code.NOT_FOUND, "the run has no artifacts", hint="artifacts are deleted with the logs of their run"
        )
    for one, below in zip(found, _subdirectories(found), strict=True):
        place = (into or Path()) / below
        saved = await client.save_artifact(run_id, one["task"], one["name"], place)
        stdio.print_message(f"{_title(one)}: {_files(saved.files)}, {stdio.size(saved.size)}, in {place}")
        changes = {"left_out": list(saved.left_out), "renamed": list(saved.renamed)}
        downloaded.append(one | {"directory": str(place), **changes})
        for link in saved.left_out:
            kind = "a symbolic link" if IS_WINDOWS else "a link that points outside the target directory"
            stdio.print_message(f"skipped {kind}: {link}", fg="yellow")
        for file in saved.renamed:
            stdio.print_message(f"renamed a file for this file system: {file}", fg="yellow")
    if is_json:
        stdio.print_value(downloaded, fmt="json")


@artifact_verb.command("rm", help="Delete an artifact before it expires.")
@click.argument("run", shell_complete=completion.complete_run)
@click.argument("artifact", metavar="TASK/NAME")
@click.option(
    "--all-runs",
    "is_for_all_runs",
    is_flag=True,
    help="Delete it from the runs that share it through a retry or `reuse` too. Otherwise a shared artifact is kept.",
)
@stdio.result_option
@connected()
async def remove_artifacts(
    client: Client, *, run: str, artifact: str, is_for_all_runs: bool = False, fmt: str = "table"
) -> None:
    task, _, name = artifact.rpartition("/")
    # Stored checkouts and built images are not listed as artifacts, but a report of lost files may name one to remove.
    is_unlisted = task and name.startswith((STORED_CHECKOUT, IMAGE_ARTIFACT))
    found = [{"task": task, "name": name}] if is_unlisted else await _artifacts(client, run, artifact)
    if len(found) > 1:
        raise PistageError(
            Code.CONFLICT, f"{artifact!r} matches several artifacts", hint=f"use one of {_titles(found)}"
        )
    await client.remove_artifact(run, found[0]["task"], found[0]["name"], is_for_all_runs=is_for_all_runs)
    stdio.print_message(f"{_title(found[0])}: removed")
    stdio.print_result({"removed": [_title(found[0])]}, fmt=fmt)


async def _artifacts(client: Client, run: str, wanted: str = "") -> list[dict[str, Any]]:
    """Fetch all artifacts of a run, or only those that `wanted` selects by TASK/NAME, NAME or TASK."""
    known = await all_items(partial(client.fetch_artifacts, run))
    if not wanted:
        return known
    for key in (_title, itemgetter("name"), itemgetter("task")):  # the first reading that selects anything wins
        found = [one for one in known if key(one) == wanted]
        if found:
            return found
    found = _of_group(known, TaskTree((await client.fetch_run(run))["tasks"]), wanted)
    if not found:
        raise PistageError(Code.NOT_FOUND, f"the run has no artifact {wanted!r}", hint=f"it has {_titles(known)}")
    return found


def _of_group(artifacts: list[dict[str, Any]], tree: TaskTree, wanted: str) -> list[dict[str, Any]]:
    """Return the artifacts that `wanted` selects as GROUP or GROUP/NAME.

    A group is a task that contains other tasks: a matrix, or a call of another pipeline. For example, `test/report`
    selects all artifacts in a group named `test/report`, and also each artifact named `report` in the group `test`.
    """
    group, _, name = wanted.rpartition("/")
    tasks_of_wanted = {task["name"] for task in tree.leaves(wanted)}
    tasks_of_group = {task["name"] for task in tree.leaves(group)}

    def is_selected(artifact: dict[str, Any]) -> bool:
        if artifact["task"] in tasks_of_wanted:
            return True
        return artifact["task"] in tasks_of_group and artifact["name"] == name

    return [one for one in artifacts if is_selected(one)]


def _titles(artifacts: list[dict[str, Any]]) -> str:
    more = ", …" if len(artifacts) > _NAMED_MAX else ""
    return (", ".join(map(_title, artifacts[:_NAMED_MAX])) or "none") + more


def _title(artifact: dict[str, Any]) -> str:
    return f"{artifact['task']}/{artifact['name']}"


def _kept(artifact: dict[str, Any]) -> str:
    until = artifact["kept_until"] or ""
    if not until:
        return "with the run"
    date = until[: len("YYYY-MM-DD")]
    return "forever" if until.startswith(_LAST_YEAR) else f"until {date}"


def _subdirectories(artifacts: list[dict[str, Any]]) -> list[str]:
    """Return a separate relative directory for each artifact, even on systems that ignore case.

    The directory is TASK/NAME, followed by `~2`, `~3` and so on if it is taken. A single artifact gets "".
    """

    def key_of(place: str) -> str:
        return place if IS_LINUX else place.casefold()

    places: dict[str, str] = {}
    for one in artifacts:
        place = first = f"{_directory(one['task'])}/{_directory(one['name'])}"
        number = 1
        while key_of(place) in places:
            number += 1
            place = f"{first}~{number}"
        places[key_of(place)] = place
    return list(places.values()) if len(places) > 1 else [""]


def _directory(name: str) -> str:
    """Percent-encode a name so that it is a single, safe directory name."""
    is_only_dots = not name.strip(".")  # such as `..`
    encoded = name.replace(".", "%2E") if is_only_dots else name.replace("%", "%25").replace("/", "%2F")
    return windows_file_name(encoded) if IS_WINDOWS else encoded


def _files(number: int) -> str:
    return f"{number:,} file{'' if number == 1 else 's'}"
