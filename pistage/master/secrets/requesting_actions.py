"""Which registered actions ask for a secret."""

from __future__ import annotations

import hashlib
from sqlite3 import Row

from pistage.core.plans.plan import StepSecret
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import action_queries, run_queries


async def askers_of(snapshot: Snapshot, row: Row, use: StepSecret) -> dict[str, bool]:
    """The registered actions that ask for a secret, and whether each does so by its present version.

    That is the action whose text names the secret, and the one whose text is that of the whole run.
    """
    pins, source = await run_queries.pinned_actions(snapshot, row["run_id"])
    texts = [pins.get(use.action)]
    if not use.is_exposed:
        texts.append(hashlib.sha256(source.encode()).hexdigest())
    return await action_queries.with_texts(snapshot, row["project"], [text for text in texts if text])
