"""Tests of `pistage environment rollback` while another deployment runs, against a fake master."""

import pytest
from aiohttp import web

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
        self.bodies: list[object] = []

    async def handle(self, request: web.Request) -> web.StreamResponse:
        path = request.path.removeprefix("/api/v1")
        if request.method == "POST":
            self.changes.append(path)
            self.bodies.append(await request.json())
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


@pytest.mark.parametrize(("options", "target"), [((), None), (("--cancel-running",), "bad")])
def test_only_cancel_running_chooses_the_release_before_a_running_deployment(
    pistage: Pistage, master: DeployingMaster, options: tuple[str, ...], target: str | None
) -> None:
    assert pistage(*COMMAND, *options) == 0
    assert master.bodies[0] == {"to": target}


@pytest.mark.parametrize(("repository", "is_cancelled"), [("shop/prices", True), ("shop/orders", False)])
def test_a_rollback_cancels_only_a_deployment_of_its_repository(
    pistage: Pistage, master: DeployingMaster, repository: str, is_cancelled: bool
) -> None:
    master.repository = repository
    assert pistage(*COMMAND, "--cancel-running") == 0
    assert ("/runs/fix/cancel" in master.changes) == is_cancelled
