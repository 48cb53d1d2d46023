"""Writes the Markdown of the comment on a pull request.

Text from users must not affect the rest of the comment. It is therefore put in a code span, or passed through
`inert_markdown`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Final
from urllib.parse import quote

from pistage.api_types.problems import FailedTask, Problem, RunProblems
from pistage.api_types.summaries import StepSummary
from pistage.core import limits
from pistage.core.markdown import inert_code_span, inert_markdown
from pistage.core.model import State
from pistage.core.plans.plan import PlanWarning
from pistage.core.reason_sentences import sentence_of
from pistage.core.repositories.statuses import duration_text
from pistage.core.values.lines import counted_names, short_line
from pistage.master.state.queries.repositories.comment_queries import (
    CommentedRun,
    OpenComment,
    RunDetails,
    TaskCoverage,
)

_ITEMS_MAX: Final = 20  # of each list about a run
_TASKS_NAMED_MAX: Final = 3  # for one test
# A longer summary is collapsed in a `<details>` element.
_UNFOLDED_LINES_MAX: Final = 30
_UNFOLDED_CHARS_MAX: Final = 3_000
_NAME_CHARS_MAX: Final = 150
_MESSAGE_CHARS_MAX: Final = 300
_WARNING_ICON: Final = "⚠️"
#: The icon and the phrase for the state of a run, or of the whole commit.
_OUTCOMES: Final = {
    State.SUCCEEDED: ("✅", "passed"),
    State.FAILED: ("❌", "failed"),
    State.CANCELLED: ("⛔", "was cancelled"),
    State.RUNNING: ("⏳", "is in progress"),
    None: (_WARNING_ICON, "has no complete result"),
}
_MORE: Final = "The run page has more."


def comment_text(comment: OpenComment, details: Mapping[str, RunDetails], url_of: Callable[[str], str]) -> str:
    """Return the comment, in at most `limits.COMMENT_BYTES_MAX` bytes. `details` and `url_of` take a run's id.

    The list of runs comes first. The details of the runs then share the remaining space, starting with failed runs.
    """
    icon, outcome = _OUTCOMES[comment.state]
    runs = sorted(comment.runs, key=lambda run: run.state is not State.FAILED)
    text = _Text(limits.COMMENT_BYTES_MAX)
    text.add(f"### {icon} Pistage: commit `{comment.commit[:10]}` {outcome}")
    text.add_list([_run_item(run, url_of(run.id)) for run in runs])
    detailed = [run for run in runs if run.id in details]
    for done, run in enumerate(detailed):
        heading = f"#### {_title(run, url_of(run.id))}"
        share_bytes = text.bytes_left // (len(detailed) - done)  # an equal share for each remaining run
        section = _Text(share_bytes - _size(heading))
        _add_details(section, details[run.id], comment.pull_request.base)
        if section.blocks:
            text.add("\n\n".join([heading, *section.blocks]))
    return "\n\n".join(text.blocks)


class _Text:
    """Markdown blocks within a size limit. A block is never cut, because that could end a code span early."""

    def __init__(self, bytes_max: int) -> None:
        self.blocks: list[str] = []
        self.bytes_left = bytes_max

    def add(self, block: str) -> bool:
        """Add a block if it fits, and return whether it did."""
        fits = _size(block) <= self.bytes_left
        if fits:
            self.blocks.append(block)
            self.bytes_left -= _size(block)
        return fits

    def add_list(self, items: list[str], title: str = "", omitted: int = 0) -> None:
        """Add as many items as fit, and count the rest. `omitted` is the number that the caller has already dropped."""
        heading = f"**{title}**\n\n" if title else ""
        for count in range(len(items), 0, -1):  # try all items first, then one fewer each time
            rest = len(items) - count + omitted
            more = [f"and {rest:,} more"] if rest else []
            bullets = "\n".join(f"- {one}" for one in (*items[:count], *more))
            if self.add(heading + bullets):
                return


def _add_details(text: _Text, details: RunDetails, base_branch: str) -> None:
    text.add_list([f"{_code(name)}: {_link('open', url)}" for name, url in details.urls.items()], "Previews")
    _add_problems(text, details.problems)
    for task, lines in details.excerpts.items():
        if lines:
            # The indentation makes the lines a code block.
            log = inert_markdown("".join(f"    {line}\n" for line in lines))
            text.add(f"**Log of** {_code(task)}\n\n{_folded('Last lines', log)}")
    coverage = details.coverage
    text.add_list([_warning_item(one) for one in details.warnings], "Warnings about the pipeline file")
    coverage_items = [_coverage_item(one, base_branch) for one in coverage[:_ITEMS_MAX]]
    text.add_list(coverage_items, "Line coverage", omitted=len(coverage[_ITEMS_MAX:]))
    count = len(details.saved_s)  # it has the saved time of each reused task
    if count:
        saved = duration_text(round(sum(details.saved_s)))
        noun = "task" if count == 1 else "tasks"
        text.add(f"Reusing the results of {count:,} {noun} saved {saved}.")
    summaries = details.summaries[:_ITEMS_MAX]
    for done, summary in enumerate(summaries):
        usable_bytes = text.bytes_left - 2 * _size(_MORE)  # leaves room to say that something was left out
        text.add(_summary_block(summary, usable_bytes // (len(summaries) - done)))
    if len(details.summaries) > len(summaries):
        text.add(_MORE)


def _add_problems(text: _Text, problems: RunProblems) -> None:
    failed = problems.get("tasks", [])
    text.add_list(list(map(_task_item, failed)), "Failed tasks", omitted=problems.get("failed_tasks", 0) - len(failed))
    # A test that failed in several tasks is listed once. Its repeats have the index of its first problem in `same_as`.
    tasks_by_problem: dict[int, list[str]] = {}
    for index, problem in enumerate(problems["items"]):
        first_index = problem.get("same_as", index)
        tasks_by_problem.setdefault(first_index, []).append(problem["task"])
    listed = list(tasks_by_problem.items())[:_ITEMS_MAX]
    items = [" ".join(_problem_parts(problems["items"][index], tasks)) for index, tasks in listed]
    text.add_list(items, "Problems", omitted=problems["omitted"] + len(tasks_by_problem) - len(items))


def _task_item(task: FailedTask) -> str:
    reason = f": {_code(task['reason'], _MESSAGE_CHARS_MAX)}" if task["reason"] else ""
    allowance = " (allowed to fail)" if task["may_fail"] else ""
    return f"{_code(task['task'])}{allowance}{reason}"


def _title(run: CommentedRun, url: str) -> str:
    name = "Untrusted pipeline" if run.is_untrusted else _code(run.file.rpartition("/")[2] or "all pipelines")
    return f"{name}, {_link(f'run {run.number}', url)}"


def _run_item(run: CommentedRun, url: str) -> str:
    icon, outcome = _OUTCOMES[run.state]
    if run.is_debugged and run.state is State.SUCCEEDED:
        icon = _WARNING_ICON
        outcome = "was debugged in a shell and does not count as passed"
    elif run.is_waiting:
        outcome = "is waiting for approval" if run.state is State.RUNNING else f"{outcome} and is waiting for approval"
    elif run.is_of_other_commit:
        outcome += " for an earlier commit with the same relevant files"
    reason = f": {_code(sentence_of(run.reason), _MESSAGE_CHARS_MAX)}" if run.reason else ""
    return f"{icon} {_title(run, url)} {outcome}{reason}"


def _problem_parts(problem: Problem, tasks: list[str]) -> Iterator[str]:
    """Yield the words of an item such as "Failed test `sum` at `sum.py:12` in task `unit`: `3 != 4`"."""
    yield f"Failed test {_code(problem['test'])}" if problem["test"] else problem["severity"].capitalize()
    if problem["file"]:
        line = f":{problem['line']}" if problem["line"] else ""
        path_end = problem["file"][-_NAME_CHARS_MAX:]  # the end of a long path says more than its start
        label = _code(path_end + line, _MESSAGE_CHARS_MAX)
        yield f"at {_link(label, problem['url'])}"
    message = ": ".join(filter(None, (problem["title"], problem["message"])))
    names = list(map(_code, tasks[:_TASKS_NAMED_MAX]))
    where = f"task {names[0]}" if len(tasks) == 1 else counted_names(len(tasks), "task", names)
    yield f"in {where}" + (f": {_code(message, _MESSAGE_CHARS_MAX)}" if message else "")


def _warning_item(warning: PlanWarning) -> str:
    place = f"Line {warning.line}: " if warning.line and not warning.action else ""
    return place + _code(warning.message, _MESSAGE_CHARS_MAX)


def _coverage_item(coverage: TaskCoverage, base_branch: str) -> str:
    text = f"{_code(coverage.task)}: {coverage.percent:g}%"
    if coverage.base is None:  # the merge base has no comparable coverage
        return f"{text} (from part of the tests)" if coverage.is_partial else text
    change = round(coverage.percent - coverage.base, 1)
    difference = f"{change:+g} points" if change else "unchanged"
    return f"{text} ({difference} against the merge base with {_code(base_branch)})"


def _summary_block(summary: StepSummary, bytes_max: int) -> str:
    """Quote a summary, shortening its source until the result fits."""
    title = f"**Summary of** {_code(summary['task'])}"
    if summary["is_reused"]:
        title += " (from an earlier run)"
    source = summary["markdown"][: max(0, bytes_max)]
    is_cut = summary["is_truncated"] or source != summary["markdown"]
    while True:
        quoted = "> " + inert_markdown(source).replace("\n", "\n> ")
        if quoted.count("\n") >= _UNFOLDED_LINES_MAX or len(quoted) > _UNFOLDED_CHARS_MAX:
            quoted = _folded("Show the summary", quoted)
        block = f"{title}\n\n{quoted}"
        if is_cut:
            block += f"\n\n{_MORE}"
        if _size(block) <= bytes_max or not source:
            return block
        # Shorten the source in proportion to the excess, and by a tenth more so that few rounds are needed.
        chars_kept = int(0.9 * len(source) * bytes_max / _size(block))
        source = source[: max(0, chars_kept)]
        is_cut = True


def _folded(label: str, markdown: str) -> str:
    return f"<details><summary>{label}</summary>\n\n{markdown}\n\n</details>"


def _code(text: str, chars_max: int = _NAME_CHARS_MAX) -> str:
    return inert_code_span(short_line(text, chars_max) or "…")


def _link(label: str, url: str | None) -> str:
    return f"[{label}](<{quote(url, safe=':/?=&#%[]+,;')}>)" if url else label


def _size(block: str) -> int:
    """Return the bytes that a block takes, including the blank line that separates it from the next."""
    return len(block.encode()) + len("\n\n")
