"""Tests of `scripts/mutants changed`, on a small project of its own."""

import subprocess
from pathlib import Path

import pytest

from tests.support.git.working_trees import commit, git, write
from tests.support.mutation.__main__ import main
from tests.support.mutation.operators import edits_of
from tests.support.mutation.sandbox import TMPFS_BYTES_MAX, sandboxed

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
PITFALLS = {
    "pistage/a.py": """from functools import cache
QUERIES = ("SELECT {0} FROM (SELECT 3 AS age) WHERE age IN (1, 2)".format("age"),)
COUNT = "SELECT COUNT(*) FROM door"
def crashes(): return True
def needs_order(): return True
def is_slow(): return True
@cache
def cached(): return True
def rule(is_day): return lambda has_key: has_key and is_day
AT_NIGHT = rule(False)
def constant(): return lambda: True
ALWAYS = constant()
""",
    "pistage/b.py": """from pistage.a import QUERIES
FIRST = f"{QUERIES[0]} LIMIT 1"
def first(db): return db.execute(FIRST).fetchall()
""",
    "tests/unit/test_a.py": """import os, signal, sqlite3, pytest
from pistage import a, b
seen = []
def test_first(): seen.append(a.cached())
def test_cache(): assert a.cached()
def test_order(): a.needs_order(); assert seen
def test_load(): a.is_slow(); seen or signal.raise_signal(signal.SIGALRM)
def test_crash(): a.crashes() or os._exit(3)
def test_sql(): assert not b.first(sqlite3.connect(":memory:"))
def test_lambdas(): assert a.ALWAYS() and not a.AT_NIGHT(True)
def test_skip(): pytest.skip("needs root")
""",
}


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
        "pistage/new.py: 1 uncovered",
    ]
    assert (project / "pistage/doors.py").read_text() == SOURCE


@pytest.mark.sandbox
def test_verdicts_are_not_misled_by_order_caches_imports_or_crashes(
    project: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    write(project, PITFALLS)
    assert main(["main", "pistage/a.py", "--grace", "600"], project) == 1
    assert capfd.readouterr().out.strip().splitlines() == [
        "pistage/a.py:3: not mutated: SQL without a simple condition",
        "running 8 tests without a mutant",
        "1 skipped in the sandbox: tests/unit/test_a.py: needs root",
        "pistage/a.py:4: crashed: True  ->  False",
        "tests/unit/test_a.py::test_order failed in a control run",
        "pistage/a.py:5: inconclusive: True  ->  False",
        "tests/unit/test_a.py::test_load failed in a control run",
        "pistage/a.py:6: inconclusive: True  ->  False",
        "pistage/a.py:9: not applied: has_key and is_day  ->  has_key",
        "pistage/a.py:9: survived: has_key and is_day  ->  is_day",
        "pistage/a.py: 3 killed, 1 crashed, 1 survived, 2 inconclusive, 1 not applied",
    ]


def test_moving_a_file_changes_no_line(project: Path, capfd: pytest.CaptureFixture[str]) -> None:
    write(project, {"pistage/doors.py": UNCHANGED})
    git(project, "mv", "pistage/doors.py", "pistage/gates.py")
    assert main([], project) == 0
    assert capfd.readouterr().out == "no changed line can be mutated\n"


@pytest.mark.sandbox
def test_the_temporary_files_of_the_sandbox_have_a_size_limit(tmp_path: Path) -> None:
    sizes = subprocess.check_output(sandboxed(["df", "-B1", "--output=size", "/tmp", "/dev/shm"], tmp_path))
    assert [int(size) for size in sizes.split()[1:]] == [TMPFS_BYTES_MAX] * 2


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
        ('return """WHERE a = 1\n"""  # pragma: no mutate', set()),
        ('return """WHERE a IN (1,\n2)"""', {'return """WHERE (a IN (1,\n2) OR 1)"""'}),
        (
            "\n while a > 1 > b:\n  c()  # pragma: no mutate",
            {f"\n while ({one}):\n  c()  # pragma: no mutate" for one in (True, False)},
        ),
    ],
)
def test_mutants_of_a_statement(statement: str, mutants: set[str]) -> None:
    source = f"def f(): {statement}".encode()
    assert {edit.applied_to(source).decode().removeprefix("def f(): ") for edit in edits_of(source)} == mutants
