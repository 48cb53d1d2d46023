"""Tests of `scripts/mutants changed`, on a small project of its own."""

import subprocess
from pathlib import Path

import pytest

from tests.support.git.working_trees import commit, git, write
from tests.support.mutation.__main__ import main
from tests.support.mutation.operators import edits_of
from tests.support.mutation.sandbox import sandboxed

UNCHANGED = "def is_old(age):\n    return age > 9\n"
SOURCE = f"""{UNCHANGED}
ADULTS = "SELECT age FROM (SELECT 3 AS age) WHERE age > 17"
def adults(db):
    return db.execute(ADULTS).fetchall()
class Door:
    @property
    def rule(self):
        return lambda has_key, is_day: has_key and is_day
def unused(name):
    return name.lower()
def ring(bell):
    bell.set()
"""
TESTS = """
import signal, sqlite3, threading
from pistage.doors import Door, adults, ring
def test_rules():
    assert not adults(sqlite3.connect(":memory:"))
    assert not Door().rule(False, True)
def test_bell():
    ring(bell := threading.Event())
    if not bell.is_set() and signal.getitimer(signal.ITIMER_REAL)[0]:
        signal.raise_signal(signal.SIGALRM)  # instead of waiting for the timer
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    root = tmp_path / "project"
    write(root, {".gitignore": "__pycache__", "pistage/__init__.py": ""})
    git(root, "init", "--initial-branch=main")
    commit(root, {"pistage/doors.py": UNCHANGED, "tests/unit/test_doors.py": TESTS})
    write(root, {"pistage/doors.py": SOURCE})
    return root


@pytest.mark.sandbox
def test_each_mutant_of_a_changed_line_gets_a_verdict(project: Path, capfd: pytest.CaptureFixture[str]) -> None:
    write(project, {"pistage/new.py": "def is_new():\n    return True\n"})
    assert main(["--grace", "600"], project) == 1
    assert [line for line in capfd.readouterr().out.splitlines() if line.startswith("pistage/")] == [
        "pistage/doors.py:10: survived: has_key and is_day  ->  has_key",
        "pistage/doors.py:12: uncovered: name.lower()  ->  name",
        "pistage/doors.py:14: timed out: bell.set()  ->  None",
        "pistage/doors.py: 2 killed, 1 timed out, 1 survived, 1 uncovered",
        "pistage/new.py:2: uncovered: True  ->  False",
        "pistage/new.py: 0 killed, 0 timed out, 0 survived, 1 uncovered",
    ]
    assert (project / "pistage/doors.py").read_text() == SOURCE


@pytest.mark.parametrize(("claim", "status"), [("is_new()", 0), ("not is_new()", 2)])
@pytest.mark.sandbox
def test_kills_count_only_if_the_tests_pass_unmutated(
    project: Path, capfd: pytest.CaptureFixture[str], claim: str, status: int
) -> None:
    test = f"from pistage.new import is_new\ndef test_it():\n    assert {claim}\n"
    write(project, {"pistage/new.py": "def is_new():\n    return True\n", "tests/unit/test_new.py": test})
    assert main(["main", "pistage/new.py", "--grace", "600"], project) == status
    assert ("fails without a mutant" if status else "1 killed") in capfd.readouterr().out


@pytest.mark.parametrize("arguments", [["mistyped"], ["main", "pistage/mistyped.py"]])
def test_a_mistyped_base_or_path_is_an_error(project: Path, arguments: list[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(arguments, project)


@pytest.mark.sandbox
def test_the_sandbox_can_delete_only_its_own_temporary_files(project: Path, tmp_path: Path) -> None:
    write(tmp_path, {"outside": ""})
    files = [tmp_path / "outside", project / "pistage/doors.py"]
    command = ["sh", "-c", 'rm -f "$@"; rm "$(mktemp)"', "sh", *map(str, files)]
    subprocess.run(sandboxed(command, project), check=True, capture_output=True)
    assert all(file.exists() for file in files)


@pytest.mark.parametrize(
    ("statement", "mutants"),
    [
        ("return 'é', a < b", {"return 'é', (True)", "return 'é', (False)", "return 'é', (a <= b)"}),
        ("return min(-a, *b)", {"return (max(-a, *b))", "return min((a), *b)", "return min(-a, *([]))"}),
        ("x: int | None = mask_password(a, b)", {"x: int | None = (a)"}),
        ("check(\n a)", {"(None\n)"}),
        ("log.info('%s', a or b)", set()),
        ("sync(a)  # pragma: no mutate", set()),
    ],
)
def test_mutants_of_a_statement(statement: str, mutants: set[str]) -> None:
    source = f"def f(): {statement}".encode()
    assert {edit.applied_to(source).decode().removeprefix("def f(): ") for edit in edits_of(source)} == mutants
