"""Moves the repositories and accounts of a Git provider to its server's new address."""

from __future__ import annotations

from typing import Final

from pistage.core import codec
from pistage.core import commands as c
from pistage.core.machine import status_scopes
from pistage.core.machine.access.linked_accounts import provider_of
from pistage.core.machine.changed_subjects import Subject
from pistage.core.machine.outcome import Transaction
from pistage.core.repositories.settings import FORMER_URLS_KEPT, Forge, Repository
from pistage.value import replace

_OF_FORGE: Final = "SELECT id, name, spec FROM repository WHERE project = ? AND forge = ? ORDER BY name"
_MOVE_REPOSITORY: Final = "UPDATE repository SET spec = ?, fence = ?, at = ? WHERE id = ?"
# Each keeps a row whose new key is taken: that account is known at the new address already.
_MOVE_LINKS: Final = "UPDATE OR IGNORE linked_account SET provider = ?2 WHERE provider = ?1"
_MOVE_SUBJECTS: Final = """
UPDATE OR IGNORE user SET subject = ?2 || SUBSTR(subject, LENGTH(?1) + 1)
WHERE INSTR(subject, ?1 || ' ') = 1 OR INSTR(subject, ?1 || '/ ') = 1
"""


def move(tx: Transaction, command: c.PutForge, before: Forge) -> None:
    """Replace the URL of the provider `before` in everything that has stored it."""
    url = command.forge.url
    for repository_id, name, spec in tx.db.execute(_OF_FORGE, (command.project, command.name)).fetchall():
        old = codec.from_json(Repository, spec)
        former_urls = (old.url, *old.former_urls)[:FORMER_URLS_KEPT]
        new = replace(old, url=f"{url}/{old.path}.git", former_urls=former_urls)
        tx.db.execute(_MOVE_REPOSITORY, (codec.to_json(Repository, new), tx.index, tx.at, repository_id))
        status_scopes.assign(tx.db, repository_id)
        tx.subjects.append(Subject("repository", command.project, name))
    tx.db.execute(_MOVE_LINKS, (provider_of(before.url), provider_of(url)))
    if before.login is not None:
        tx.db.execute(_MOVE_SUBJECTS, (before.url, url))
