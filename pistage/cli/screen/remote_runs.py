"""Formats the end of a remote run: the verdict of each task, and what was skipped because the run is untrusted."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from pistage.cli.screen import stdio, terminal
from pistage.cli.screen.progress import format_state
from pistage.cli.screen.task_tree import TaskTree

if TYPE_CHECKING:
    from pistage.api_types.problems import Problem
    from pistage.client import Run

_NAMED_MAX: Final = 10
_VERDICTS_MAX: Final = 30  # above this, only the tasks that did not pass are listed
#: A remote run is untrusted, so it skips tasks that need more rights. The run's `withheld` lists each such cause, with
#: a `need` and a `name`. This table has the text for each `need`, in which `{}` stands for the `name`.
_NEEDS: Final = {
    "secret": "needs the secret {}",
    "id_token": "needs an identity token",
    "provider_token": "needs a provider token",
    "publish": "publishes",
    "deployment": "deploys to {}",
    "wait": "waits for another run",
    "agent": "no agent accepts it as untrusted",
    "approval": "needs an approval",
    "action": "uses the action {}",
    "call": "calls {}, which is not public",
    "task": "needs {}",
}


def print_verdicts(run: Run, problems: Sequence[Problem]) -> None:
    """Print a line for each task of a finished run. If a task has failed tests, its line names the first one."""
    tasks = TaskTree(run["tasks"]).leaves()
    if len(tasks) > _VERDICTS_MAX:
        tasks = [task for task in tasks if task["state"] not in {"succeeded", "skipped"}]
    names = [terminal.one_line(task["name"]) for task in tasks]
    width = max(map(terminal.width, names), default=0)
    for name, task in zip(names, tasks, strict=True):
        verdict = _verdict(task, problems)
        padding = " " * (width - terminal.width(name) + 4)
        stdio.print_message(name + padding + terminal.one_line(verdict), fg=stdio.STATE_COLOURS.get(task["state"]))
    is_explained = any(task["state"] in {"failed", "lost"} and not task.get("may_fail") for task in tasks)
    if run["state"] == "failed" and not is_explained:
        stdio.print_message(terminal.one_line(format_state("failed", "", run["reason"])), fg="red")


def print_withheld(runs: Sequence[Run], unstarted: Mapping[str, Sequence[Mapping[str, Any]]] | None = None) -> None:
    """Print one line that names the tasks that these runs skip, if there are any.

    `unstarted` has the `withheld` of each pipeline file that got no run.
    """
    sources: dict[str, Sequence[Mapping[str, Any]]] = {
        f"{run['name']}#{run['number']}/": run.get("withheld", ()) for run in runs
    }
    sources |= {f"{file}: ": withheld for file, withheld in (unstarted or {}).items()}
    named = []
    for source, withheld in sources.items():
        prefix = source if len(sources) > 1 else ""
        by_task: dict[str, list[Mapping[str, Any]]] = {}
        for one in withheld:
            by_task.setdefault(prefix + one["task"], []).append(one)
        named += [_describe(task, causes) for task, causes in by_task.items()]
    if named:
        more = f", and {len(named) - _NAMED_MAX} more" if len(named) > _NAMED_MAX else ""
        line = f"skipped in a remote run: {', '.join(named[:_NAMED_MAX])}{more}"
        stdio.print_message(terminal.one_line(line), fg="yellow")


def _verdict(task: Mapping[str, Any], problems: Sequence[Problem]) -> str:
    state = task["state"]
    if state in {"failed", "lost"} and task.get("may_fail"):
        state += " (allowed)"
    return format_state(state, "", _failed_tests(task, problems) or task.get("reason") or "")


def _failed_tests(task: Mapping[str, Any], problems: Sequence[Problem]) -> str:
    """Return a text such as "1 test failed: cart.test.ts:18 adds VAT", or "" unless tests have failed the task."""
    count = (task.get("tests") or {}).get("failed")
    if task["state"] != "failed" or not count:
        return ""
    text = "1 test failed" if count == 1 else f"{count:,} tests failed"
    of_task = (one for one in problems if one["task"] == task["name"])
    first = next((one for one in of_task if one["test"]), None)
    if first is None:
        return text
    place = ""
    if first["file"]:
        place = f"{first['file']}:{first['line']} " if first["line"] else f"{first['file']} "
    more = ", …" if count > 1 else ""
    return f"{text}: {place}{first['test']}{more}"


def _describe(task: str, causes: Sequence[Mapping[str, Any]]) -> str:
    """Return a text such as "deploy (needs the secret KEY)", after "part of " if some of the task still runs."""
    texts = (_NEEDS.get(one["need"], "needs more rights").format(one["name"]) for one in causes)
    needs = dict.fromkeys(texts)  # removes duplicates, and keeps the order
    is_whole_task_skipped = any(one["is_whole"] for one in causes)
    part = "" if is_whole_task_skipped else "part of "
    return f"{part}{task} ({'; '.join(needs)})"
