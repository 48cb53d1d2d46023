"""Clears a Git provider's `needs_redirect_uri` flag when somebody logs in through that provider.

The flag means that the provider's OAuth application may lack the masters' current address as a redirect URI. A user who
arrives back at the masters proves that the application has it.
"""

from __future__ import annotations

from typing import Final

from pistage.core import codec
from pistage.core.machine.changed_subjects import Subject
from pistage.core.machine.outcome import Transaction
from pistage.core.repositories.settings import Forge
from pistage.value import replace

_WITH_UNCONFIRMED_REDIRECT: Final = """
SELECT project, name, spec FROM forge
WHERE json_extract(spec, '$.login.needs_redirect_uri') AND json_extract(spec, '$.url') = ? ORDER BY project, name
"""
_UPDATE: Final = "UPDATE forge SET spec = ? WHERE project = ? AND name = ?"


def note_login(tx: Transaction, issuer: str) -> None:
    """Record that the provider at `issuer` has sent a user back to the masters."""
    for project, name, spec in tx.db.execute(_WITH_UNCONFIRMED_REDIRECT, (issuer.removesuffix("/"),)).fetchall():
        forge = without_redirect_problem(codec.from_json(Forge, spec))
        tx.db.execute(_UPDATE, (codec.to_json(Forge, forge), project, name))
        tx.subjects.append(Subject("forge", project, name))


def without_redirect_problem(forge: Forge) -> Forge:
    """Return a provider whose login is believed to have the right redirect URI."""
    login = None if forge.login is None else replace(forge.login, needs_redirect_uri=False)
    return replace(forge, login=login)
