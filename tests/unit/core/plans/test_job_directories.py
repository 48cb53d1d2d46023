"""Tests of the names of the directories that hold the artifacts of matrix jobs."""

import pytest

from pistage.core.plans.job_directories import JobAliases
from tests.support.core.definition.documents import only_task


@pytest.mark.parametrize(
    ("keys", "value", "alias"),
    [
        ("run: cat in/.NET8/app", ".NET8", ".NET8"),
        ("run: cat in/.NET8/app", ".NET9", "%2ENET9"),
        ("run: cat in/%2ENET8/app", ".NET8", "%2ENET8"),
        ("run: x\nenv: {FROM: in/.NET8}", ".NET8", ".NET8"),
        ("run: cat in/$PISTAGE_PARAM_TARGET/app\nwith: {target: .NET8}", ".NET8", ".NET8"),
        ("run: cat in/{{ .target }}/app\nwith: {target: .NET8}", ".NET8", ".NET8"),
        ("run: find -L in\nwith: {targets: [.NET8, linux]}", ".NET8", "%2ENET8"),
        ("run: x\nworkdir: in/.NET8", ".NET8", ".NET8"),
        ("command: [cat, 'in/.\"é/app']", '."é', '."é'),
        ("run: ls in/..a", "..a", "..a"),
        ("run: ls in/.%2F50%25", "./50%", ".%2F50%25"),
        ("run: cd ..", ".", "%2E"),
        ("run: cd ..", "..", "%2E%2E"),
        ("run: x\ntimeout: 1h", ".0", "%2E0"),  # the number 3600.0 is no text
    ],
)
def test_a_hidden_name_is_an_alias_only_if_the_task_contains_it(keys: str, value: str, alias: str) -> None:
    task = only_task(f"name: a\nimage: i\n{keys}\n")
    assert JobAliases(task).alias_of("make", f"make:{value}") == alias
