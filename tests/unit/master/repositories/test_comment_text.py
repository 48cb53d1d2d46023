"""The Markdown of the comment on a pull request, read back with a CommonMark parser."""

import re
from random import Random

import pytest
from markdown_it import MarkdownIt

from pistage.core import limits
from pistage.core.model import State
from pistage.core.plans.git import PullRequest
from pistage.core.plans.plan import PlanWarning
from pistage.master.repositories.comment_text import comment_text
from pistage.master.state.queries.repositories.comment_queries import (
    CommentedRun,
    OpenComment,
    RunDetails,
    TaskCoverage,
)
from pistage.value import replace
from tests.support import nightly

PIECES = [
    *"`|\\[]()<>*_! \n\r\0\ud800é",
    "```",
    "\n\n",
    " @bob ",
    " #1 ",
    "\n/close\n",
    "<b>",
    "<!--",
    "![a](http://b)",
]
RUN = CommentedRun(
    id="1",
    number=1,
    file=".pistage/ci.yaml",
    state=State.FAILED,
    reason="",
    is_waiting=False,
    is_debugged=False,
    is_untrusted=False,
    is_of_other_commit=False,
    has_details=True,
    finished_at=1,
)


def text_of(runs: list[CommentedRun], details: RunDetails | None = None, base: str = "main") -> str:
    about = PullRequest(number=1, branch="topic", base=base)
    comment = OpenComment(pull_request=about, commit="c" * 40, fence=1, at=1, state=State.FAILED, runs=tuple(runs))
    return comment_text(comment, {run.id: details for run in runs if details}, "https://ci/runs/{}".format)


def details_of(text: str, count: int = 1, summary: str = "") -> RunDetails:
    problem = dict.fromkeys(("task", "title", "message", "file", "test"), text)
    return RunDetails(
        problems={
            "items": [problem | {"severity": "error", "line": 1, "url": "https://git/a)b"}] * count,
            "omitted": 5,
        },
        warnings=[PlanWarning(code="a", message=text, line=3)],
        summaries=[{"task": text, "markdown": summary or text, "is_truncated": False, "is_reused": False}] * count,
        coverage=[TaskCoverage(task=text, percent=50.0, is_partial=False, base=50.2)],
        saved_s=[100, 200],
    )


@pytest.mark.parametrize("seed", range(nightly.seeds(30, 1_000)))
def test_hostile_text_adds_no_structure_mention_or_command(seed: int) -> None:
    random = Random(seed)
    hostile = "x" + "".join(random.choices(PIECES, k=random.randint(1, 12)))
    runs = [replace(RUN, id=id_, file=hostile, reason=hostile) for id_ in "12"]
    text = text_of(runs, details_of(hostile), hostile)
    blocks = MarkdownIt("commonmark").enable("table").parse(text)
    spans = [span for block in blocks for span in block.children or ()]
    assert not {token.type for token in (*blocks, *spans)} & {"html_block", "html_inline", "image"}
    assert not re.search(r"@bob|(?m:^\s*/)", text)
    assert not any("#1" in span.content for span in spans if span.type == "text")
    plain = MarkdownIt("commonmark").parse(text_of([replace(RUN, id=id_) for id_ in "12"], details_of("x")))
    assert [one.type for one in blocks if not one.level] == [one.type for one in plain if not one.level]


def test_every_run_keeps_its_problems_within_the_size_limit() -> None:
    runs = [replace(RUN, id=str(number), number=number) for number in range(3)]
    text = text_of(runs, details_of("語" * 1_000, 30, "- [x] " * 5 + "語 *a* <b>\n" * 500))
    assert limits.COMMENT_BYTES_MAX / 2 < len(text.encode()) <= limits.COMMENT_BYTES_MAX
    shown = text.count("- Failed test")
    more = [int(count) for count in re.findall(r"- and (\d+) more", text)]
    assert (len(more), shown + sum(more)) == (3, 3 * 35)


def test_a_long_summary_is_shortened_and_says_so() -> None:
    text = text_of([RUN], details_of("unit", summary="```\n" + "a line\n" * 9_000))
    assert 50_000 < len(text) <= limits.COMMENT_BYTES_MAX
    assert text.endswith("> ```\n\n</details>\n\nThe run page has more.")
    assert (
        "(-0.2 points against the merge base with `main`)" in text
        and "Reusing the results of 2 tasks saved 5 min." in text
    )
    assert "- Line 3: `unit`" in text


def test_a_debugged_run_is_not_shown_as_passed() -> None:
    text = text_of([replace(RUN, state=State.SUCCEEDED, is_debugged=True)])
    assert "does not count as passed" in text and "✅" not in text
