"""Tests of the `pistage cache` commands, which list and remove build caches, against a fake master."""

import pytest
from aiohttp import web

from tests.support.cli.fake_master import FakeMaster, Pistage

TIMES = {"stored_at": "2024-01-01T00:00:00.000Z", "used_at": "2024-01-01T00:00:00.000Z"}
PIP = {
    "pipeline": "CI",
    "key": "pip",
    "is_untrusted": False,
    "is_of_action": False,
    "files": 1200,
    "size": 2048,
} | TIMES


class CachingMaster(FakeMaster):
    """A fake master with the cache routes."""

    async def handle(self, request: web.Request) -> web.StreamResponse:
        if not request.path.startswith("/api/v1/caches"):
            return await super().handle(request)
        self.requests.append((request.method, request.path.removeprefix("/api/v1"), dict(request.query)))
        of_fork = PIP | {"is_untrusted": True, "stranger": "pull request 7 of ci"}
        return web.json_response({"items": [PIP, of_fork, PIP | {"ref": "refs/heads/a/b"}], "next": None, "removed": 2})


@pytest.fixture
def new_master() -> CachingMaster:
    return CachingMaster()


def test_caches_are_listed_and_removed(
    pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("cache", "ls", "CI") == 0
    _, trusted, of_fork, of_branch = capsys.readouterr().out.splitlines()
    assert trusted.split()[:7] == ["CI", "pip", "every", "run", "1,200", "2.0", "KiB"]
    assert "untrusted: pull request 7 of ci" in of_fork
    assert master.requests[-1][2]["pipeline"] == "CI"
    assert pistage("cache", "rm", "My CI", "a/b") == 0
    assert master.requests[-1] == ("DELETE", "/caches/My CI", {"key": "a/b"})
    assert "2 caches removed" in capsys.readouterr().err
    assert "branch a/b" in of_branch
    assert pistage("cache", "rm", "CI", "--pull-request", "7") == 0
    assert master.requests[-1] == ("DELETE", "/caches/CI", {"ref": "refs/pull/7"})
    assert pistage("cache", "ls", "--branch", "a", "--tag", "b") != 0
