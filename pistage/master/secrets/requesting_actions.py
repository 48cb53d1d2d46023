"""Determines which registered actions request a secret, for secrets that are bound to actions."""

from __future__ import annotations

import hashlib
from sqlite3 import Row

from pistage.core.plans.plan import StepSecret
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import action_queries, run_queries


async def actions_requesting(snapshot: Snapshot, row: Row, use: StepSecret) -> dict[str, bool]:
    """Return the registered actions (reusable pipelines) on whose behalf a step requests a secret.

    This is needed to check a secret that only certain actions may use. The result maps each action's name to whether
    the run uses the action's newest version.

    An action counts if its own source refers to the secret. An action also counts if it is the run's entire pipeline
    file, unless `use.is_exposed` is set.
    """
    pins, source = await run_queries.pinned_actions(snapshot, row["run_id"])
    digests = [pins.get(use.action)]  # actions are looked up by the SHA-256 of their text
    if not use.is_exposed:
        digests.append(hashlib.sha256(source.encode()).hexdigest())
    return await action_queries.with_texts(snapshot, row["project"], [digest for digest in digests if digest])
