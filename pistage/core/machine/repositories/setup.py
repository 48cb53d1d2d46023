"""Stores Git providers ("forges") and repositories. Their credentials are encrypted like secrets.

The column `spec` holds the settings of either as JSON. A command's `sealed` holds new, encrypted credentials, or None
to keep the stored ones. Its `is_move` says that the same server or repository now has another URL.

Each change names the changed object in `tx.subjects`. New credentials may work where the old ones failed, so
`commit_statuses.try_again` then retries the commit statuses that the masters had given up posting.
"""

from __future__ import annotations

from typing import Final, assert_never

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.machine import commit_statuses, secrets, status_scopes
from pistage.core.machine.access import accounts
from pistage.core.machine.access.rows import known_by_column
from pistage.core.machine.changed_subjects import Subject
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.repositories import file_schedules, forge_moves, hook_states
from pistage.core.machine.runs import artifacts_and_caches
from pistage.core.machine.shared_limits import SharedLimit
from pistage.core.machine.triggers import schedules
from pistage.core.plans.secrets import SECRET_OF_FORGE, SECRET_OF_REPOSITORY, SecretRule
from pistage.core.repositories.settings import Forge, Repository
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError
from pistage.value import replace

_PUT_FORGE: Final = """
INSERT INTO forge (project, name, owner, at, spec) VALUES (?, ?, ?, ?, ?)
ON CONFLICT (project, name) DO UPDATE SET owner = excluded.owner, at = excluded.at, spec = excluded.spec
"""
_UPDATE_FORGE: Final = "UPDATE forge SET spec = ? WHERE project = ? AND name = ?"
#: Selects how a repository's Git provider identifies it, followed by the provider's settings, project and name.
#: The first column is the provider's id for the repository. If that id is unknown, it is the lowercase path.
_FORGE_OF: Final = """
SELECT IIF(forge_id = '', LOWER(json_extract(repository.spec, '$.path')), forge_id),
  forge.spec, forge.project, forge.name FROM repository
JOIN forge ON (forge.project, forge.name) = (repository.project, repository.forge) WHERE repository.id = ?
"""
#: Selects the users who log in at the URL ?1. A subject is "ISSUER_URL ACCOUNT_ID"; the URL may have a trailing slash.
_USERS_OF_ISSUER: Final = """
SELECT name FROM user WHERE INSTR(subject, ?1 || ' ') = 1 OR INSTR(subject, ?1 || '/ ') = 1 ORDER BY name
"""
_OF_FORGE: Final = "SELECT id, name FROM repository WHERE project = ? AND forge = ? ORDER BY name"
_PUT_REPOSITORY: Final = """
INSERT INTO repository (id, project, name, forge, owner, fence, created_at, at, default_branch, has_heads, problem,
                        spec, known_by)
VALUES (:id, :project, :name, :forge, :owner, :fence, :at, :at, '', 0, '', :spec, :known_by)
ON CONFLICT (project, name) DO UPDATE SET forge = :forge, owner = :owner, fence = :fence, at = :at, spec = :spec,
  known_by = :known_by
"""
# `fence` is the Raft log index of the repository's last change, so there is no row if it has changed since it was read.
_AT_FENCE: Final = "SELECT id, owner, spec FROM repository WHERE project = ? AND name = ? AND fence = ?"
_CHANGE_REPOSITORY: Final = "UPDATE repository SET spec = ?, fence = ?, at = ? WHERE id = ?"
# Records the provider's id for the repository. The standing 'same' means that the repository's URL still has this id.
_IDENTIFY: Final = "UPDATE repository SET forge_id = ?, standing = 'same' WHERE id = ?"
_ROWS_OF_REPOSITORY: Final = (
    "DELETE FROM push WHERE repository_id = ?",
    "DELETE FROM suspension WHERE repository_id = ?",
    "DELETE FROM branch_suspension WHERE repository_id = ?",
    "DELETE FROM protected_branch WHERE repository_id = ?",
    "DELETE FROM commit_status WHERE repository_id = ?",
    "DELETE FROM pull_comment WHERE repository_id = ?",
    "DELETE FROM task_result WHERE repository_id = ?",
    "DELETE FROM last_pass WHERE repository_id = ?",
    "DELETE FROM split_timing WHERE repository_id = ?",
    "DELETE FROM head WHERE repository_id = ?",
    "DELETE FROM repository_event WHERE repository_id = ?",
    "DELETE FROM repository WHERE id = ?",
)
_LIMIT: Final = SharedLimit(rows="repository", things="repositories", verb="repo")


def carry_out(tx: Transaction, command: c.SetupCommand) -> dict[str, object]:
    """Create, update or delete a Git provider or a repository."""
    match command:
        case c.PutRepository():
            return _put_repository(tx, command)
        case c.ChangeRepository():
            return _change_repository(tx, command)
        case c.DeleteRepository():
            return delete_repository(tx, command)
        case _:
            return _carry_out_for_forge(tx, command)


def _carry_out_for_forge(tx: Transaction, command: c.ForgeCommand) -> dict[str, object]:
    match command:
        case c.PutForge():
            return _put_forge(tx, command)
        case c.DeleteForge():
            return delete_forge(tx, command)
        case c.NoteTokenExpiry():
            return _note_expiry(tx, command)
        case c.NotePublicUrl():
            return _note_public_url(tx, command)
        case c.NoteWebhook():
            return hook_states.note(tx, command)
        case _:
            assert_never(command)


def _put_forge(tx: Transaction, command: c.PutForge) -> dict[str, object]:
    key = (command.project, command.name)
    known = tx.db.execute("SELECT spec FROM forge WHERE project = ? AND name = ?", key).fetchone()
    is_new = known is None
    before: Forge | None = None
    if known is not None:
        (spec,) = known
        before = codec.from_json(Forge, spec)
        if before.kind == command.forge.kind and _is_same_server(command, before):
            command = _with_history(command, before)
        else:
            # Allow this only without repositories, because Git would send the new credentials to their old URLs.
            _refuse_with_repositories(tx, *key, "its kind and its address cannot change: ")
        if not _keeps_group_roles(command, before):
            _end_group_roles(tx, before)
    (count,) = tx.db.execute("SELECT COUNT(*) FROM forge WHERE project = ?", (command.project,)).fetchone()
    if is_new and count >= limits.FORGES_MAX:
        message = f"there are {count} forges; a project has at most {limits.FORGES_MAX}"
        raise PistageError(Code.CONFLICT, message, hint="remove some with pistage forge rm")
    if command.sealed is not None:
        secrets.put(tx, command.sealed, SecretRule(), command.owner, command.new_key)
    tx.db.execute(
        _PUT_FORGE, (command.project, command.name, command.owner, tx.at, codec.to_json(Forge, command.forge))
    )
    if before is not None and command.is_move and before.url != command.forge.url:
        forge_moves.move(tx, command, before)
    for repository_id, name in tx.db.execute(_OF_FORGE, key).fetchall():
        if commit_statuses.try_again(tx, repository_id):
            tx.subjects.append(Subject("repository", command.project, name))
    tx.subjects.append(Subject("forge", command.project, command.name))
    return {"is_new": is_new}


def _is_same_server(command: c.PutForge, before: Forge) -> bool:
    return before.url == command.forge.url or command.is_move


def _with_history(command: c.PutForge, before: Forge) -> c.PutForge:
    """Return `command` with the provider's former URLs and removed repositories added to its settings."""
    former_urls = forge_moves.former_urls_of(before, command.forge.url)
    # Keep the stored `removed_ids`: a repository may have been removed since the leader read the settings.
    forge = replace(command.forge, removed_ids=before.removed_ids, former_urls=former_urls)
    return replace(command, forge=forge)


def _keeps_group_roles(command: c.PutForge, before: Forge) -> bool:
    """Return whether logins at the same server will go on granting roles by group."""
    grants_group_roles = command.forge.login is not None and bool(command.forge.login.groups)
    return grants_group_roles and _is_same_server(command, before)


def _note_expiry(tx: Transaction, command: c.NoteTokenExpiry) -> dict[str, object]:
    key = (command.project, command.name)
    known = tx.db.execute("SELECT spec, at FROM forge WHERE project = ? AND name = ?", key).fetchone()
    if known is None:
        return {}
    spec, changed_at = known
    if changed_at == command.changed_at:  # after a later change, the tokens may be different ones
        forge = replace(
            codec.from_json(Forge, spec),
            token_expires_at=command.token_expires_at,
            clone_token_expires_at=command.clone_token_expires_at,
        )
        tx.db.execute(_UPDATE_FORGE, (codec.to_json(Forge, forge), *key))
        tx.subjects.append(Subject("forge", *key))
    return {}


def _note_public_url(tx: Transaction, command: c.NotePublicUrl) -> dict[str, object]:
    key = (command.project, command.name)
    known = tx.db.execute("SELECT spec FROM forge WHERE project = ? AND name = ?", key).fetchone()
    if known is None:
        return {}
    forge = codec.from_json(Forge, known[0])
    if not forge.public_url:
        tx.db.execute(_UPDATE_FORGE, (codec.to_json(Forge, replace(forge, public_url=command.public_url)), *key))
        tx.subjects.append(Subject("forge", *key))
    return {}


def delete_forge(tx: Transaction, command: c.DeleteForge) -> dict[str, object]:
    """Delete a Git provider. Rejected while it has repositories."""
    key = (command.project, command.name)
    _refuse_with_repositories(tx, *key)
    known = tx.db.execute("SELECT spec FROM forge WHERE project = ? AND name = ?", key).fetchone()
    if known is None:
        raise _no_forge(command.name)
    tx.db.execute("DELETE FROM forge WHERE project = ? AND name = ?", key)
    _end_group_roles(tx, codec.from_json(Forge, known[0]))
    secrets.delete(tx, command.project, SECRET_OF_FORGE + command.name)
    tx.subjects.append(Subject("forge", *key, is_gone=True))
    return {}


def _end_group_roles(tx: Transaction, forge: Forge) -> None:
    """Remove the groups and roles that a provider's login has granted, since no later login will update them."""
    if forge.login and forge.login.groups:
        for (name,) in tx.db.execute(_USERS_OF_ISSUER, (forge.url,)).fetchall():
            accounts.set_groups(tx, name, groups=(), roles={}, is_operator=False)


def _put_repository(tx: Transaction, command: c.PutRepository) -> dict[str, object]:
    project = command.project
    name = command.name
    repository = command.repository
    if repository.forge and not _has_forge(tx, project, repository.forge):
        raise _no_forge(repository.forge)
    known = tx.db.execute("SELECT id, spec FROM repository WHERE project = ? AND name = ?", (project, name)).fetchone()
    repository_id = command.id  # an existing repository keeps its id
    before: Repository | None = None
    if known is not None:
        repository_id, spec = known
        before = codec.from_json(Repository, spec)
        if not command.is_move:
            refuse_other_address(name, before, repository)
    else:
        _LIMIT.refuse_unless_room(tx, project, most=limits.REPOSITORIES_MAX)
    if command.sealed is not None:
        secrets.put(tx, command.sealed, SecretRule(), command.owner, command.new_key)
    row = {
        "id": command.id,
        "project": project,
        "name": name,
        "forge": repository.forge,
        "owner": command.owner,
        "fence": tx.index,
        "at": tx.at,
        "spec": codec.to_json(Repository, repository),
        "known_by": known_by_column(command.known_by),  # the other users who have seen the owner's API token
    }
    tx.db.execute(_PUT_REPOSITORY, row)
    # Store the provider's id for the repository, if the command has one. A move overwrites the ids even with empty
    # values, because those that the provider reported for the old URL no longer apply.
    if command.forge_id or command.is_move:
        tx.db.execute(_IDENTIFY, (command.forge_id, repository_id))
    if command.is_move:
        tx.db.execute("UPDATE repository SET organization_id = '' WHERE id = ?", (repository_id,))
    if known is not None:
        schedules.hand_over(tx, repository_id, command.owner)  # the repository's schedules get the new owner too
        commit_statuses.try_again(tx, repository_id)
    if _is_new_at_provider(command, before) and command_version(tx.db) >= versions.RESULTS_SINCE:
        # Keep the names of its commit statuses distinct from those of other repositories with the same URL.
        status_scopes.assign(tx.db, repository_id)
    tx.subjects.append(Subject("repository", project, name))
    return {"id": repository_id, "is_new": known is None}


def _is_new_at_provider(command: c.PutRepository, before: Repository | None) -> bool:
    """Return whether the repository has a Git provider, and is new, has moved, or had no provider until now."""
    if not command.repository.forge:
        return False
    return before is None or command.is_move or not before.forge


def _change_repository(tx: Transaction, command: c.ChangeRepository) -> dict[str, object]:
    key = (command.project, command.name)
    known = tx.db.execute(_AT_FENCE, (*key, command.fence)).fetchone()
    if known is None:
        raise PistageError(
            Code.CONFLICT, f"the repository {stable_repr(command.name)} was changed just now", hint="try again"
        )
    repository_id, owner, spec = known
    before = codec.from_json(Repository, spec)
    refuse_other_address(command.name, before, command.repository)
    if command.sealed is not None:
        secrets.put(tx, command.sealed, SecretRule(), owner, command.new_key)
    settings = replace(command.repository, hook_state=command.repository.hook_state or before.hook_state)
    tx.db.execute(_CHANGE_REPOSITORY, (codec.to_json(Repository, settings), tx.index, tx.at, repository_id))
    commit_statuses.try_again(tx, repository_id)
    tx.subjects.append(Subject("repository", *key))
    return {}


def refuse_other_address(name: str, known: Repository, new: Repository) -> None:
    """Raise PistageError `conflict` if the `new` settings would change the URL of the existing repository `name`.

    The repository's secrets and caches would otherwise pass to whatever code is at the new URL.
    """
    if known.url != new.url:
        message = f"there is a repository {stable_repr(name)} already, at another address"
        hint = "give this one another name; if it is the same repository, add --move to keep its secrets and schedules"
        raise PistageError(Code.CONFLICT, message, hint=hint)


def delete_repository(tx: Transaction, command: c.DeleteRepository) -> dict[str, object]:
    """Delete a repository and all of its data except its runs."""
    key = (command.project, command.name)
    known = tx.db.execute("SELECT id FROM repository WHERE project = ? AND name = ?", key).fetchone()
    if known is None:
        raise PistageError(Code.NOT_FOUND, f"no repository {stable_repr(command.name)}", hint="see pistage repo ls")
    (repository_id,) = known
    _exclude_from_patterns(tx, repository_id)
    file_schedules.delete_all(tx, repository_id)
    for sql in _ROWS_OF_REPOSITORY:
        tx.db.execute(sql, (repository_id,))
    artifacts_and_caches.remove_caches_of(tx, command.project, repository_id)
    secrets.delete(tx, command.project, SECRET_OF_REPOSITORY + command.name)
    tx.subjects.append(Subject("repository", *key, is_gone=True))
    return {}


def _exclude_from_patterns(tx: Transaction, repository_id: str) -> None:
    """Keep the provider's `followed` patterns, which add repositories automatically, from adding this one again."""
    for id_at_provider, spec, project, forge_name in tx.db.execute(_FORGE_OF, (repository_id,)).fetchall():
        forge = codec.from_json(Forge, spec)
        if forge.followed and id_at_provider not in forge.removed_ids:
            forge = replace(forge, removed_ids=(*forge.removed_ids, id_at_provider)[-limits.REPOSITORIES_MAX :])
            tx.db.execute(_UPDATE_FORGE, (codec.to_json(Forge, forge), project, forge_name))


def _refuse_with_repositories(tx: Transaction, project: str, forge: str, refused: str = "") -> None:
    """Raise PistageError `conflict` if the provider has repositories. `refused` is a prefix for the message."""
    if names := [name for _, name in tx.db.execute(_OF_FORGE, (project, forge))]:
        listed = ", ".join(names[:5]) + (", …" if len(names) > 5 else "")
        message = f"{refused}the forge {stable_repr(forge)} has repositories: {listed}"
        raise PistageError(Code.CONFLICT, message, hint="remove them first with pistage repo rm")


def _has_forge(tx: Transaction, project: str, name: str) -> bool:
    return tx.db.execute("SELECT 1 FROM forge WHERE project = ? AND name = ?", (project, name)).fetchone() is not None


def _no_forge(name: str) -> PistageError:
    return PistageError(Code.NOT_FOUND, f"no forge {stable_repr(name)}", hint="see pistage forge ls")
