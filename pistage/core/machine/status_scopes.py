"""Gives a repository distinct commit status names if another repository has the same URL, for example in a second
project.
"""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core.values.stable_unicode import stable_casefold

# Selects the scopes of the other repositories that have a Git provider (`forge`) and the same URL as the given one.
#
# Git providers ignore the case of paths. The query uses NOCASE rather than lower(), whose result depends on whether
# SQLite was built with the ICU library. All masters must compute the same result.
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
    project, name, current_scope = db.execute(
        "SELECT project, name, status_scope FROM repository WHERE id = ?", (repository_id,)
    ).fetchone()
    taken = {stable_casefold(scope) for (scope,) in db.execute(_OTHERS, (repository_id,))}
    candidates = (current_scope, project, f"{project}/{name}")
    free = [candidate for candidate in candidates if stable_casefold(candidate) not in taken]
    scope = free[0] if free else repository_id
    db.execute("UPDATE repository SET status_scope = ? WHERE id = ?", (scope, repository_id))


def assign_all(db: sqlite3.Connection) -> None:
    """Upgrade existing repositories so that those with the same URL post commit statuses under distinct names.

    The oldest repository with each URL retains its status names. Every other repository gets a distinguishing string,
    such as its project's name, added to its status names.
    """
    for (repository_id,) in db.execute(_LATER_ONES).fetchall():
        assign(db, repository_id)
