"""Enforces that a secret which is bound to agent labels reaches only the agents with these labels.

An agent reports its own labels, so they prove nothing. If it has joined with a join token, that token must also have
granted them. A strict project accepts only labels that were granted in this way.
"""

from __future__ import annotations

import json
from sqlite3 import Row

from pistage.core import codec
from pistage.core.demand import constraint_text, is_met
from pistage.core.model import AgentInfo
from pistage.core.plans.secrets import SecretRule
from pistage.errors import Code, PistageError


def refuse_unless_labelled(attempt: Row, name: str, rule: SecretRule) -> None:
    """Raise PistageError `forbidden` unless the attempt's agent has the labels that the secret `name` requires."""
    agent = attempt["agent_name"]
    reported_labels = codec.from_json(AgentInfo, attempt["info"]).labels
    has_join_token = attempt["granted"] is not None
    granted_labels = json.loads(attempt["granted"]) if has_join_token else reported_labels
    for constraint in rule.agents:
        if not (is_met(constraint, reported_labels) and is_met(constraint, granted_labels)):
            wanted = constraint_text(constraint)
            reason = f"the secret {name!r} is only for agents with {wanted}, which {agent} does not have"
            raise PistageError(Code.FORBIDDEN, reason, hint=f"make the task require such an agent: agent: {wanted!r}")
    # `asker` is the agent whose own credential came with the request, if any.
    uses_cluster_token = not has_join_token or attempt["asker"] is None
    if attempt["is_strict"] and uses_cluster_token:
        reason = (
            f"project {attempt['project']} is strict, so the secret {name!r} needs labels that a join token granted,"
            f" and {agent} authenticates with the cluster token"
        )
        raise PistageError(Code.FORBIDDEN, reason, hint="let the agent join with `pistage agent token --label …`")
