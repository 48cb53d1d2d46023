"""Tests of test selection by `scripts/test --changed`, which runs only the tests related to the changed files."""

from pathlib import Path

import pytest

from tests.support.changed_tests import Suite, changed_files, select
from tests.support.git.working_trees import commit, git, write

FILES = {
    "tests/support/fakes.py": "from pistage.master.logs import store",
    "tests/support/fixtures.py": "from tests.support import fakes",
    "tests/unit/test_errors.py": "",
    "tests/unit/test_manual.py": 'PAGES = ROOT / "docs"',
    "tests/unit/master/logs/test_store.py": "",
    "tests/integration/master/logs/test_archive.py": "",
    "tests/integration/master/logs/reading/test_reading.py": "",
    "tests/integration/cli/test_logs.py": "def test_it():\n    from pistage.master.logs.store import Store",
    "tests/integration/master/api/runs/test_summaries.py": "",
    "tests/integration/master/secrets/test_provider_tokens.py": "",
    "tests/system/e2e/conftest.py": "import tests.support.fixtures",
    "tests/system/e2e/test_leader_failover.py": "",
}


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ("pistage/master/logs/store.py", {"store": "shares", "archive": "mirrors", "logs": "imports"}),
        ("pistage/master/logs/untested/schema.sql", {"store": "mirrors", "archive": "mirrors"}),
        ("pistage/errors.py", {"errors": "shares"}),
        ("pistage/core/machine/runs/summaries.py", {"summaries": "shares"}),
        ("pistage/master/state/queries/summary_queries.py", {"summaries": "shares"}),
        ("pistage/console/run/summaries.js", {"summaries": "shares"}),
        ("pistage/master/repositories/provider_tokens.py", {"provider_tokens": "shares"}),
        ("pistage/master/api/access/tokens.py", {}),
        ("scripts/summaries.py", {}),
        ("tests/integration/cli/test_logs.py", {"logs": "has"}),
        ("tests/integration/cli/test_removed.py", {}),
        ("tests/support/fakes.py", {"leader_failover": "imports"}),
        ("tests/system/e2e/conftest.py", {"leader_failover": "imports"}),
        ("docs/sso.md", {"manual": "names"}),
        ("SECURITY.md", {}),
    ],
)
def test_nearest_tests_are_selected_with_a_reason(tmp_path: Path, changed: str, expected: dict[str, str]) -> None:
    write(tmp_path, FILES)
    nearest = Suite(tmp_path).nearest(changed)
    assert {Path(test).stem.removeprefix("test_"): why.split()[1] for test, why in nearest.items()} == expected


def test_changed_files_include_committed_and_uncommitted_changes(tmp_path: Path) -> None:
    git(tmp_path, "init", "--initial-branch=main")
    commit(tmp_path, {"same": "1", "edited": "2", "moved": "3", ".gitignore": "ignored"})
    git(tmp_path, "branch", "topic")
    commit(tmp_path, {"later on main": "4"})
    git(tmp_path, "switch", "topic")
    git(tmp_path, "mv", "moved", "moved here")
    commit(tmp_path, {"committed": "5"})
    write(tmp_path, {"edited": "6", "new": "7", "ignored": "8"})
    assert changed_files(tmp_path, "main") == ["committed", "edited", "moved", "moved here", "new"]


def test_selection_is_sorted_and_explained(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    git(tmp_path, "init", "--initial-branch=main")
    commit(tmp_path, FILES)
    write(tmp_path, {"docs/sso.md": "", "pistage/errors.py": "", "SECURITY.md": ""})
    assert select("main", tmp_path) == ["tests/unit/test_errors.py", "tests/unit/test_manual.py"]
    output = capsys.readouterr()
    assert not output.out and "SECURITY.md: no test is near" in output.err
    with pytest.raises(SystemExit, match="cannot compare with 'missing'"):
        select("missing", tmp_path)
