"""Tests of the command that checks a service's health, in a real shell."""

import subprocess

import pytest

from pistage.agent.runtimes.common.containers import health_check_of, service_environment
from pistage.core.plans.plan import HealthCheck, Service


@pytest.mark.parametrize(("command", "code"), [("true", 0), ('test -n "$ROLE" && exit 3', 3)])
def test_health_check_has_the_exit_code_of_the_pipelines_command(command: str, code: int) -> None:
    service = Service(name="db", image="db", env={"ROLE": "primary"}, health=HealthCheck(command=command))
    assert run_check(service, service_environment(service)).returncode == code


def test_health_check_fails_if_its_container_lacks_the_command() -> None:
    service = Service(name="db", image="db", health=HealthCheck(command="true"))
    ended = run_check(service, {})
    assert ended.returncode != 0
    assert "PISTAGE_CHECK" in ended.stderr


def run_check(service: Service, env: dict[str, str]) -> subprocess.CompletedProcess[str]:
    check = health_check_of(service)
    assert check is not None
    return subprocess.run(["/bin/sh", "-c", check.command], env=env, capture_output=True, text=True, check=False)
