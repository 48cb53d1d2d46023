"""Tests that the grants of a waiting task are checked before it has an agent, with the errors that it would get."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from pistage.core.plans.git import GitFacts
from pistage.core.repositories.settings import ForkRule
from pistage.errors import PistageError
from pistage.master.secrets.attempt_secrets import refuse_unless_grantable
from pistage.master.secrets.cluster_key import make_key_file
from tests.support.chaos.cluster import until
from tests.support.master.fakes import Api, a_master
from tests.support.master.repositories import NAME, a_pull_request, a_push, a_repository, a_run_of

TASK = "name: CI\nimage: busybox\nrun: x\n"
KEY = TASK + "secrets: {KEY: key}\n"
MATRIX = """
name: CI
image: busybox
tasks:
  ship:
    matrix: {zone: [a, b]}
    approve: true
    steps:
      - run: x
      - {run: x, secrets: {KEY: key}, when: ".matrix.zone == '%s'"}
"""


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    make_key_file(tmp_path / "key")
    async with a_master(tmp_path / "m", cluster_key_file=tmp_path / "key", issuer="https://ci.example.org") as api:
        await a_repository(api, forks=ForkRule.RUN)
        yield api


async def refusal_of(api: Api, run_id: str) -> str:
    async with api.master.context.replica.reader.snapshot() as snapshot:
        try:
            await refuse_unless_grantable(snapshot, run_id, 0)
        except PistageError as refusal:
            return refusal.message
    return ""


@pytest.mark.parametrize(
    ("rule", "git", "text", "expected"),
    [
        (None, a_push(), TASK, ""),
        (None, a_push(), KEY, "there is no secret 'key'"),
        ({"agents": ["zone=prod"]}, a_push(), KEY, ""),
        ({"repositories": [NAME], "branches": ["main"]}, a_push("topic"), KEY, "this run is for branch topic"),
        ({"approved_by": ["ops"]}, a_push(), KEY, "and this task has none"),
        ({"approved_by": ["ops"]}, a_push(), KEY + "approve: true\n", ""),
        (None, a_push(), TASK + "id_tokens: {T: {audience: cloud}}\n", ""),
        (None, a_pull_request(1, is_fork=True), TASK + "id_tokens: {T: {audience: cloud}}\n", "no identity tokens"),
    ],
)
async def test_only_what_is_known_already_is_refused(
    api: Api, rule: dict[str, Any] | None, git: GitFacts, text: str, expected: str
) -> None:
    if rule is not None:
        assert (await api.call("PUT", "/api/v1/secrets/key", json={"value": "the key"} | rule))[0] == 200
    refusal = await refusal_of(api, await a_run_of(api, git, text))
    assert expected in refusal
    assert bool(refusal) == bool(expected)


@pytest.mark.parametrize(("zone", "expected"), [("b", "there is no secret 'key'"), ("c", "")])
async def test_matrix_is_refused_if_any_of_its_jobs_would_be(api: Api, zone: str, expected: str) -> None:
    async def waiting() -> Any:
        return (await api.call("GET", "/api/v1/approvals"))[1]["items"]

    run_id = await a_run_of(api, a_push(), MATRIX % zone)
    await until(waiting, 120)
    assert await refusal_of(api, run_id) == expected
