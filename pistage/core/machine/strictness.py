"""Whether a project is strict: it has opted out of the permissive defaults that docs/operations/projects.md lists."""

from __future__ import annotations

import sqlite3


def is_strict(db: sqlite3.Connection, project: str) -> bool:
    """Whether the project is strict. One that only the masters' configuration names is not."""
    return bool(db.execute(f"SELECT {strict_sql('?')}", (project,)).fetchone()[0])


def strict_sql(project: str) -> str:
    """`is_strict` as an SQL expression; `project` is a qualified column or a placeholder."""
    return f"EXISTS (SELECT 1 FROM project AS strict WHERE strict.name = {project} AND strict.is_strict)"
