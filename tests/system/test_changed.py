"""Tests of test selection by `scripts/test --changed`, which runs only the tests related to the changed files."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.changed_tests import Suite, changed_files
from tests.support.paths import ROOT

FILES = {
    "tests/support/fakes.py": "from pistage.master.logs import store",
    "tests/support/fixtures.py": "from tests.support import fakes",
    "tests/unit/test_errors.py": "",
    "tests/unit/test_manual.py": 'PAGES = ROOT / "docs"',
    "tests/unit/master/logs/test_store.py": "",
    "tests/integration/master/logs/test_archive.py": "",
    "tests/integration/master/logs/reading/test_reading.py": "",
    "tests/integration/cli/test_logs.py": "def test_it():\n    from pistage.master.logs.store import Store",
    "tests/system/e2e/conftest.py": "import tests.support.fixtures",
    "tests/system/e2e/test_leader_failover.py": "",
}


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ("pistage/master/logs/store.py", {"store": "mirrors", "archive": "mirrors", "logs": "imports"}),
        ("pistage/master/logs/untested/schema.sql", {"store": "mirrors", "archive": "mirrors"}),
        ("pistage/errors.py", {"errors": "mirrors"}),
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
    def git(*words: str) -> None:
        author = ("-c", "user.name=Ada", "-c", "user.email=ada@example.invalid")
        subprocess.run(["git", *author, *words], cwd=tmp_path, check=True, capture_output=True)

    def commit(files: dict[str, str]) -> None:
        write(tmp_path, files)
        git("add", ".")
        git("commit", "-m", "Change")

    git("init", "--initial-branch=main")
    commit({"same": "1", "edited": "2", "moved": "3", ".gitignore": "ignored"})
    git("branch", "topic")
    commit({"later on main": "4"})
    git("switch", "topic")
    git("mv", "moved", "moved here")
    commit({"committed": "5"})
    write(tmp_path, {"edited": "6", "new": "7", "ignored": "8"})
    assert changed_files(tmp_path, "main") == ["committed", "edited", "moved", "moved here", "new"]


def test_only_servers_needed_by_the_selected_tests_are_listed(tmp_path: Path) -> None:
    write(tmp_path, {"test_some.py": "import pytest\n@pytest.mark.engine\ndef test_it(): ..."})
    program = "from tests.support.changed_tests import servers_for; import sys; print(servers_for(sys.argv[1:]))"
    said = subprocess.check_output([sys.executable, "-c", program, tmp_path / "test_some.py"], cwd=ROOT, text=True)
    assert said == "['engine']\n"
