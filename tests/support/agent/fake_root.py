"""Builds a fake root directory with the system files from which an agent detects its machine's properties."""

from collections.abc import Mapping
from pathlib import Path


def a_root(directory: Path, files: Mapping[str, str]) -> Path:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    return directory
