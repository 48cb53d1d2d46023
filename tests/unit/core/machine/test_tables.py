"""Tests of migrating the masters' database schema.

Released schemas are upgraded, and others are rejected with a reason.
"""

import re
import sqlite3

import pytest

from pistage.core import machine
from pistage.errors import PistageError
from tests.support.databases import open_database
from tests.support.paths import RELEASED


def described(db: sqlite3.Connection) -> dict[str, object]:
    """Describe every table with its sorted columns, and every index and trigger."""
    tables = db.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
    columns = {name: sorted(row[1:] for row in db.execute(f"PRAGMA table_info({name})")) for (name,) in tables}
    indexes = db.execute("SELECT name, sql FROM sqlite_master WHERE type != 'table' AND sql IS NOT NULL").fetchall()
    return columns | {name: re.sub(r"IF NOT EXISTS |\s+", " ", sql).split() for name, sql in indexes}


def a_state(schema: int) -> sqlite3.Connection:
    db = open_database()
    db.executescript((RELEASED / f"schema-{schema}.sql").read_text(encoding="utf-8"))
    db.execute("INSERT INTO meta VALUES ('schema', ?), ('applied_index', '41')", (str(schema),))
    return db


@pytest.mark.parametrize("schema", sorted(int(path.stem.split("-")[1]) for path in RELEASED.glob("schema-*.sql")))
def test_released_schema_migrates_to_the_current_tables(schema: int) -> None:
    new = open_database()
    machine.create_tables(new)
    old = a_state(schema)
    for _ in range(2):  # the second migration must change nothing
        machine.create_tables(old)
        assert described(old) == described(new)
        assert machine.applied_index(old) == 41


@pytest.mark.parametrize(
    ("schema", "reason"), [(6, "never released"), (machine.SCHEMA + 1, f"schema {machine.SCHEMA + 1}")]
)
def test_unknown_schema_version_is_rejected_without_changes(schema: int, reason: str) -> None:
    db = a_state(7)
    db.execute("UPDATE meta SET value = ? WHERE key = 'schema'", (str(schema),))
    before = "\n".join(db.iterdump())
    with pytest.raises(PistageError, match=reason):
        machine.create_tables(db)
    assert "\n".join(db.iterdump()) == before
