"""Tests that classes which have gained fields still take the positional arguments of release 0.6.0."""

import inspect

from pistage.master.agents.traffic import AgentSession
from pistage.master.api.context import ApiContext


def test_agent_session_keeps_the_order_of_its_fields():
    names = list(inspect.signature(AgentSession).parameters)
    assert names[11:13] == ["refusal", "is_ephemeral"]
    assert names.index("config_file") > names.index("pong_or_end")


def test_api_context_requires_no_new_argument():
    names = ApiContext.__struct_fields__  # `inspect.signature` cannot resolve the lazily imported types
    optional = names[-len(ApiContext.__struct_defaults__) :]
    assert names[names.index("vault") + 1] == "identity_provider"
    assert optional[0] == "identity_provider"
    assert "expiries" in optional
