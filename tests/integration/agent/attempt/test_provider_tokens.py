"""Tests that a restarted agent continues an attempt only if it can mask the provider token of its steps."""

from pathlib import Path

import pytest

from pistage.agent.attempt.secrets import AttemptSecrets
from pistage.agent.journal.entries import Journal
from pistage.agent.runtimes.common.contract import ExecutionError, ProviderOutageError
from pistage.errors import Code, PistageError
from pistage.wire import Assign
from pistage.wire.git import PROVIDER_OUTAGE
from tests.support.agent.fake_master import an_assign, script, task


async def opened(assign: Assign, token: str) -> AttemptSecrets:
    async def fetch(_: Assign) -> dict[str, str]:
        return {"provider_token:contents=read": token}

    await (secrets := AttemptSecrets(assign, fetch)).open()
    return secrets


async def test_restarted_agent_ends_an_attempt_whose_token_differs(tmp_path: Path) -> None:
    (journal := Journal(tmp_path)).load()
    entry = await journal.begin(assign := an_assign(task(script("true"))))
    (await opened(assign, "first")).check_tokens(entry, has_begun=False)
    (await opened(assign, "first")).check_tokens(entry, has_begun=True)
    with pytest.raises(ExecutionError, match="cannot be masked"):
        (await opened(assign, "second")).check_tokens(entry, has_begun=True)
    journal.close()


async def test_attempt_whose_steps_may_have_begun_keeps_asking_during_an_outage() -> None:
    outages = [PistageError(Code.UNAVAILABLE, "down", hint="use --ca-file", details={PROVIDER_OUTAGE: True})] * 3

    async def fetch(_: Assign) -> dict[str, str]:
        if outages:
            raise outages.pop()
        return {"provider_token:contents=read": "token"}

    secrets = AttemptSecrets(an_assign(task(script("true"))), fetch)
    with pytest.raises(ProviderOutageError, match=r"down \(use --ca-file\)"):
        await secrets.open()
    await secrets.open(outlasts_outage=True)
    assert secrets.values == ("token",)
