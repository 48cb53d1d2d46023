"""Tests of what a tag check costs, and of what the registry client keeps from one check for the next."""

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest
from aiohttp import web

from pistage.agent.runtimes.common.registry import kept_connections, repository
from pistage.agent.runtimes.common.registry.client import RegistryClient
from pistage.agent.runtimes.common.registry.documents import RegistryError
from pistage.agent.runtimes.common.registry.references import parse_reference
from pistage.core.plans.plan import RegistryAuth
from tests.support.agent.runtimes.registries import PASSWORD, USER
from tests.support.agent.runtimes.token_registry import FIRST, SECOND, TokenRegistry

LOGIN = RegistryAuth(username=USER, password=PASSWORD)


class Checker:
    def __init__(self, registry: TokenRegistry) -> None:
        self.registry = registry
        self.client = RegistryClient()

    async def check(self, name: str, auth: RegistryAuth | None = None) -> str:
        reference = parse_reference(f"{self.registry.address}/{name}")
        return await self.client.repository(reference, auth).fetch_reported_digest(reference.tag)

    async def cost_of(self, name: str, auth: RegistryAuth | None = None) -> list[str]:
        self.registry.requests.clear()
        assert await self.check(name, auth) == self.registry.digest
        return self.registry.take_requests()


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    made = SimpleNamespace(now_s=0.0)
    made.monotonic = lambda: made.now_s
    for module in (kept_connections, repository):
        monkeypatch.setattr(module, "time", made)
    return made


@pytest.fixture
async def checker(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Checker]:
    monkeypatch.setattr(kept_connections, "_HEAD_START_S", 600.0)  # a busy machine must not add requests
    async with TokenRegistry.serving() as registry:
        yield (made := Checker(registry))
        await made.client.close()


async def test_an_anonymous_check_is_one_request_on_a_kept_connection(checker: Checker) -> None:
    assert await checker.cost_of("public") == ["401", "token", "200"]
    assert await checker.cost_of("public") == await checker.cost_of("public:other") == ["200"]
    checker.registry.digest = SECOND
    assert await checker.cost_of("public") == ["200"]
    assert len(checker.registry.connections) == 1


async def test_the_first_check_uses_the_token_of_the_pull(checker: Checker) -> None:
    reference = parse_reference(f"{checker.registry.address}/public")
    await checker.client.repository(reference, None).fetch_manifest(reference.tag)
    assert await checker.cost_of("public") == ["200"]


async def test_a_login_gets_a_new_token_for_every_check(checker: Checker) -> None:
    await checker.check("private", LOGIN)
    assert [await checker.cost_of("private", LOGIN) for _ in range(2)] == [["token", "200"]] * 2
    assert len(checker.registry.connections) == 1


async def test_a_check_with_a_password_is_one_request(checker: Checker) -> None:
    checker.registry.scheme = "Basic"
    assert [await checker.cost_of("private", LOGIN) for _ in range(2)] == [["401", "200"], ["200"]]


@pytest.mark.parametrize("loss", ["login", "access", "password"])
async def test_the_next_check_notices_a_revocation_and_its_undoing(checker: Checker, loss: str) -> None:
    registry = checker.registry
    registry.scheme = "Basic" if loss == "password" else "Bearer"
    await checker.check("private", LOGIN)
    registry.is_revoked = loss != "access"
    registry.readable.clear()
    with pytest.raises(RegistryError, match="the login may be wrong"):
        await checker.check("private", LOGIN)
    registry.is_revoked = False
    registry.readable.add("private")
    assert await checker.check("private", LOGIN) == FIRST


@pytest.mark.parametrize("scheme", ["Bearer", "Basic"])
@pytest.mark.parametrize("other", [None, RegistryAuth(username=USER, password="guessed")])
async def test_a_token_of_a_login_serves_no_other_check(
    checker: Checker, scheme: str, other: RegistryAuth | None
) -> None:
    checker.registry.scheme = scheme
    for _ in range(2):
        await checker.check("private", LOGIN)
        with pytest.raises(RegistryError, match="answered 401"):
            await checker.check("private", other)


async def test_an_old_anonymous_token_is_renewed_before_the_check(
    checker: Checker, monkeypatch: pytest.MonkeyPatch
) -> None:
    await checker.check("public")
    monkeypatch.setattr(repository, "_ANONYMOUS_TOKEN_KEPT_S", 0.0)
    assert await checker.cost_of("public") == ["token", "200"]
    monkeypatch.setattr(repository, "_CHALLENGE_KEPT_S", 0.0)
    assert await checker.cost_of("public") == ["401", "token", "200"]


@pytest.mark.parametrize("status", [400, 401, 403])
async def test_a_token_that_expires_early_is_replaced(checker: Checker, status: int) -> None:
    await checker.check("public")
    checker.registry.tokens.clear()
    checker.registry.status_of_unknown_token = status
    assert await checker.check("public") == FIRST
    assert await checker.cost_of("public") == ["200"]


async def test_a_token_service_may_move(checker: Checker) -> None:
    await checker.check("private", LOGIN)
    checker.registry.realm_path = "/elsewhere"
    assert await checker.cost_of("private", LOGIN) == ["token", "401", "token", "200"]
    assert await checker.cost_of("private", LOGIN) == ["token", "200"]


@pytest.mark.parametrize("auth", [None, LOGIN])
@pytest.mark.parametrize("is_silent", [True, False])
async def test_dropped_connections_are_replaced_by_the_next_check(
    checker: Checker, monkeypatch: pytest.MonkeyPatch, auth: RegistryAuth | None, is_silent: bool
) -> None:
    registry = checker.registry
    await asyncio.gather(*(checker.check("public", auth) for _ in range(3)))
    assert len(registry.connections) == 3
    registry.dropped = set(registry.connections)
    registry.digest = SECOND
    with monkeypatch.context() as patch:
        if is_silent:
            patch.setattr(kept_connections, "_HEAD_START_S", 0.01)
        else:
            for connection in filter(None, registry.connections):
                connection.abort()
        assert await checker.check("public", auth) == SECOND
    async with asyncio.timeout(20):  # less than a request's own timeout
        assert await asyncio.gather(*(checker.check("public", auth) for _ in range(3))) == [SECOND] * 3


async def test_a_busy_connection_does_not_stay_with_a_replaced_server(checker: Checker, clock: SimpleNamespace) -> None:
    registry = checker.registry
    await checker.check("public")
    of_old_server = set(registry.connections)
    registry.instead = lambda request: (
        web.Response(headers={"Docker-Content-Digest": FIRST}, body=b"{}")
        if request.transport in of_old_server
        else None
    )
    registry.digest = SECOND
    for minute in range(1, 6):
        clock.now_s = 60.0 * minute
        digest = await checker.check("public")
    assert (digest, len(registry.connections)) == (SECOND, 2)


@pytest.mark.parametrize("status", [408, 421, 502, 503, 504])
async def test_a_connection_whose_backend_is_gone_is_replaced(checker: Checker, status: int) -> None:
    registry = checker.registry
    await checker.check("public")
    orphaned = set(registry.connections)
    registry.instead = lambda request: (
        web.Response(status=status, body=b"{}") if request.transport in orphaned else None
    )
    registry.digest = SECOND
    assert [await checker.cost_of("public") for _ in range(2)] == [["200"]] * 2
    assert len(registry.connections) == 2


async def test_a_challenge_expires_although_it_is_in_use(checker: Checker, clock: SimpleNamespace) -> None:
    await checker.check("private", LOGIN)
    clock.now_s += 2_000
    assert await checker.cost_of("private", LOGIN) == ["token", "200"]
    clock.now_s += 2_000
    assert await checker.cost_of("private", LOGIN) == ["401", "token", "200"]


async def test_a_former_token_service_that_hangs_delays_only_one_check(checker: Checker) -> None:
    registry = checker.registry
    await checker.check("private", LOGIN)
    registry.silent_path = registry.realm_path
    registry.realm_path = "/elsewhere"
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(checker.check("private", LOGIN), 0.2)
    async with asyncio.timeout(20):  # less than a request's own timeout
        assert await checker.cost_of("private", LOGIN) == ["401", "token", "200"]


async def test_concurrent_checks_keep_their_connections(checker: Checker) -> None:
    for _ in range(3):
        await asyncio.gather(checker.check("public"), checker.check("private", LOGIN))
    assert len(checker.registry.connections) == 2
