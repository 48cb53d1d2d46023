"""Tests of passing environment variables to later steps through files in the `$PISTAGE_ENV` directory.

They cover which tasks need this agent feature, and which files are valid.
"""

import re

import pytest

from pistage.core import demand
from pistage.core.definition import lint_pipeline
from pistage.core.features import Feature
from pistage.core.plans.env_files import variables_in
from tests.support.cases import each
from tests.support.core.definition.documents import plan_of


@each(
    ("step", "is_named"),
    [
        ("run: echo 1 >$PISTAGE_ENV/A", True),
        ("{script: 'open(os.environ[\"PISTAGE_ENV\"])', language: python}", True),
        ("command: [sh, -c, 'echo 1 >${PISTAGE_ENV}/A']", True),
        ("{run: x, on: {failed: 'echo 1 >$PISTAGE_ENV/A'}}", True),
        ("run: echo $PISTAGE_ENVIRONMENT $MY_PISTAGE_ENV", False),
    ],
)
def test_only_a_task_that_uses_pistage_env_requires_the_feature(step: str, is_named: bool) -> None:
    plan = plan_of(f"name: A\nimage: i\nuses:\n  a:\n    - run: x\n    - {step}\n  b: {{run: x}}\n")
    asked = [Feature.VARIABLES in demand.from_json(text).features for text in demand.demands_of(plan)]
    assert asked == [task.hands_on_variables for task in plan.tasks] == [is_named, False]


@each(
    ("step", "is_named"),
    [
        ("run: 'echo ::add-mask::$(token)'", True),
        ("{language: python, script: 'print(\"::ADD-MASK::\" + input())'}", True),
        ("run: 'echo done >>$PISTAGE_SUMMARY'", True),
        ("{compat: github, run: 'echo done >>$GITHUB_STEP_SUMMARY'}", False),  # older agents print it to the log
        ("run: 'echo ::error::failed'", False),
    ],
)
def test_a_task_that_adds_a_mask_or_writes_a_summary_requires_the_feature(step: str, is_named: bool) -> None:
    plan = plan_of(f"name: A\nimage: i\nuses:\n  a:\n    - run: x\n    - {step}\n  b: {{run: x}}\n")
    asked = [Feature.MASKS_AND_SUMMARIES in demand.from_json(text).features for text in demand.demands_of(plan)]
    assert asked == [is_named, False]


def test_only_the_final_newline_is_stripped() -> None:
    files = {"A": b"1\n", "b_2": b"1\r\n", "_C": b" 1\n\n", "D": b""}
    assert variables_in(files) == {"A": "1", "b_2": "1", "_C": " 1\n", "D": ""}


@each(
    ("name", "content", "reason"),
    [
        ("A=1", b"", "the file 'A=1' in $PISTAGE_ENV is not a valid variable name"),
        ("\udcff\x1b", b"", "the file '\\udcff\\x1b' in"),
        ("pistage_run_id", b"", "is reserved"),
        ("APPROVED_BY", b"", "is reserved"),
        ("APPROVAL_REASON", b"", "is reserved"),
        ("A", b"a\0b", "has a zero byte"),
        ("A", b"\xff", "is not UTF-8 text"),
        ("A", b"x" * 65_538, "has more than 65536 bytes"),
    ],
)
def test_invalid_variable_file_is_rejected_with_a_reason(name: str, content: bytes, reason: str) -> None:
    with pytest.raises(ValueError, match=re.escape(reason)):
        variables_in({name: content})


@each(
    ("command", "codes"),
    [
        ("echo A=1 >> $PISTAGE_ENV", ["no-file"]),
        ('echo a=1 >>"${PISTAGE_OUTPUTS}"; true', ["no-file"]),
        ('echo 1 >"$PISTAGE_ENV"/A; echo 1 >${PISTAGE_ENV}/B; echo 1 >"$PISTAGE_ENV/C"', []),
    ],
)
def test_lint_reports_using_the_directory_as_a_file(command: str, codes: list[str]) -> None:
    found = lint_pipeline(f"name: A\nimage: i\nrun: |\n  {command}\n", actions=None)
    assert [one.code for one in found.findings] == codes
