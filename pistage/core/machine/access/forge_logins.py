"""Ends the doubt about the redirect URI of a Git provider's login when somebody has logged in."""

from __future__ import annotations

from typing import Final

from pistage.core import codec
from pistage.core.machine.changed_subjects import Subject
from pistage.core.machine.outcome import Transaction
from pistage.core.repositories.settings import Forge
from pistage.value import replace

_IN_DOUBT: Final = """
SELECT project, name, spec FROM forge
WHERE json_extract(spec, '$.login.needs_redirect_uri') AND json_extract(spec, '$.url') = ? ORDER BY project, name
"""
_UPDATE: Final = "UPDATE forge SET spec = ? WHERE project = ? AND name = ?"


def note_login(tx: Transaction, issuer: str) -> None:
    """Record that the provider at `issuer` has sent a user back to the masters."""
    for project, name, spec in tx.db.execute(_IN_DOUBT, (issuer.removesuffix("/"),)).fetchall():
        forge = without_redirect_problem(codec.from_json(Forge, spec))
        tx.db.execute(_UPDATE, (codec.to_json(Forge, forge), project, name))
        tx.subjects.append(Subject("forge", project, name))


def without_redirect_problem(forge: Forge) -> Forge:
    """Return a provider whose login is believed to have the right redirect URI."""
    return replace(forge, login=forge.login and replace(forge.login, needs_redirect_uri=False))
