"""Checks for strict projects, which opt out of the permissive defaults listed in docs/operations/projects.md."""

from __future__ import annotations

import sqlite3


def is_strict(db: sqlite3.Connection, project: str) -> bool:
    """Return whether a project is strict. A project that exists only in the masters' configuration is never strict."""
    return bool(db.execute(f"SELECT {strict_sql('?')}", (project,)).fetchone()[0])


def strict_sql(project: str) -> str:
    """Return an SQL condition that is true if a project is a strict project.

    `project` is the SQL for the project's name: a qualified column name or a placeholder.
    """
    return f"EXISTS (SELECT 1 FROM project AS strict WHERE strict.name = {project} AND strict.is_strict)"
