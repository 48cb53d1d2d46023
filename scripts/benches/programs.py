"""The programs under test: the single executable of this checkout, and that of an earlier commit."""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
#: Names a program to measure instead of the executable, such as .venv/bin/pistage or a wrapper with a profiler.
PROGRAM_VARIABLE = "BENCH_PROGRAM"
_RELEASE = "6541a423f"


@cache
def own_program() -> Path:
    """Return the program to measure. Unless another one is named, build the executable from this checkout."""
    named = os.environ.get(PROGRAM_VARIABLE)
    return find_program(named, PROGRAM_VARIABLE) if named else _build(ROOT)


def add_earlier_options(parser: argparse.ArgumentParser) -> None:
    earlier = parser.add_mutually_exclusive_group()
    earlier.add_argument("--against", default=_RELEASE, metavar="COMMIT", help="earlier commit (default: last release)")
    earlier.add_argument("--against-program", metavar="PATH", help="an installed pistage instead of a commit")


def earlier_program(arguments: argparse.Namespace) -> Path:
    """Return the program that the options name. A commit's executable is built once, in the user's cache."""
    if arguments.against_program:
        return find_program(arguments.against_program, "--against-program")
    git, commit = ["git", "-C", str(ROOT)], arguments.against
    words = ["rev-parse", "--verify", "--quiet", "--end-of-options", f"{commit}^{{commit}}"]
    if not (whole := subprocess.run([*git, *words], stdout=subprocess.PIPE, text=True, check=False).stdout.strip()):
        raise SystemExit(f"--against: this repository has no commit {commit}; fetch it, or use --against-program")
    home = cache_directory() / whole
    if not home.exists():
        home.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=home.parent) as scratch:
            (files := Path(scratch, "files")).mkdir()
            archive = subprocess.run([*git, "archive", whole], stdout=subprocess.PIPE, check=True, timeout=120).stdout
            subprocess.run(["tar", "-x", "-C", str(files)], input=archive, check=True, timeout=120)
            files.rename(home)
    if not (home / "launcher" / "build.py").exists():
        raise SystemExit(f"--against: {commit} has no single executable; install it, and use --against-program")
    return built if (built := home / "dist" / "pistage").exists() else _build(home)


def cache_directory() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "pistage-bench"


def find_program(named: str, source: str) -> Path:
    if (found := shutil.which(named)) is None:
        raise SystemExit(f"{source}: {named} is not an executable file")
    return Path(found).absolute()


def _build(checkout: Path) -> Path:
    """Do what `scripts/binary` does, with this Python. Run the result once, so that no measurement unpacks it."""
    build = subprocess.run([sys.executable, checkout / "launcher" / "build.py"], stdout=subprocess.PIPE, check=False)
    if build.returncode:
        raise SystemExit(f"the executable of {checkout} could not be built; to measure another, set {PROGRAM_VARIABLE}")
    program = Path(os.fsdecode(build.stdout.strip()))
    subprocess.run([program, "--version"], stdout=subprocess.DEVNULL, check=True)
    return program
