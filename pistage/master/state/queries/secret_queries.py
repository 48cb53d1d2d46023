"""Queries for secrets, the logins of registries, and the keys that encrypt them."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from sqlite3 import Row
from typing import Any, Final

from pistage.core.commands import TextOf
from pistage.core.machine import TEXTS
from pistage.core.plans.secrets import SECRET_GIVEN, SECRET_OF_REGISTRY
from pistage.master.state.checksums import open_read_only
from pistage.master.state.database import Snapshot, connect_reader


async def listed_secrets(snapshot: Snapshot, project: str, after: str, count: int) -> list[Row]:
    """A page of secrets without their values, by name."""
    sql = f"{_SECRETS} WHERE project = ? AND name > ? ORDER BY name LIMIT ?"
    return await snapshot.rows(sql, (project, after, count))


async def rule_and_owner(snapshot: Snapshot, project: str, name: str) -> Row | None:
    """The rule of any kind of secret, who has set or given it, and when."""
    return await snapshot.row("SELECT rule, owner, at FROM secret WHERE project = ? AND name = ?", (project, name))


async def listed_secret(snapshot: Snapshot, project: str, name: str) -> Row | None:
    """One secret without its value."""
    return await snapshot.row(f"{_SECRETS} WHERE project = ? AND name = ?", (project, name))


async def rules(snapshot: Snapshot, project: str) -> dict[str, str]:
    """The JSON of the `SecretRule` of each secret of a project."""
    return {row["name"]: row["rule"] for row in await snapshot.rows(f"{_SECRETS} WHERE project = ?", (project,))}


async def registries(snapshot: Snapshot, project: str, after: str, count: int) -> list[Row]:
    """A page of the registries that have a login, by name."""
    sql = f"{_REGISTRIES} WHERE project = ? AND name > ? ORDER BY name LIMIT ?"
    return await snapshot.rows(sql, (project, after, count))


async def registry(snapshot: Snapshot, project: str, name: str) -> Row | None:
    """One registry that has a login."""
    return await snapshot.row(f"{_REGISTRIES} WHERE project = ? AND name = ?", (project, name))


#: Secrets of webhooks and the like have names with a colon, and are listed with what they belong to.
_SECRETS: Final = "SELECT * FROM (SELECT project, name, version, owner, at, rule FROM secret WHERE name NOT LIKE '%:%')"

_REGISTRIES: Final = f"""
SELECT * FROM (SELECT project, substr(name, {len(SECRET_OF_REGISTRY) + 1}) AS name, owner, at, rule FROM secret
               WHERE name LIKE '{SECRET_OF_REGISTRY}%')
"""


async def cluster_keys(snapshot: Snapshot) -> list[str]:
    """The ids of the cluster keys that data keys are encrypted with."""
    return [key for (key,) in await snapshot.rows("SELECT DISTINCT wrapped_by FROM data_key ORDER BY wrapped_by")]


async def data_keys(snapshot: Snapshot) -> list[Row]:
    """Every data key, the newest first."""
    return await snapshot.rows(f"{_DATA_KEYS} ORDER BY at DESC, id DESC")


async def newest_data_key(snapshot: Snapshot) -> Row | None:
    """The data key that encrypts new values."""
    return await snapshot.row(f"{_DATA_KEYS} ORDER BY at DESC, id DESC LIMIT 1")


async def data_key(snapshot: Snapshot, key_id: str) -> Row:
    """A data key that a secret names."""
    [row] = await snapshot.rows(f"{_DATA_KEYS} WHERE id = ?", (key_id,))
    return row


def data_keys_in(state: Path) -> list[tuple[str, str, str]]:
    """The data keys in a state file of any version."""
    with closing(open_read_only(state)) as db:
        if db.execute("SELECT 1 FROM sqlite_master WHERE name = 'data_key'").fetchone() is None:
            return []
        return db.execute(f"{_DATA_KEYS} ORDER BY id").fetchall()


async def sealed(snapshot: Snapshot, project: str, names: Iterable[str]) -> dict[str, Row]:
    """Those of the secrets that exist, with their encrypted values, by name."""
    return {row["name"]: row for row in await snapshot.rows(_SEALED, (project, json.dumps(list(names))))}


async def sealed_by_others(snapshot: Snapshot, key_id: str, lost: Sequence[str], count: int) -> list[Row]:
    """Some secrets that another data key encrypts, except those that need one of the `lost` cluster keys."""
    return await snapshot.rows(_SEALED_BY_OTHERS, (key_id, json.dumps(lost), count))


async def set_after(snapshot: Snapshot, project: str, names: Iterable[str], at: int) -> set[str]:
    """Those of the secrets that were set after a time."""
    return {name for (name,) in await snapshot.rows(_FRESH, (project, json.dumps(list(names)), at))}


async def given_until(snapshot: Snapshot, at: int) -> list[tuple[str, str]]:
    """Project and name of the values that runs were given no later than a time."""
    return [(project, name) for project, name in await snapshot.rows(_OLD, (at,))]


def texts_naming_given(state: Path) -> Iterator[str]:
    """Every stored text that may name a given value. Blocks."""
    with closing(connect_reader(state)) as db:
        db.execute("BEGIN")  # one view of all tables: a name may go from one to the next
        for table, column, _ in TEXTS.values():
            for (text,) in db.execute(f"SELECT {column} FROM {table} WHERE instr({column}, ?)", (SECRET_GIVEN,)):
                yield text


def texts_with_passwords(db: sqlite3.Connection, of: TextOf, after: int) -> Iterator[Any]:
    """The texts after a row that may have a password of a registry, as (row, text, project, *key)."""
    table, column, keys = TEXTS[of]
    project = "(SELECT project FROM run WHERE id = run_id)" if of is TextOf.TASK else "project"
    sign = '"password":"' if of is TextOf.TASK else "auth"
    sql = (
        f"SELECT rowid, {column}, {project}, {', '.join(keys)} FROM {table}"
        f" WHERE rowid > ? AND instr(lower({column}), ?) ORDER BY rowid"
    )
    return db.execute(sql, (after, sign))


_DATA_KEYS: Final = "SELECT id, wrapped, wrapped_by FROM data_key"
_SEALED: Final = """
SELECT name, version, data_key, rule, sealed FROM secret
WHERE project = ? AND name IN (SELECT value FROM json_each(?))
"""
_SEALED_BY_OTHERS: Final = """
SELECT project, name, version, data_key, sealed FROM secret
WHERE data_key IN (SELECT id FROM data_key WHERE id <> ? AND wrapped_by NOT IN (SELECT value FROM json_each(?)))
ORDER BY project, name LIMIT ?
"""
_OLD: Final = f"SELECT project, name FROM secret WHERE name GLOB '{SECRET_GIVEN}*' AND at <= ? ORDER BY project, name"
_FRESH: Final = "SELECT name FROM secret WHERE project = ? AND name IN (SELECT value FROM json_each(?)) AND at > ?"
