"""Tests of `pistage environment rollback` while another deployment runs, against a fake master."""

import pytest
from aiohttp import web

from pistage.cli.screen import terminal
from tests.support.cli.fake_master import FakeMaster, Pistage

BAD = {"name": "prices", "number": 2, "run_id": "bad", "repository": "shop/prices", "is_rollback": False}
RUNNING = BAD | {"number": 3, "run_id": "fix", "task": "ship", "state": "running"}
ROLLBACK = {"id": "back", "name": "prices", "number": 4, "retry_of": "bad", "git": {"repository": "shop/prices"}}
COMMAND = ("environment", "rollback", "production", "--repo", "shop/prices", "--detach")


class DeployingMaster(FakeMaster):
    """A fake master whose production is being deployed by `repository`. `changes` has the paths of POST requests."""

    def __init__(self) -> None:
        super().__init__()
        self.repository = "shop/prices"
        self.changes: list[str] = []

    async def handle(self, request: web.Request) -> web.StreamResponse:
        path = request.path.removeprefix("/api/v1")
        if request.method == "POST":
            self.changes.append(path)
            return web.json_response(ROLLBACK | {"state": "queued"})
        if path == "/environments/production":
            current = RUNNING | {"repository": self.repository}
            return web.json_response({"name": "production", "current": current, "rollback_to": BAD})
        if path == "/runs/bad":
            return web.json_response(BAD | {"id": "bad"})
        return await super().handle(request)


@pytest.fixture
def new_master() -> DeployingMaster:
    return DeployingMaster()


@pytest.mark.parametrize("is_interactive", [False, True])
def test_a_rollback_warns_or_asks_before_it_replaces_a_running_deployment(
    pistage: Pistage,
    master: DeployingMaster,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    is_interactive: bool,
) -> None:
    monkeypatch.setattr(terminal, "is_interactive", lambda: is_interactive)
    monkeypatch.setattr(terminal, "confirms", lambda _: False)
    assert (pistage(*COMMAND) != 0) == is_interactive
    assert (
        "prices#3 is still deploying, and the rollback would then replace it with prices#2" in capsys.readouterr().err
    )
    assert master.changes == ([] if is_interactive else ["/environments/production/rollback"])


@pytest.mark.parametrize(("repository", "is_cancelled"), [("shop/prices", True), ("shop/orders", False)])
def test_a_rollback_cancels_only_a_deployment_of_its_repository(
    pistage: Pistage, master: DeployingMaster, repository: str, is_cancelled: bool
) -> None:
    master.repository = repository
    assert pistage(*COMMAND, "--cancel-running") == 0
    assert ("/runs/fix/cancel" in master.changes) == is_cancelled
