"""Tests of when provider tokens are created and revoked, with two runs that have two tokens each."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from typing import Any

import pytest

from pistage.background import running
from pistage.core.plans.plan import PROVIDER_TOKEN
from pistage.errors import Code, PistageError
from pistage.master.repositories.forges.http import ForgeRefusalError
from pistage.master.repositories.provider_tokens import ProviderTokenIssuer
from tests.support.core.machine.local_replica import LocalReplica

NAMES = [f"{PROVIDER_TOKEN}contents=read", f"{PROVIDER_TOKEN}issues=read"]


class Scene:
    """An issuer, the running attempts of the runs `r1` and `r2`, and the provider."""

    def __init__(self) -> None:
        self.replica = LocalReplica()
        self.replica.add_repository("shop")
        self.replica.register()
        self.fences = {}
        for run_id in ("r1", "r2"):
            self.replica.submit(run_id=run_id)
            self.fences[run_id] = self.replica.assign(attempt_id=f"of-{run_id}", run_id=run_id).value["fence"]
        self.valid: set[str] = set()
        self.refusal: PistageError | None = None
        self.issuer = ProviderTokenIssuer(self.replica, self)

    async def tokens(self, run_id: str, repository_id: str = "shop", names: list[str] = NAMES) -> set[str]:
        attempt = {"attempt_id": f"of-{run_id}", "run_id": run_id, "repository_id": repository_id}
        return set((await self.issuer.create(attempt, names)).values())

    async def finish(self, run_id: str) -> None:
        await run_ready_tasks()
        self.replica.finish(f"of-{run_id}", self.fences[run_id])
        await run_ready_tasks()

    async def at_forge(self, repository: Any) -> Scene:
        return self

    async def create_token(self, forge_id: str, permissions: Mapping[str, str]) -> str:
        self.valid.add(token := f"token-{len(self.valid)}")
        return token

    async def revoke_token(self, token: str) -> None:
        if self.refusal is not None:
            raise self.refusal
        self.valid.remove(token)


async def run_ready_tasks() -> None:
    """Yield to the event loop without waiting, since the periodic check would hide a missed wake-up."""
    for _ in range(50):
        await asyncio.sleep(0)


@pytest.fixture
async def scene() -> AsyncIterator[Scene]:
    scene = Scene()
    async with running(scene.issuer.serve()):
        yield scene


@pytest.mark.parametrize(("first", "last"), [("r1", "r2"), ("r2", "r1")])
async def test_tokens_are_revoked_at_once_while_another_run_keeps_its_own(scene: Scene, first: str, last: str) -> None:
    tokens = {run_id: await scene.tokens(run_id) for run_id in ("r1", "r2")}
    assert len(scene.valid) == 4
    await scene.finish(first)
    assert scene.valid == tokens[last]
    await scene.finish(last)
    assert not scene.valid


async def test_repeated_request_creates_no_token_that_would_never_be_revoked(scene: Scene) -> None:
    assert await scene.tokens("r1") == await scene.tokens("r1") == scene.valid


async def test_removed_repository_matters_only_to_an_attempt_that_needs_a_token(scene: Scene) -> None:
    assert not await scene.tokens("r1", "removed", [])
    with pytest.raises(PistageError, match="was removed"):
        await scene.tokens("r1", "removed")


@pytest.mark.parametrize(
    ("refusal", "warnings"),
    [
        (ForgeRefusalError("http://git.test", "DELETE", 401, ""), 0),
        (ForgeRefusalError("http://git.test", "DELETE", 500, ""), 2),
        (PistageError(Code.UNAVAILABLE, "no connection"), 2),
    ],
)
async def test_failed_revocation_is_logged_unless_the_token_has_expired(
    scene: Scene, caplog: pytest.LogCaptureFixture, refusal: PistageError, warnings: int
) -> None:
    unrevoked = await scene.tokens("r1")
    await scene.tokens("r2")
    scene.refusal = refusal
    await scene.finish("r1")
    scene.refusal = None
    await scene.finish("r2")
    assert (scene.valid, len(caplog.messages)) == (unrevoked, warnings)
    assert not any(token in caplog.text for token in unrevoked)
