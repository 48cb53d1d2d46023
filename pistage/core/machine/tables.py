"""Creates the state database's tables from `schema.sql`, or migrates the schema of an earlier release."""

from __future__ import annotations

import sqlite3
from importlib.resources import files
from typing import Final

from pistage.core.machine import meta
from pistage.errors import Code, PistageError

#: The version of the schema. Raise it with each change of schema.sql that existing states need, and add
#: `migrations/N.sql`, which migrates a state from version N - 1.
SCHEMA: Final = 14
_OLDEST: Final = 7  # earlier versions were never released


def create_tables(db: sqlite3.Connection) -> None:
    """Create the tables in an empty database, or migrate existing ones. Call this inside a transaction.

    Raise PistageError `storage` if this release does not support the schema version.
    """
    if db.execute("SELECT 1 FROM sqlite_master WHERE name = 'meta'").fetchone():
        for version in range(_supported_version(db) + 1, SCHEMA + 1):
            _run(db, f"migrations/{version}.sql")
    else:
        _run(db, "schema.sql")
    meta.put(db, {"schema": str(SCHEMA)})


def _supported_version(db: sqlite3.Connection) -> int:
    schema = int(meta.get(db, "schema") or 0)
    if schema < _OLDEST:
        raise PistageError(
            Code.STORAGE,
            "this state was written by an earlier version of Pistage, which was never released",
            hint="start with an empty data_dir",
        )
    if schema > SCHEMA:
        raise PistageError(
            Code.STORAGE,
            f"this state was written by a later version of Pistage (schema {schema}; this one reads up to {SCHEMA})",
            hint="start the version that wrote it, or a later one",
        )
    return schema


def _run(db: sqlite3.Connection, name: str) -> None:
    statement = ""
    for part in files("pistage.core.machine").joinpath(name).read_text(encoding="utf-8").split(";\n"):
        statement += f"{part};\n"
        if sqlite3.complete_statement(statement):  # a CREATE TRIGGER statement contains semicolons
            db.execute(statement)
            statement = ""
