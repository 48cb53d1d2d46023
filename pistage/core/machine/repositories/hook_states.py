"""Records whether the webhooks of repositories deliver.

Normally, each repository has a webhook of its own. But if the Git provider ("forge") is connected as a GitHub App, one
webhook serves all of its repositories. A delivery for one repository then confirms the webhook for the others too.

The exception is the state `MISSED`, which means that a push arrived without a delivery. A repository leaves that state
only through a delivery for that same repository.
"""

from __future__ import annotations

from typing import Final

from pistage.core import codec
from pistage.core import commands as c
from pistage.core.machine.changed_subjects import Subject
from pistage.core.machine.outcome import Transaction
from pistage.core.repositories.hook_states import hook_state_of
from pistage.core.repositories.settings import Forge, HookState, Repository
from pistage.value import replace

_FORGE: Final = "SELECT spec FROM forge WHERE project = ? AND name = ?"
_UPDATE_FORGE: Final = "UPDATE forge SET spec = ? WHERE project = ? AND name = ?"
_OF_FORGE: Final = "SELECT id, name, spec FROM repository WHERE project = ? AND forge = ? ORDER BY name"
_ONE: Final = "SELECT id, name, spec FROM repository WHERE project = ? AND forge = ? AND id = ?"
_UPDATE: Final = "UPDATE repository SET spec = ? WHERE id = ?"


def note(tx: Transaction, command: c.NoteWebhook) -> dict[str, object]:
    """Set the state of one repository's webhook, or of all webhooks of a Git provider."""
    key = (command.project, command.forge)
    row = tx.db.execute(_FORGE, key).fetchone()
    if row is None:
        return {}
    forge = codec.from_json(Forge, row[0])
    is_github_app = bool(forge.hook_url)
    if is_github_app:
        _note_app(tx, command, forge)
    concerns_one_repository = bool(command.repository_id) and not is_github_app
    if concerns_one_repository:
        rows = tx.db.execute(_ONE, (*key, command.repository_id)).fetchall()
    else:
        rows = tx.db.execute(_OF_FORGE, key).fetchall()
    for repository_id, name, spec in rows:
        settings = codec.from_json(Repository, spec)
        before = hook_state_of(settings)
        if before is None:  # the repository is polled, and has no webhook
            continue
        after = _next_state(before, command, is_named=repository_id == command.repository_id)
        if after is not before:
            tx.db.execute(_UPDATE, (codec.to_json(Repository, replace(settings, hook_state=after)), repository_id))
            tx.subjects.append(Subject("repository", command.project, name))
    return {}


def _note_app(tx: Transaction, command: c.NoteWebhook, forge: Forge) -> None:
    noted = replace(forge, is_hook_confirmed=command.state is HookState.CONFIRMED)
    if noted != forge:
        tx.db.execute(_UPDATE_FORGE, (codec.to_json(Forge, noted), command.project, command.forge))


def _next_state(before: HookState, command: c.NoteWebhook, *, is_named: bool) -> HookState:
    """Return a repository's new webhook state. `is_named` means that the command is about this very repository."""
    # `DUE` means that the leader has to create the webhook again. No command of this kind ends that state.
    if HookState.DUE in {before, command.state}:
        return HookState.DUE
    if is_named:
        return command.state
    if before is HookState.MISSED:
        return before
    return HookState.CONFIRMED if command.state is HookState.CONFIRMED else HookState.UNCONFIRMED
