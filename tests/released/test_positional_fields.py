"""Tests that classes which have gained fields still take the positional arguments of release 0.6.0."""

import inspect

from pistage.master.agents.traffic import AgentSession
from pistage.master.api.context import ApiContext


def test_agent_session_keeps_the_order_of_its_fields():
    names = list(inspect.signature(AgentSession).parameters)
    assert names[11:13] == ["refusal", "is_ephemeral"]
    assert names.index("config_file") > names.index("pong_or_end")


def test_api_context_requires_no_new_argument():
    parameters = inspect.signature(ApiContext).parameters
    names = list(parameters)
    assert names[names.index("vault") + 1] == "identity_provider"
    assert parameters["expiries"].default is None
