"""Determines which registered actions request a secret, for secrets that are bound to actions."""

from __future__ import annotations

import hashlib
from sqlite3 import Row

from pistage.core.plans.plan import StepSecret
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import action_queries, run_queries


async def actions_requesting(snapshot: Snapshot, row: Row, use: StepSecret) -> dict[str, bool]:
    """Map each registered action that requests a secret to whether the run uses its newest version.

    These are the action whose source refers to the secret and, unless the use `is_exposed`, the action whose source is
    the run's entire pipeline file.
    """
    pins, source = await run_queries.pinned_actions(snapshot, row["run_id"])
    texts = [pins.get(use.action)]
    if not use.is_exposed:
        texts.append(hashlib.sha256(source.encode()).hexdigest())
    return await action_queries.with_texts(snapshot, row["project"], [text for text in texts if text])
