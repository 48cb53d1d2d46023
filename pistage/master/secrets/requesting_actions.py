"""Determines which registered actions request a secret, for secrets that are bound to actions."""

from __future__ import annotations

import hashlib
from sqlite3 import Row

from pistage.core.plans.plan import StepSecret
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import action_queries, run_queries


async def actions_requesting(snapshot: Snapshot, row: Row, use: StepSecret) -> dict[str, bool]:
    """Return the registered actions on whose behalf a step requests a secret, for checking a secret that is restricted
    to certain actions.

    The result maps each action to whether the run uses its newest version. Two kinds of action count. One is the action
    whose source refers to the secret. The other is an action that is the run's entire pipeline file, but only if
    `use.is_exposed` is false.
    """
    pins, source = await run_queries.pinned_actions(snapshot, row["run_id"])
    texts = [pins.get(use.action)]
    if not use.is_exposed:
        texts.append(hashlib.sha256(source.encode()).hexdigest())
    return await action_queries.with_texts(snapshot, row["project"], [text for text in texts if text])
