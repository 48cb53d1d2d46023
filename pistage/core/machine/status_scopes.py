"""Gives a repository distinct commit status names if another repository has the same URL, for example in a second
project.
"""

from __future__ import annotations

import sqlite3
from typing import Final

# Git providers treat paths as case-insensitive. Avoid lower(): with ICU it folds more characters, so masters could
# diverge.
_OTHERS: Final = """
SELECT other.status_scope FROM repository AS own JOIN repository AS other ON other.id != own.id AND other.forge != ''
WHERE own.id = ? AND json_extract(other.spec, '$.url') = json_extract(own.spec, '$.url') COLLATE NOCASE
"""
# Selects every repository that has the same URL as an older one.
_LATER_ONES: Final = """
SELECT id FROM (
  SELECT id, created_at,
         row_number() OVER (PARTITION BY json_extract(spec, '$.url') COLLATE NOCASE ORDER BY created_at, id) AS number
  FROM repository WHERE forge != '')
WHERE number > 1 ORDER BY created_at, id
"""


def assign(db: sqlite3.Connection, repository_id: str) -> None:
    """Keep a repository's commit status names distinct from those of other repositories with the same URL.

    Call this function when a repository gets a new URL. The function chooses a scope: a string, such as the project's
    name, that becomes part of the status names. The current scope is retained if possible, because required checks at
    the Git provider refer to statuses by name.
    """
    project, name, own = db.execute(
        "SELECT project, name, status_scope FROM repository WHERE id = ?", (repository_id,)
    ).fetchone()
    taken = {scope.casefold() for (scope,) in db.execute(_OTHERS, (repository_id,))}
    scope = next((one for one in (own, project, f"{project}/{name}") if one.casefold() not in taken), repository_id)
    db.execute("UPDATE repository SET status_scope = ? WHERE id = ?", (scope, repository_id))


def assign_all(db: sqlite3.Connection) -> None:
    """Upgrade existing repositories so that those with the same URL post commit statuses under distinct names.

    The oldest repository with each URL retains its status names. Every other repository gets a distinguishing string,
    such as its project's name, added to its status names.
    """
    for (repository_id,) in db.execute(_LATER_ONES).fetchall():
        assign(db, repository_id)
