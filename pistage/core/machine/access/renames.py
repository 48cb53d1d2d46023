"""Renames users. A user's roles and objects move to the new name, while history and pipeline files retain the old one.

The old name therefore stays reserved permanently: it still matches the user in approver lists, and no other user can
take it.
"""

from __future__ import annotations

import json
from typing import Final

from pistage.core import codec
from pistage.core import commands as c
from pistage.core.access import check_user_name
from pistage.core.approvals import Approver
from pistage.core.machine.access import accounts, owners, rows
from pistage.core.machine.outcome import Transaction
from pistage.value import replace

_APPROVERS: Final = "SELECT run_id, position, approver FROM approval WHERE decided_by = ? ORDER BY run_id, position"
#: Selects the API tokens that belong to the user named ?1, or that this user has created or seen.
_TOKENS: Final = f"SELECT digest FROM token WHERE user = ?1 OR {owners.HAS_SEEN.format('token')} ORDER BY digest"
#: Renames a user in `known_by`, the JSON list of the other users on whose roles an unfinished run depends. ?1 is the
#: old name and ?2 the new one. Both include their JSON quotes, so that "ann" does not match "anna".
_KNOWN_RUNS: Final = """
UPDATE run SET known_by = REPLACE(known_by, ?1, ?2)
WHERE state IN ('pending', 'queued', 'running') AND INSTR(known_by, ?1)
"""
#: Approvals are renamed too, unlike other history, because they still control access to secrets.
_OF_APPROVAL: Final = tuple(one for one in owners.OF_HISTORY if one.startswith("approval."))


def rename(tx: Transaction, command: c.RenameUser) -> None:
    """Rename a user.

    Raise PistageError `not_found` for an unknown user, `invalid` for an invalid name, or `conflict` if the name is
    taken.
    """
    old, new = command.name, command.new_name
    check_user_name(new)
    if old in rows.former_names(tx.db, new):
        return  # a retry after the first response was lost
    account = accounts.require_account(tx, old)
    # A user may take back one of their own former names.
    tx.db.execute("DELETE FROM former_user WHERE name = ? AND user = ?", (new, old))
    accounts.claim_name(tx, new)

    # Each approval that the user has decided stores a description of the user as JSON.
    for run_id, position, text in tx.db.execute(_APPROVERS, (old,)).fetchall():
        if (who := codec.from_json_or_none(Approver, text or "")) is not None:
            changed = codec.to_json(Approver, replace(who, name=new, former_names=(*account.former_names, old)))
            sql = "UPDATE approval SET approver = ? WHERE run_id = ? AND position = ?"
            tx.db.execute(sql, (changed, run_id, position))

    # Move the account, its objects and its unfinished runs to the new name, and reserve the old name.
    owners.move(tx, old, new, also=(*owners.OF_ACCOUNT, *_OF_APPROVAL))
    tx.db.execute("UPDATE run SET owner = ? WHERE state IN ('pending', 'queued', 'running') AND owner = ?", (new, old))
    tx.db.execute(_KNOWN_RUNS, (json.dumps(old), json.dumps(new)))
    tx.db.execute("INSERT OR REPLACE INTO former_user (name, user) VALUES (?, ?)", (old, new))

    # The masters cache accounts, tokens and browser sessions in memory. Announcing a row updates those caches.
    for name in (old, new):
        rows.announce_account(tx, name)
    for (digest,) in tx.db.execute(_TOKENS, (new,)).fetchall():
        rows.announce_token(tx, digest)
    for (digest,) in tx.db.execute("SELECT digest FROM login WHERE owner = ? ORDER BY digest", (new,)).fetchall():
        rows.announce_session(tx, digest)
