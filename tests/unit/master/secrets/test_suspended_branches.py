"""Tests of what a suspension denies, and of what the user is told."""

from typing import Any

import pytest

from pistage import wire
from pistage.core.machine.repositories.rows import RepositoryStanding
from pistage.core.model import INSTANT_MAX
from pistage.errors import Code, PistageError
from pistage.master.secrets.suspended_branches import MOVE_WAIT_MS, branch_suffix, refuse_if_suspended
from tests.support.core.machine.local_replica import LocalReplica
from tests.support.core.machine.suspended_runs import a_run, suspend

RECENT_MOVE = {"is_move": True, "at": 1}
UNCONFIRMED = {"standing": RepositoryStanding.UNCONFIRMED}


@pytest.fixture(autouse=True)
def wait_for_a_move_at_time_zero_has_just_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wire, "now_ms", lambda: MOVE_WAIT_MS)


@pytest.mark.parametrize(("branch", "rule"), [("main", ()), ("main", ("main", "m*")), ("next", ("main", "next"))])
async def test_rule_that_does_not_rely_on_the_suspended_name_still_applies(branch: str, rule: tuple[str, ...]) -> None:
    suspend(replica := LocalReplica(), "main")
    await refuse_if_suspended(replica.state, a_run(replica, branch), "the key", rule)


@pytest.mark.parametrize(
    ("suspension", "run", "code", "hint"),
    [
        ({}, {}, Code.FORBIDDEN, "renew shop --branch main"),
        ({}, UNCONFIRMED, Code.FORBIDDEN, "renew shop --branch main"),
        ({"branch": ""}, {"project": "web"}, Code.FORBIDDEN, "renew shop --project web"),
        ({"is_move": True}, {}, Code.FORBIDDEN, "renew shop --branch main"),
        ({"is_move": True}, UNCONFIRMED, Code.UNAVAILABLE, "may lag"),
        (RECENT_MOVE, {}, Code.UNAVAILABLE, "may lag"),
        ({"renewed_at": INSTANT_MAX}, {}, Code.FORBIDDEN, "push a new commit"),
    ],
)
async def test_refusal_is_temporary_only_while_the_provider_may_explain_a_move(
    suspension: dict[str, Any], run: dict[str, Any], code: Code, hint: str
) -> None:
    suspend(replica := LocalReplica(), **{"branch": "main"} | suspension)
    with pytest.raises(PistageError) as refusal:
        await refuse_if_suspended(replica.state, a_run(replica) | run, "the key", ("main", "next"))
    assert refusal.value.code is code and refusal.value.hint.endswith(hint)


async def test_caller_can_replace_the_remedy() -> None:
    suspend(replica := LocalReplica(), "")
    with pytest.raises(PistageError) as refusal:
        await refuse_if_suspended(replica.state, a_run(replica), "the key", (), remedy="pistage secret set key")
    assert refusal.value.hint.endswith("pistage secret set key")


async def test_identity_is_refused_for_a_named_or_awaited_branch_and_marked_for_others() -> None:
    suspend(replica := LocalReplica(), "main", is_named=True)
    suspend(replica, "topic")
    suspend(replica, "moved", **RECENT_MOVE)
    suspend(replica, "renewed", **RECENT_MOVE, renewed_at=INSTANT_MAX)
    for branch, suffix in {"topic": ":suspended", "renewed": ":suspended", "other": ""}.items():
        assert await branch_suffix(replica.state, a_run(replica, branch)) == suffix
    for branch in ("main", "moved"):
        with pytest.raises(PistageError, match="the identity of"):
            await branch_suffix(replica.state, a_run(replica, branch))
