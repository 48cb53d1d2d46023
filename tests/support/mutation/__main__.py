"""Mutate the lines of `pistage` that changed since BASE, committed or not, and run the tests that cover each line.

A mutant is detected if a test fails, times out or crashes with it, and the same tests pass without it. Otherwise:

  survived      every covering test passed
  uncovered     no test ran the line
  inconclusive  a test failed without the mutant too: it depends on the order of tests or on the machine's speed
  not applied   an object that was created during an import kept the original code

The exit status is 1 if a mutant is not detected, and 2 if the tests cannot run or fail in their usual order.
If a mutant changes nothing, put `# pragma: no mutate` and a reason on its line or on the statement's last line.
A moved file is recognized once Git tracks it. Needs Linux and bubblewrap 0.7.
"""

from __future__ import annotations

import argparse
import compileall
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.support.changed_tests import Suite, changed_files
from tests.support.mutation.operators import edits_of, sql_lines
from tests.support.mutation.sandbox import sandboxed
from tests.support.paths import ROOT


def main(arguments: list[str], root: Path = ROOT) -> int:
    parser = _parser()
    options = parser.parse_args(arguments)
    paths = [(root / path).resolve() for path in options.paths]
    if missing := [path for path in paths if not path.exists()]:
        parser.error(f"{missing[0]} does not exist")
    try:
        files = changed_files(root, options.base)
    except subprocess.CalledProcessError:
        parser.error(f"git cannot compare with {options.base!r}; name a branch or a commit before any path")
    chosen = [file for file in files if any(map((root / file).is_relative_to, paths or [root]))]
    changed = dict(_mutable_lines(root, options.base, chosen))
    if not changed:
        print("no changed line can be mutated")
        return 0
    tests = options.tests or _nearest_tests(root, [*changed, *(file for file in chosen if "/test_" in file)])
    if not tests:
        parser.error("no unit or integration test is near these changes; write one, or name others with --tests")
    if not shutil.which("bwrap") or subprocess.run(sandboxed(["true"], root), check=False).returncode:
        parser.error("mutants run only in a sandbox; install bubblewrap and allow user namespaces")
    return _run_pytest(root, changed, tests, options.grace)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="scripts/mutants changed", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("base", nargs="?", default="main", metavar="BASE", help="a branch or commit (default: main)")
    parser.add_argument("paths", nargs="*", metavar="PATH", help="only the changes in these files or folders")
    parser.add_argument("--tests", nargs="+", metavar="TEST", help="default: the nearest unit and integration tests")
    grace = "a test times out after three times its usual duration plus this (default: 10)"
    parser.add_argument("--grace", type=float, default=10, metavar="SECONDS", help=grace)
    return parser


def _mutable_lines(root: Path, base: str, files: list[str]) -> Iterator[tuple[str, list[int]]]:
    """Yield each file with its added and edited lines that have mutants. Print the changed SQL that has none."""

    def diff(*words: str) -> str:
        command = ["git", "diff", "--no-color", "--no-ext-diff", "-M", "-l0", "--merge-base", base, *words]
        return subprocess.check_output(command, cwd=root, encoding="utf-8")

    renames = diff("-z", "--name-status", "--diff-filter=R", "--", "pistage").split("\0")
    old_names = dict(zip(renames[2::3], renames[1::3], strict=True))
    for file in files:
        if not (file.startswith("pistage/") and file.endswith(".py") and (root / file).exists()):
            continue
        source = (root / file).read_bytes()
        mutable = {line for edit in edits_of(source) for line in edit.lines}
        lines = mutable | sql_lines(source)
        if patch := diff("--unified=0", "--", file, old_names.get(file, file)):  # an untracked file has none
            hunks = re.findall(r"^@@ \S+ \+(\d+)(?:,(\d+))?", patch, re.MULTILINE)
            lines &= {int(first) + index for first, count in hunks for index in range(int(count or 1))}
        if others := sorted(lines - mutable):
            print(f"{file}:{','.join(map(str, others))}: not mutated: SQL without a simple condition", flush=True)
        if lines & mutable:
            yield file, sorted(lines & mutable)


def _nearest_tests(root: Path, files: list[str]) -> list[str]:
    suite = Suite(root)
    nearest = {test for file in files for test in suite.nearest(file)}
    return sorted(test for test in nearest if test.startswith(("tests/unit/", "tests/integration/")))


def _run_pytest(root: Path, changed: dict[str, list[int]], tests: list[str], grace_s: float) -> int:
    compileall.compile_dir(root / "pistage", quiet=1)  # the sandbox cannot cache bytecode
    command = [sys.executable, "-m", "pytest", "-qq", "--tb=native", "--timeout=0", "--basetemp=/tmp/t"]
    command += ["-p", "no:cacheprovider", "-p", "tests.support.mutation.plugin", f"--grace={grace_s}"]
    command += [f"--mutate={json.dumps([file, lines])}" for file, lines in changed.items()]
    status = subprocess.run(sandboxed([*command, *tests], root), stdin=subprocess.DEVNULL, check=False).returncode
    return status if status in {0, 1} else 2


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
