"""Queries about who might count as a starter of a run, which help to explain who can approve it.

The starters of a run are the users who caused it. A retry inherits the starters of the run that it retries. A starter
can also be a Git provider account that is linked to no user, and which could therefore belong to anyone.
"""

from __future__ import annotations

import json
from sqlite3 import Row
from typing import Final

from pistage.core.approval_explanations import OpenApproval, RetriedRun
from pistage.core.approvals import ApprovalTerms
from pistage.core.debug_marks import mark_in
from pistage.core.machine.access.linked_accounts import WITH_OTHER_ACCOUNT, place_of
from pistage.core.missing_approvers import ApproverPool
from pistage.master.state.database import Snapshot

# Follows a chain of retries backwards from the run ?1, with one row for each link of the chain. If C retries B, and B
# retries A, the rows for C are "C retries B" and "B retries A". In the row "C retries B":
# - `id` and `title` are those of B, the retried run (`earlier`);
# - `earlier_owners` lists the starters that C inherited from B, and `created_at` is when C was created (`run`).
# A rollback gets no rows, because it inherits no starters. Only the last ten or so links are followed. In SQLite,
# CROSS JOIN is a plain join that fixes the order of the tables.
_RETRIED: Final = """
WITH RECURSIVE chain (id, depth) AS (
  SELECT ?1, 0 UNION ALL SELECT retry_of, depth + 1 FROM chain JOIN run USING (id) WHERE depth < 10)
SELECT earlier.id, earlier.name || '#' || earlier.number AS title, run.earlier_owners, run.created_at
FROM chain CROSS JOIN run USING (id) CROSS JOIN run AS earlier ON earlier.id = run.retry_of
WHERE run.earlier_owners IS NOT NULL AND NOT EXISTS (SELECT 1 FROM deployment WHERE run_id = ?1 AND is_rollback)
ORDER BY depth
"""
# Selects those users of a JSON list who linked an account at or after the given time.
_LINKED_SINCE: Final = "SELECT user FROM linked_account WHERE user IN (SELECT value FROM json_each(?)) AND at >= ?"


async def retried_runs(snapshot: Snapshot, approval: Row, terms: ApprovalTerms) -> tuple[RetriedRun, ...]:
    """Return the runs whose retries led to the run of an approval, latest first.

    They are used to suggest a remedy. If Ada may not approve only because she retried a run, Bob can retry that run
    again. Each run therefore comes with the users who might count as starters of such a new retry:

    - the starters that its last retry inherited;
    - the users who had a debug shell;
    - the starters who have linked a Git provider account since that retry.
    """
    debug_mark = mark_in(approval["debugged"])
    debuggers = debug_mark.by if debug_mark else ()
    runs = []
    for retry in await snapshot.rows(_RETRIED, (approval["run_id"],)):
        linked = await snapshot.rows(_LINKED_SINCE, (json.dumps(terms.starters), retry["created_at"]))
        starters = (*json.loads(retry["earlier_owners"]), *debuggers, *(name for (name,) in linked))
        runs.append(RetriedRun(id=retry["id"], title=retry["title"], starters=starters))
    return tuple(runs)


async def cleared_users(snapshot: Snapshot, approval: OpenApproval, users: ApproverPool) -> frozenset[str]:
    """Return the users who cannot own any of the unlinked Git provider accounts that caused an approval's run.

    A user is cleared of an account by having a different account linked at the same provider.
    """
    names = [user.name for user in users.users] if approval.unlinked else []
    for account in approval.unlinked:  # each account narrows `names` further
        provider_address = place_of(approval.forge_url)
        values = (provider_address, account.id, account.login.lower(), json.dumps(names))
        # `WITH_OTHER_ACCOUNT` selects those of `names` who have linked an account there, but not this one.
        names = [name for (name,) in await snapshot.rows(WITH_OTHER_ACCOUNT, values)]
    return frozenset(names)
