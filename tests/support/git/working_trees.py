"""Small Git working trees, for the tests of tools that read a diff."""

import subprocess
from pathlib import Path


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def git(root: Path, *words: str) -> None:
    author = ("-c", "user.name=Ada", "-c", "user.email=ada@example.invalid")
    subprocess.run(["git", *author, *words], cwd=root, check=True, capture_output=True)


def commit(root: Path, files: dict[str, str]) -> None:
    write(root, files)
    git(root, "add", ".")
    git(root, "commit", "-m", "Change")
