"""Tests of service containers against a fake Docker engine: readiness checks and failure reports."""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any

import pytest

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.docker.policy import ContainerSpec
from pistage.agent.runtimes.docker.services import Services
from pistage.core.plans.plan import FailureClass, HealthCheck, Service
from tests.support.agent.fake_master import an_assign, script, task

RUNS = {"Status": "running"}
STARTING, HEALTHY = ({"Status": "running", "Health": {"Status": status}} for status in ("starting", "healthy"))
ENDED = {"Status": "exited", "ExitCode": 3}


class OneService:
    """A fake engine with one service. Each inspection returns the next state, and the last state repeats."""

    def __init__(self, *states: Mapping[str, Any], check: Mapping[str, Any] | None = None) -> None:
        self.states = list(states)
        self.check = check
        self.specs: list[ContainerSpec] = []

    async def ensure(self, name: str, auth: object) -> dict[str, Any]:
        return {"Config": {"Healthcheck": self.check} if self.check else {}}

    async def create(self, suffix: str, spec: ContainerSpec) -> str:
        self.specs.append(spec)
        return suffix

    async def start(self, name: str) -> None:
        assert name == "net-s0"

    async def inspect(self, name: str) -> dict[str, Any]:
        return {"State": self.states.pop(0) if len(self.states) > 1 else self.states[0]}

    async def logs(self, name: str, *, is_following: bool, tail: int) -> AsyncIterator[tuple[int, bytes]]:
        for line in (b"2026-01-01T00:00:00.000000000Z no PASSWORD was set\n", b"2026-01-01T00:00:00.1Z bye\n"):
            yield 2, line


def services_of(engine: OneService, health: HealthCheck | None = None, *, is_podman: bool = False) -> Services:
    service = Service(name="db", image="x", health=health)
    assign = an_assign(task(script("true"), services=(service,)))
    return Services(engine, engine, assign, engine.create, network="net", is_podman=is_podman)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("check", "asked"),
    [
        ({"Test": ["CMD", "ready"]}, {"Interval": 2_000_000_000, "Retries": 45}),
        ({"Test": ["CMD", "ready"], "Interval": 5 * 10**8, "Retries": 10}, {"Interval": 500_000_000, "Retries": 10}),
        ({"Test": ["NONE"]}, None),
        (None, None),
    ],
    ids=["Docker's times", "its own times", "none", "nothing said"],
)
async def test_image_health_check_applies_if_the_pipeline_has_none(
    check: Mapping[str, Any] | None, asked: Mapping[str, int] | None
) -> None:
    engine = OneService(STARTING, STARTING, HEALTHY, ENDED) if asked else OneService(RUNS, ENDED)
    engine.check = check
    await services_of(engine).start()
    assert engine.specs[0].render().get("Healthcheck") == (asked and {"Test": ["CMD", "ready"], **asked})
    assert engine.states == [ENDED], "asked until it was ready, and no longer"


async def test_unhealthy_state_from_an_image_check_does_not_end_the_wait() -> None:
    unhealthy = {"Status": "running", "Health": {"Status": "unhealthy"}}
    engine = OneService(unhealthy, HEALTHY, ENDED, check={"Test": ["CMD", "ready"]})
    await services_of(engine).start()
    assert engine.states == [ENDED]


class PodmanService(OneService):
    """A fake Podman without systemd. Only its own API reports the image's health check, and runs it on request."""

    async def ensure(self, name: str, auth: object) -> dict[str, Any]:
        return {"Id": "sha256:1", "Config": {}}

    async def json(self, method: str, path: str) -> dict[str, Any]:
        if path == "libpod/containers/net-s0/healthcheck":
            self.states = [HEALTHY]
        return {"Healthcheck": self.check} if path == "libpod/images/1/json" else {}


async def test_image_health_check_is_found_and_run_on_podman() -> None:
    check = {"Test": ["CMD", "ready"], "Interval": 10**6, "Timeout": 10**9, "Retries": 2}
    engine = PodmanService(STARTING, check=check)
    await services_of(engine, is_podman=True).start()
    assert engine.specs[0].render()["Healthcheck"] == check
    assert engine.states == [HEALTHY]


async def test_unhealthy_state_ends_the_wait_only_after_the_time_for_all_retries() -> None:
    unhealthy = {"Status": "running", "Health": {"Status": "unhealthy"}}
    engine = OneService(unhealthy, HEALTHY, ENDED)
    await services_of(engine, HealthCheck(command="true", interval_s=3600, retries=1)).start()
    assert engine.states == [ENDED]
    with pytest.raises(ExecutionError, match="service db is not healthy"):
        await services_of(OneService(unhealthy), HealthCheck(command="true", interval_s=0.001, retries=1)).start()


async def test_a_service_that_fails_at_its_start_is_reported_with_its_output() -> None:
    with pytest.raises(ExecutionError) as caught:
        await services_of(OneService(STARTING, ENDED), HealthCheck(command="true")).start()
    assert caught.value.reason == "service db ended with exit code 3: no PASSWORD was set\nbye"


async def test_a_service_that_is_never_ready_is_reported_with_its_output(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.core.limits.SERVICE_READY_TIMEOUT_S", 0.01)
    with pytest.raises(ExecutionError, match=r"service db was not ready within 0\.01 s: no PASSWORD was set"):
        await services_of(OneService(STARTING)).start()


@pytest.mark.parametrize(
    ("state", "complaints"),
    [
        (RUNS, []),
        ({"Status": "exited", "ExitCode": 0}, []),
        (ENDED, ["service db ended with exit code 3: no PASSWORD was set\nbye"]),
        (
            {"Status": "exited", "ExitCode": 137, "OOMKilled": True},
            ["service db ended with exit code 137, killed for using too much memory: no PASSWORD was set\nbye"],
        ),
        (
            {"Status": "running", "Health": {"Status": "unhealthy", "Log": [{"Output": "refused\n"}]}},
            ["service db is not healthy: refused"],
        ),
        ({}, ["service db was removed by something other than Pistage"]),
    ],
    ids=["runs", "has done its work", "failed", "memory", "unhealthy", "removed"],
)
async def test_a_service_that_fails_later_is_reported(state: Mapping[str, Any], complaints: Sequence[str]) -> None:
    async with asyncio.timeout(60):
        assert await services_of(OneService(state)).complaints() == complaints


@pytest.mark.parametrize("state", [{}, {"Status": "removing"}], ids=["gone", "removing"])
async def test_service_that_is_removed_from_outside_before_it_is_ready_is_lost(state: Mapping[str, Any]) -> None:
    with pytest.raises(ExecutionError) as caught:
        await services_of(OneService(STARTING, state), HealthCheck(command="true")).start()
    assert caught.value.failure is FailureClass.LOST
    assert caught.value.reason == "service db was removed by something other than Pistage"
