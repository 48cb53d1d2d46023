"""Queries for secrets, container registry logins, and the keys that encrypt them.

A secret can have several values, one for each environment or repository. Each value is a row with its own rule. The
row's `name` is a "storage key": NAME or NAME#NUMBER.

A "given" secret was submitted along with a run. "Sealed" means encrypted with a data key. A data key is in turn
"wrapped" (encrypted) by a cluster key, whose id is `wrapped_by`.

`json_each(?)` turns a JSON list into rows, each with one item in its column `value`.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from sqlite3 import Row
from typing import Any, Final

from pistage.core import codec
from pistage.core.commands import TextOf
from pistage.core.machine import SOURCE_COLUMNS, meta
from pistage.core.machine.environment_scopes import IDENTITY
from pistage.core.machine.secret_values import IS_VALUE_OF, values_for_task
from pistage.core.machine.strictness import strict_sql
from pistage.core.plans.secrets import PUSH_LOGIN, SECRET_GIVEN, SECRET_OF_REGISTRY, SecretRule, name_of_value
from pistage.master.state.checksums import open_read_only
from pistage.master.state.database import Snapshot, connect_reader

# --- secrets and their rules, without the values ---

#: Internal secrets, such as those of webhooks, have a colon in their name and are listed with the objects that they
#: belong to. The exception is a login for pushing images, which is listed like an ordinary secret.
_LISTED_SECRETS: Final = f"""
SELECT * FROM (SELECT project, name, version, owner, at, rule FROM secret
               WHERE name NOT LIKE '%:%' OR name LIKE '{PUSH_LOGIN}%')
"""
# A WHERE clause for all values of the secret ?2 in the project ?1. `IS_VALUE_OF` matches NAME and NAME#NUMBER.
_WHERE_VALUES_OF_SECRET: Final = f"WHERE project = ?1 AND {IS_VALUE_OF.format('?2')} ORDER BY name"
_RULE_OR_EMPTY: Final = "IIF(json_valid(rule), rule, '{}')"
# Selects all values in the project ?1. Those for the environment ?2 come last, after those for the repository ?3.
_VALUES_PREFERRED_LAST: Final = f"""
{_LISTED_SECRETS} WHERE project = ?1
ORDER BY ?2 IN (SELECT value FROM json_each({_RULE_OR_EMPTY}, '$.environments')),
  ?3 IN (SELECT value FROM json_each({_RULE_OR_EMPTY}, '$.repositories')), name
"""
# `IDENTITY` is an environment's name and the log index of its creation, so it differs for a recreated environment.
_ENVIRONMENTS: Final = f"""
SELECT name, scope, {IDENTITY} AS identity, rule FROM environment
WHERE project = ? AND name IN (SELECT value FROM json_each(?)) ORDER BY name, scope
"""


async def listed_secrets(snapshot: Snapshot, project: str, after: str, count: int) -> list[Row]:
    """Return a page of a project's secrets without their values, ordered by name."""
    sql = f"{_LISTED_SECRETS} WHERE project = ? AND name > ? ORDER BY name LIMIT ?"
    return await snapshot.rows(sql, (project, after, count))


async def listed_secret(snapshot: Snapshot, project: str, name: str) -> Row | None:
    """Return the named secret without its value, or None."""
    return await snapshot.row(f"{_LISTED_SECRETS} WHERE project = ? AND name = ?", (project, name))


async def rule_and_owner(snapshot: Snapshot, project: str, name: str) -> Row | None:
    """Return a secret's metadata, or None if the secret does not exist: its restrictions (`rule`), the user who set or
    supplied it (`owner`), and when (`at`).

    Pistage's internal secrets are found too. Of several values, the first is described.
    """
    return await snapshot.row(f"SELECT rule, owner, at FROM secret {_WHERE_VALUES_OF_SECRET} LIMIT 1", (project, name))


def read_rules(db: sqlite3.Connection, project: str, name: str) -> list[SecretRule]:
    """Return the rule of each value of a secret. This blocks, so call it in a worker thread."""
    rows = db.execute(f"SELECT rule FROM secret {_WHERE_VALUES_OF_SECRET}", (project, name)).fetchall()
    return [codec.from_json_or_none(SecretRule, rule) or SecretRule() for (rule,) in rows]


async def rules_of_values(snapshot: Snapshot, project: str, name: str) -> dict[str, SecretRule]:
    """Return the rule of each value of a secret by its storage key. An unreadable rule is returned as empty."""
    rows = await snapshot.rows(f"{_LISTED_SECRETS} {_WHERE_VALUES_OF_SECRET}", (project, name))
    return {row["name"]: codec.from_json_or_none(SecretRule, row["rule"]) or SecretRule() for row in rows}


async def rules(
    snapshot: Snapshot, project: str, environment: str | None = None, repository: str | None = None
) -> dict[str, str]:
    """Return the `SecretRule` of each secret in a project as JSON, keyed by name.

    If a secret has several values, use the rule of the value for `environment`, or else of the value for `repository`.
    """
    rows = await snapshot.rows(_VALUES_PREFERRED_LAST, (project, environment, repository))
    return {name_of_value(row["name"]): row["rule"] for row in rows}  # the last row of each secret remains


async def set_after(snapshot: Snapshot, project: str, names: Iterable[str], at: int) -> set[str]:
    """Return those of the secrets `names` that were set after the time `at`."""
    sql = "SELECT name FROM secret WHERE project = ? AND name IN (SELECT value FROM json_each(?)) AND at > ?"
    return {name for (name,) in await snapshot.rows(sql, (project, json.dumps(list(names)), at))}


async def is_strict(snapshot: Snapshot, project: str) -> bool:
    """Return whether a project is strict, so that its repositories get only the secrets that are bound to them."""
    return bool(await snapshot.value(f"SELECT {strict_sql('?1')}", (project,)))


async def environments(snapshot: Snapshot, project: str, names: Iterable[str]) -> list[Row]:
    """Return the name, scope, identity and rule of each environment with one of the `names`, to bind a secret to it."""
    return await snapshot.rows(_ENVIRONMENTS, (project, json.dumps(list(names))))


# --- encrypted values ---

_SEALED: Final = """
SELECT name, version, data_key, rule, sealed FROM secret
WHERE project = ? AND name IN (SELECT value FROM json_each(?))
"""
# ?1 is the project, ?2 the secrets' names as JSON, ?3 the run's id, and ?4 the task's position. `values_for_task` joins
# each name (`asked.value`) to one row of `secret`: that for the task's environment, else that for its repository, else
# the secret's first row.
_SEALED_FOR_TASK: Final = f"""
SELECT asked.value, name, version, data_key, rule, sealed FROM {values_for_task("?1", "?2", "?3", "?4")}
"""
# The parameters are the id of the data key to leave out, the ids of the lost cluster keys as JSON, and the limit.
_SEALED_WITH_OTHER_KEYS: Final = """
SELECT project, name, version, data_key, sealed FROM secret
WHERE data_key IN (SELECT id FROM data_key WHERE id <> ? AND wrapped_by NOT IN (SELECT value FROM json_each(?)))
ORDER BY project, name LIMIT ?
"""


async def sealed(snapshot: Snapshot, project: str, names: Iterable[str], task: Row | None = None) -> dict[str, Row]:
    """Return the named secrets that exist, with their encrypted values, keyed by name.

    With a `task`, each secret has its value for that task's environment or repository. Otherwise `names` are storage
    keys.
    """
    if task is not None:
        # The column `value` is not the secret's value. It is the requested name, and `name` is the storage key.
        asked = (project, json.dumps(list(names)), task["run_id"], task["position"])
        return {row["value"]: row for row in await snapshot.rows(_SEALED_FOR_TASK, asked)}
    return {row["name"]: row for row in await snapshot.rows(_SEALED, (project, json.dumps(list(names))))}


async def secrets_to_reencrypt(snapshot: Snapshot, key_id: str, lost: Sequence[str], count: int) -> list[Row]:
    """Return up to `count` secrets that are encrypted with a data key other than `key_id`.

    Secrets that need one of the `lost` cluster keys are skipped.
    """
    return await snapshot.rows(_SEALED_WITH_OTHER_KEYS, (key_id, json.dumps(lost), count))


# --- registry logins ---

# A registry login is a secret named `SECRET_OF_REGISTRY` + host. `substr` removes that prefix.
_REGISTRIES: Final = f"""
SELECT * FROM (SELECT project, substr(name, {len(SECRET_OF_REGISTRY) + 1}) AS name, owner, at, rule FROM secret
               WHERE name LIKE '{SECRET_OF_REGISTRY}%')
"""


async def registries(snapshot: Snapshot, project: str, after: str, count: int) -> list[Row]:
    """Return a page of the container registries that have a stored login, ordered by name."""
    sql = f"{_REGISTRIES} WHERE project = ? AND name > ? ORDER BY name LIMIT ?"
    return await snapshot.rows(sql, (project, after, count))


async def registry(snapshot: Snapshot, project: str, name: str) -> Row | None:
    """Return the named container registry if it has a stored login, otherwise None."""
    return await snapshot.row(f"{_REGISTRIES} WHERE project = ? AND name = ?", (project, name))


# --- encryption keys ---

_DATA_KEYS: Final = "SELECT id, wrapped, wrapped_by FROM data_key"


async def cluster_keys(snapshot: Snapshot) -> list[str]:
    """Return the ids of the cluster keys that are needed to decrypt the stored secrets.

    Secrets are encrypted with data keys, and each data key with a cluster key.
    """
    return [key for (key,) in await snapshot.rows("SELECT DISTINCT wrapped_by FROM data_key ORDER BY wrapped_by")]


async def data_keys(snapshot: Snapshot) -> list[Row]:
    """Return all data keys, the keys with which secrets are encrypted, newest first."""
    return await snapshot.rows(f"{_DATA_KEYS} ORDER BY at DESC, id DESC")


async def newest_data_key(snapshot: Snapshot) -> Row | None:
    """Return the newest data key, which is the one used to encrypt newly stored secrets, or None if there is none
    yet.
    """
    return await snapshot.row(f"{_DATA_KEYS} ORDER BY at DESC, id DESC LIMIT 1")


async def data_key(snapshot: Snapshot, key_id: str) -> Row:
    """Return the stored key with this id, one of the keys that encrypt secrets. The key must exist."""
    [row] = await snapshot.rows(f"{_DATA_KEYS} WHERE id = ?", (key_id,))
    return row


def data_keys_in(state: Path) -> list[tuple[str, str, str]]:
    """Read the data keys, as (id, wrapped, wrapped_by), from a state file of any schema version."""
    with closing(open_read_only(state)) as db:
        if db.execute("SELECT 1 FROM sqlite_master WHERE name = 'data_key'").fetchone() is None:
            return []
        return db.execute(f"{_DATA_KEYS} ORDER BY id").fetchall()


# --- secrets that were submitted along with a run ---


async def given_until(snapshot: Snapshot, at: int) -> list[tuple[str, str]]:
    """Return the secrets that were submitted along with a run, and have not been submitted again after the time `at`.

    Each item is a pair of the project and the secret's name.
    """
    sql = f"SELECT project, name FROM secret WHERE name GLOB '{SECRET_GIVEN}*' AND at <= ? ORDER BY project, name"
    return [(project, name) for project, name in await snapshot.rows(sql, (at,))]


def sources_with_given_secrets(state: Path) -> Generator[str]:
    """Yield each stored pipeline file that may refer to a secret that was submitted along with a run.

    The names of such secrets start with `SECRET_GIVEN`, so the files are searched for that text. This call blocks while
    it reads the database file `state`.
    """
    with closing(connect_reader(state)) as db:
        db.execute("BEGIN")  # read all tables consistently, because a reference may move between them
        # `SOURCE_COLUMNS` lists where runs, tasks, actions and triggers store their text. The table `definition` has
        # compressed files, which SQL cannot search, so it repeats the names of their given secrets in `secret_inputs`.
        source_columns = [(table, column) for table, column, _ in SOURCE_COLUMNS.values()]
        for table, column in [("definition", "secret_inputs"), *source_columns]:
            for (text,) in db.execute(f"SELECT {column} FROM {table} WHERE instr({column}, ?)", (SECRET_GIVEN,)):
                yield text


# --- passwords in stored pipeline files ---


async def redacted_before(snapshot: Snapshot) -> str:
    """Return a run id below which all runs have had their registry passwords removed, or "" if there is none yet."""
    return str(await snapshot.value("SELECT value FROM meta WHERE key = ?", (meta.REDACTED_BEFORE,)) or "")


async def has_runs_between(snapshot: Snapshot, first: str, before: str) -> bool:
    """Return whether any run has an id from `first` up to, but excluding, `before`."""
    return await snapshot.row("SELECT 1 FROM run WHERE id >= ? AND id < ? LIMIT 1", (first, before)) is not None


def texts_with_passwords(db: sqlite3.Connection, of: TextOf, after: int, first_run: str = "") -> Iterator[Any]:
    """Find stored pipeline files or tasks whose text may contain a container registry password.

    The parameter `of` selects the table to search. Only rows with a rowid above `after` are searched, and no
    runs with an id below `first_run`.

    Each result row has the rowid, the text, the project, and then the table's key columns.
    """
    table, column, keys = SOURCE_COLUMNS[of]
    # `project` is an SQL expression. Every text with a password contains `marker`.
    if of is TextOf.TASK:  # the text is a task's JSON
        project = "(SELECT project FROM run WHERE id = run_id)"
        marker = '"password":"'
    else:  # the text is a pipeline file
        project = "project"
        marker = "auth"
    recent = ""  # an SQL condition that skips the runs before `first_run`; only two of the tables belong to runs
    if first_run and of in {TextOf.RUN, TextOf.TASK}:
        run_id_column = keys[0]
        recent = f"rowid IN (SELECT rowid FROM {table} WHERE {run_id_column} >= :first_run) AND"
    sql = (
        f"SELECT rowid, {column}, {project}, {', '.join(keys)} FROM {table}"
        f" WHERE {recent} rowid > :after AND instr(lower({column}), :sign) ORDER BY rowid"
    )
    return db.execute(sql, {"first_run": first_run, "after": after, "sign": marker})
