"""Records the deletions of Git refs, and decides whether a provider's report of a deletion or creation is news.

Reports can arrive late, twice or not at all, and their times are from the provider's clock. They are compared with the
table `head`, which has the time `at` which each ref's current commit arrived, and with the table `push`:

    former_id   commit_id   meaning
    'a1'        'b2'        the ref moved from commit a1 to b2
    ''          'b2'        the ref was created at commit b2
    ''          ''          the ref's last deletion
"""

from __future__ import annotations

from typing import Final, NamedTuple

from pistage.core.machine import suspensions
from pistage.core.machine.outcome import Transaction
from pistage.core.repositories.pushes import Push

CLOCKS_DIFFER_MS: Final = 10_000  # maximum clock skew between a Git provider and the leader
_REPORTS_DIFFER_MS: Final = 600_000  # maximum time between a push's webhook and its entry in the provider's history

# In all these statements, ?1 is the repository's id, ?2 the ref, and ?3 a time.
_RECORD_DELETION: Final = """
INSERT INTO push (repository_id, ref, commit_id, former_id, account, is_author, at) VALUES (?1, ?2, '', '', '', 0, ?3)
ON CONFLICT (repository_id, ref, commit_id, former_id, account, is_author) DO UPDATE SET at = MAX(at, ?3)
"""
_IS_NEW_DELETION: Final = f"""
SELECT 1 FROM head WHERE repository_id = ?1 AND ref = ?2 AND at <= ?3 + {CLOCKS_DIFFER_MS} AND NOT EXISTS (
  SELECT 1 FROM push WHERE repository_id = ?1 AND ref = ?2 AND commit_id = '' AND at >= ?3 - {CLOCKS_DIFFER_MS})
"""
_CREATIONS_AND_DELETION: Final = """
SELECT commit_id, COALESCE(json_extract(NULLIF(account, ''), '$.id'), ''), at FROM push
WHERE repository_id = ?1 AND ref = ?2 AND former_id = ''
"""
# The arrival of the current commit might be the reported creation itself. It therefore counts only if the commit is not
# the reported one (?4), or may have replaced an earlier commit (`before`), or a creation or deletion is recorded (?5).
_HAD_COMMIT_BEFORE: Final = """
SELECT 1 FROM head WHERE repository_id = ?1 AND ref = ?2
  AND (commit_id != ?4 OR json_extract(causes, '$.spans[0].before') IS NOT '' OR ?5) AND at < ?3
"""
# `IS_UNCONFIRMED` keeps the suspensions of the repository that are still in force and were not caused by a deletion.
_WAS_SUSPENDED_BEFORE: Final = f"""
SELECT 1 FROM {suspensions.MOVES}
WHERE {suspensions.IS_UNCONFIRMED} AND 'refs/heads/' || branch = ?2 AND trusted_until < ?3
"""


class _RefRecord(NamedTuple):
    """A recorded creation of a ref, or its last deletion."""

    commit: str  # "" for the deletion
    account_id: str  # "" if it is unknown
    at: int

    def has_other_account_than(self, push: Push) -> bool:
        """Return whether both accounts are known, and differ."""
        return push.account.id != "" and self.account_id not in {"", push.account.id}


def record_deletion(tx: Transaction, repository_id: str, ref: str, at: int) -> None:
    """Record that `ref` was deleted at the time `at`, unless a later deletion is recorded."""
    tx.db.execute(_RECORD_DELETION, (repository_id, ref, at))


def is_new_deletion(tx: Transaction, repository_id: str, ref: str, at: int) -> bool:
    """Return whether the ref's current commit had arrived by `at`, and no deletion is recorded for then or later."""
    return tx.db.execute(_IS_NEW_DELETION, (repository_id, ref, at)).fetchone() is not None


def is_new_recreation(tx: Transaction, repository_id: str, creation: Push, at: int) -> bool:
    """Return whether the reported `creation` of a ref at the time `at` reveals a deletion that is not recorded yet.

    For example, the provider reports that `main` was created at 12:00, but `main` is known to have existed at 11:00.
    """
    records = [_RefRecord(*row) for row in tx.db.execute(_CREATIONS_AND_DELETION, (repository_id, creation.ref))]
    if any(_makes_obsolete(record, creation, at) for record in records):
        return False
    # Clock skew makes close times ambiguous. They count as earlier only if another account has also created the ref,
    # which shows that there were two creations.
    has_other_creator = any(record.has_other_account_than(creation) for record in records)
    before = at + CLOCKS_DIFFER_MS if has_other_creator else at - CLOCKS_DIFFER_MS
    ref_and_time = (repository_id, creation.ref, before)
    if tx.db.execute(_HAD_COMMIT_BEFORE, (*ref_and_time, creation.after, bool(records))).fetchone() is not None:
        return True
    return tx.db.execute(_WAS_SUSPENDED_BEFORE, ref_and_time).fetchone() is not None


def _makes_obsolete(record: _RefRecord, creation: Push, at: int) -> bool:
    """Return whether `record` is a deletion at about the time of `creation` or later, or is that creation itself."""
    is_later_deletion = record.commit == "" and record.at >= at - CLOCKS_DIFFER_MS
    has_same_origin = record.commit == creation.after and not record.has_other_account_than(creation)
    is_same_creation = has_same_origin and record.at >= at - _REPORTS_DIFFER_MS
    return is_later_deletion or is_same_creation
