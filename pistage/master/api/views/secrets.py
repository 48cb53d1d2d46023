"""The API view of a secret: its restrictions and which runs can get it, without its value."""

from __future__ import annotations

from sqlite3 import Row

from pistage.api_types.secrets import ShownSecret
from pistage.core import codec
from pistage.core.demand import constraint_text
from pistage.core.plans.secrets import SecretRule, name_of_value
from pistage.master.secrets.repository_grants import reach_of
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import secret_queries
from pistage.master.state.queries.repositories import suspension_queries
from pistage.master.state.timestamps import rfc3339


async def secret_view(snapshot: Snapshot, row: Row) -> ShownSecret:
    """Describe one value of a secret, given its row of `secret_queries.listed_secrets`."""
    rule: SecretRule = codec.from_json(SecretRule, row["rule"])
    is_strict = await secret_queries.is_strict(snapshot, row["project"])
    return {
        "name": name_of_value(row["name"]),
        "version": row["version"],
        "owner": row["owner"],
        "at": rfc3339(row["at"]),
        "actions": list(rule.actions),
        "agents": [constraint_text(one) for one in rule.agents],
        "untrusted": rule.allows_untrusted,
        "source": rule.source,
        "approved_by": list(rule.approved_by),
        "repositories": list(rule.repositories),
        "repository_ids": list(rule.repository_ids),
        "branches": list(rule.branches),
        "tags": list(rule.tags),
        "environments": list(rule.environments),
        "environment_ids": list(rule.environment_ids),
        "reach": reach_of(rule, is_strict=is_strict).value,
        "suspended": await suspension_queries.suspended(snapshot, row["project"], secret=row["name"]),
    }
