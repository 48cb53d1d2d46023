"""A real pytest suite with `split`: the slowest of four jobs against the best possible split.

The project's dependencies must be installed beside pytest. The jobs run one after the other on the `host` runtime, so
that they do not compete for CPUs. A job's time is the sum of its tests' times in the JUnit report.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shlex
import shutil
import sys
from collections import Counter
from pathlib import Path
from xml.etree import ElementTree

from benches.engine import output_of
from benches.load import spread
from benches.programs import own_program

_JOBS = 4
_REPORT = "junit.xml"
_CLASSES = re.compile(r"(\.[A-Z]\w*)+$")  # what follows the module in a class name


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("project", type=Path, help="a project's sources, such as an unpacked source distribution")
    parser.add_argument("--files", default="**/test_*.py", help="pattern of its test files (default: %(default)s)")
    parser.add_argument("--python", default=sys.executable, help="the Python that runs pytest (default: this one)")


async def measure(directory: Path, arguments: argparse.Namespace) -> None:
    """Run the suite unsplit, then split without timings, then split with the timings of the run before."""
    tree = Path(shutil.copytree(arguments.project, directory / "tree", ignore=shutil.ignore_patterns(".git")))
    (reports := directory / "reports").mkdir()
    pytest = [arguments.python, "-m", "pytest", "-q", f"--junitxml={_REPORT}"]
    task = {
        "split": {"files": arguments.files, "jobs": _JOBS},
        "max_parallel": 1,
        "reports": {"junit": _REPORT},
        "run": f'xargs {shlex.join(pytest)} <"$PISTAGE_SPLIT"\ncp {_REPORT} "$REPORTS/$PISTAGE_MATRIX_SPLIT.xml"',
        "env": {"REPORTS": str(reports)},
    }
    (pipeline := tree / ".pistage" / "split.yaml").parent.mkdir(exist_ok=True)
    pipeline.write_text(json.dumps({"name": "Split", "on": "push", "tasks": {"test": task}}))
    await output_of("git", "init", "--quiet", str(tree))
    files = sorted(str(one.relative_to(tree)) for one in tree.glob(arguments.files))
    unsplit = Path(shutil.copytree(tree, directory / "unsplit"))
    await output_of("env", "-C", str(unsplit), *pytest, *files)
    expected = _tests_in([unsplit / _REPORT])
    environ, ratios = {"HOME": str(directory), "PATH": os.environ["PATH"]}, []
    for _ in range(arguments.n + 1):
        run = (str(own_program()), "run", str(pipeline), "--runtime", "host")
        await output_of("env", "-C", str(tree), *run, env=environ)
        if (found := _tests_in(jobs := sorted(reports.iterdir()))) != expected:
            raise SystemExit(f"expected the {expected.total():,} tests of the unsplit run, got {found.total():,}")
        ratios.append(_against_the_best(jobs))
    print(f"{len(files)} files and {expected.total():,} tests, both split and unsplit; n={arguments.n}")
    print(f"  the slowest of {_JOBS} jobs without timings: ratio {ratios[0]:.2f}")
    print(f"  the slowest of {_JOBS} jobs with timings:    ratio {spread(ratios[1:], 2)}")


def _cases_in(report: Path) -> list[dict[str, str]]:
    return [one.attrib for one in ElementTree.parse(report).iter("testcase")]


def _tests_in(reports: list[Path]) -> Counter[str]:
    return Counter(f"{case['classname']} {case['name']}" for report in reports for case in _cases_in(report))


def _against_the_best(reports: list[Path]) -> float:
    """Return the slowest job's time divided by a lower bound for every split: an equal share, or the longest file."""
    jobs, files = [], Counter[str]()
    for cases in map(_cases_in, reports):
        jobs.append(sum(float(case["time"]) for case in cases))
        for case in cases:
            files[_CLASSES.sub("", case["classname"] or case["name"])] += float(case["time"])
    return max(jobs) / max(sum(jobs) / _JOBS, *files.values())
