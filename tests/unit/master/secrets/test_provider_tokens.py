"""Tests of which runs may have a provider token created."""

from typing import Any

import pytest

from pistage.core import commands as c
from pistage.core.plans.plan import PROVIDER_TOKEN, Pin, StepSecret
from pistage.core.repositories.environments import EnvironmentRule
from pistage.errors import PistageError
from pistage.master.secrets.provider_tokens import tokens_to_create
from pistage.value import replace
from tests.support.core.machine.local_replica import LocalReplica
from tests.support.core.machine.suspended_runs import a_run, suspend
from tests.support.core.plans import a_plan, a_task

READ, WRITE = f"{PROVIDER_TOKEN}contents=read", f"{PROVIDER_TOKEN}issues=write"


@pytest.fixture
def replica() -> LocalReplica:
    replica = LocalReplica()
    replica.add_repository("shop", token_write=("issues",))
    replica.add_repository("blog", token_write=("contents",))
    return replica


async def created(replica: LocalReplica, run: dict[str, Any], *names: str) -> list[str]:
    return await tokens_to_create(replica.state, run, [StepSecret(variable="A", name=name) for name in names])


async def test_each_token_is_created_once_within_the_limits_of_its_repository(replica: LocalReplica) -> None:
    assert await created(replica, a_run(replica), READ, "ordinary", WRITE, READ) == [READ, WRITE]
    with pytest.raises(PistageError, match="may not write issues") as refusal:
        await created(replica, a_run(replica, repository="blog"), READ, WRITE)
    assert "--token-write contents --token-write issues" in refusal.value.hint
    assert await created(replica, a_run(replica, repository="without-app"), READ) == []


async def test_untrusted_run_is_refused_only_if_it_asks_for_a_token(replica: LocalReplica) -> None:
    run = a_run(replica) | {"is_untrusted": True}
    assert await created(replica, run, "ordinary") == []
    with pytest.raises(PistageError, match="untrusted"):
        await created(replica, run, "ordinary", READ)


async def test_suspended_repository_gets_no_token(replica: LocalReplica) -> None:
    suspend(replica, "")
    assert await created(replica, a_run(replica), "ordinary") == []
    assert await created(replica, a_run(replica, repository="blog"), READ) == [READ]
    with pytest.raises(PistageError, match="is suspended"):
        await created(replica, a_run(replica), READ)


async def test_task_gets_no_token_until_its_action_is_accepted(replica: LocalReplica) -> None:
    action = c.PutAction(project="default", owner="o", name="tool", text="x", sha256="1")
    replica.apply(replace(action, needs_acceptance=True))
    task = a_task(volume="cache")  # any action of the run can write to a volume
    run = a_run(replica, plan=replace(a_plan(task), pins=(Pin(name="tool", version=1, sha256="1"),)))
    with pytest.raises(PistageError, match="no admin accepted"):
        await created(replica, run, READ)
    replica.apply(action)
    assert await created(replica, run, READ) == [READ]


async def test_grant_with_refs_lets_only_those_refs_write(replica: LocalReplica) -> None:
    replica.add_repository("shop", token_write=("issues",), token_branches=("live",), token_tags=("v*",))
    for ref in ("refs/heads/live", "refs/tags/v1"):
        assert await created(replica, a_run(replica) | {"ref": ref}, WRITE) == [WRITE]
    for ref, option in (("heads/v1", "branch v1"), ("tags/live", "tag live"), ("pull/1", "branch '**'")):
        run = a_run(replica) | {"ref": f"refs/{ref}"}
        assert await created(replica, run, READ) == [READ]
        with pytest.raises(PistageError, match="may write only on branch live or tag v") as refusal:
            await created(replica, run, WRITE)
        assert f"--token-branch live --token-tag 'v*' --token-{option}`" in refusal.value.hint
    suspend(replica, "live")
    with pytest.raises(PistageError, match="is suspended"):
        await created(replica, a_run(replica, "live"), WRITE)
    replica.add_repository("shop", token_write=("issues",), token_branches=("**",))
    assert await created(replica, run, WRITE) == [WRITE]


async def test_grant_without_refs_writes_contents_only_on_bound_refs_and_the_default_branch(
    replica: LocalReplica,
) -> None:
    contents = f"{PROVIDER_TOKEN}contents=write"
    replica.add_repository("shop", token_write=("contents", "issues"))
    replica.apply(c.NoteRepository(repository_id="shop", default_branch="main"))
    rule = EnvironmentRule(repositories=("shop",), branches=("live",))
    replica.apply(c.PutEnvironment(project="default", name="production", rule=rule))
    for run in (a_run(replica), a_run(replica, "live"), a_run(replica, "topic", repository="blog")):
        assert await created(replica, run, contents) == [contents]
    assert await created(replica, a_run(replica, "topic"), WRITE) == [WRITE]
    with pytest.raises(PistageError, match="only on branch live or branch main"):
        await created(replica, a_run(replica, "topic"), contents)
