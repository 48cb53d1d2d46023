"""The `stats` command, which shows success rates, durations and flaky tests for the recent runs of pipelines."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from pistage.cli import completion
from pistage.cli.arguments import options, timestamps
from pistage.cli.connection import call_cluster
from pistage.cli.screen import phases, stdio, terminal
from pistage.client import Client, all_items
from pistage.config.client import ClientConfig
from pistage.config.layers import Config

if TYPE_CHECKING:
    from collections.abc import Sequence

    from pistage.api_types.statistics import PipelineDetails

_MARKS: Final = {"succeeded": "+", "failed": "x", "lost": "x", "cancelled": "-"}
_MARKS_MAX: Final = 10


@click.command(
    "stats",
    help="""List pipelines with their success rate, median duration, wait time and next scheduled run. With PIPELINE,
    also show task trends and phases, the slowest steps, flaky tests, and the hits of `reuse` with the time saved.

    The statistics cover the latest runs; for a repository, those of the default branch. RUNS shows the newest run on
    the right: + succeeded, x failed, - cancelled, d debugged, ? waits for a person, . unfinished, = reused. TREND
    compares the duration of the newer half of the runs with the older half. All figures exclude waits for approval.
    MEDIAN and TREND leave out runs that reused a result; WITH HITS is the median of those.
    """,
)
@click.argument("pipeline", required=False, shell_complete=completion.complete_pipeline)
@click.option("--branch", metavar="NAME", help="Count the runs of PIPELINE on this branch.")
@click.option("--last", type=click.IntRange(1, 100), default=30, show_default=True, help="Number of runs to include.")
@stdio.format_option()
@options.client_options
def stats_verb(*, pipeline: str | None, branch: str | None, last: int, fmt: str, config: Config[ClientConfig]) -> None:
    if not pipeline and branch is not None:
        raise click.UsageError("--branch needs a PIPELINE")

    async def fetch(client: Client) -> Any:
        if pipeline:
            return await client.fetch_statistics(pipeline, branch=branch, last=last)
        return await all_items(partial(client.fetch_pipelines, last=last))

    found = call_cluster(config, fetch)
    if not pipeline:
        _print_pipelines(found, fmt)
    elif fmt == "name":
        _print_pipelines([found], fmt)
    elif fmt == "table":
        _print_details(found)
    else:
        stdio.print_value(found, fmt=fmt)


def _print_pipelines(pipelines: Any, fmt: str) -> None:
    stdio.print_items(pipelines, _shown_columns(_PIPELINE, pipelines), fmt=fmt, name="name")


def _mark_of(run: Any) -> str:
    """Return the character that represents a run in the RUNS column.

    `is_hit` means that an earlier result was reused. `is_undeployed` means that the run was cancelled, but everything
    passed except deployments that never ran.
    """
    if run.get("is_hit"):
        return "="
    state = "succeeded" if run.get("is_undeployed") else run["state"]
    if run.get("is_debugged"):
        return "d"
    if state in _MARKS:
        return _MARKS[state]
    return "?" if run.get("awaits_person") else "."


def _print_details(pipeline: PipelineDetails) -> None:
    stdio.print_items([pipeline], _shown_columns(_PIPELINE, [pipeline]), fmt="table")
    for items, columns in (
        (pipeline["tasks"], _shown_columns(_TASK, pipeline["tasks"])),
        ([task for task in pipeline["tasks"] if task.get("phases_s")], _PHASES),
        (pipeline["slowest_steps"], _STEP),
        (pipeline["flaky_tests"], _TEST),
    ):
        if items:
            terminal.echo("")
            stdio.print_items(items, columns, fmt="table")
    more = pipeline["more_tasks"]
    if more:
        stdio.print_message(f"{more:,} shorter tasks are not shown")


def _shown_columns(columns: dict[str, stdio.Cell], items: Sequence[Any]) -> dict[str, stdio.Cell]:
    """Return the table columns to show, omitting any column about result reuse that is empty for all `items`."""
    optional = {"WITH HITS", *_REUSE}

    def is_empty(cell: stdio.Cell) -> bool:
        return all(cell(item) == "-" for item in items)

    return {name: cell for name, cell in columns.items() if not (name in optional and is_empty(cell))}


def _cell(key: str, formatter: stdio.Cell) -> stdio.Cell:
    """Return a table cell that formats an item's value for `key`, or shows "-" if the item has none."""
    return lambda item: "-" if item.get(key) is None else formatter(item[key])


_FIGURES: Final[dict[str, stdio.Cell]] = {
    "RUNS": lambda one: "".join(map(_mark_of, reversed(one["runs"][:_MARKS_MAX]))),
    "SUCCESS": _cell("success_rate", "{:.0%}".format),
    "MEDIAN": _cell("usual_s", stdio.duration),
    "TREND": _cell("change", "{:+.0%}".format),
}
_REUSE: Final[dict[str, stdio.Cell]] = {
    "HITS": _cell("reuse", lambda reuse: str(reuse["hits"])),
    "MISSES": _cell("reuse", lambda reuse: str(reuse["misses"])),
    "SAVED": _cell("reuse", lambda reuse: stdio.duration(reuse["saved_s"])),
}
_PIPELINE: Final[dict[str, stdio.Cell]] = {
    "PIPELINE": _cell("name", str),
    "BRANCH": _cell("branch", str),
    **_FIGURES,
    "WITH HITS": _cell("usual_with_hits_s", stdio.duration),
    **_REUSE,
    "WAIT": _cell("usual_wait_s", stdio.duration),
    "NEXT": _cell("next_at", timestamps.format_timestamp),
}
_TASK: Final[dict[str, stdio.Cell]] = {"TASK": _cell("name", str), **_FIGURES, **_REUSE}
_PHASES: Final[dict[str, stdio.Cell]] = {
    "TASK": _cell("name", str),
    "MEAN TIME BY PHASE": _cell("phases_s", phases.format_phases),
}
_STEP: Final[dict[str, stdio.Cell]] = {
    "MEDIAN": _cell("usual_s", stdio.duration),
    "CPU": _cell("cpu_s", stdio.duration),
    "MEMORY": _cell("memory_bytes", stdio.size),
    "SLOWEST STEP": lambda step: f"{step['task']}: {step['name']}",
}
_TEST: Final[dict[str, stdio.Cell]] = {
    "RUNS": _cell("runs", str),
    "LAST": lambda test: f"#{test['last_run']['number']}",
    "FLAKY TEST": _cell("name", str),
}
