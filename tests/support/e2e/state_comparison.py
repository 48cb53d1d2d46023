"""Compares the tables of masters of different releases, since their state digests cover only results of commands."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

_CHANGED_BY_SNAPSHOTS = {"audit", "meta", "request"}


def read_tables(path: Path) -> dict[str, list[dict[str, Any]]]:
    """Return the rows of each table in a copy of a master's state."""
    with closing(sqlite3.connect(f"file:{path}?immutable=1", uri=True)) as db:
        db.row_factory = sqlite3.Row
        tables = {row["name"] for row in db.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}
        return {name: [*map(dict, db.execute(f"SELECT * FROM {name}"))] for name in tables - _CHANGED_BY_SNAPSHOTS}


def differences(first: Any, second: Any, where: str = "") -> Iterator[str]:
    """Describe each difference, ignoring the tables, columns and JSON fields that only one release has."""
    if first == second:
        return
    with suppress(TypeError, ValueError):
        first, second = json.loads(first), json.loads(second)
    if isinstance(first, dict) and isinstance(second, dict):
        for key in sorted(first.keys() & second.keys()):
            yield from differences(first[key], second[key], f"{where}.{key}")
    elif isinstance(first, list) and isinstance(second, list) and len(first) == len(second):
        for index, pair in enumerate(zip(first, second, strict=True)):
            yield from differences(*pair, f"{where}[{index}]")
    elif first != second:
        yield f"{where}: {first!r:.200} != {second!r:.200}"
