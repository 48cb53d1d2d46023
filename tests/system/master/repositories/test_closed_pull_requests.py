"""Tests that a real Gitea's pull requests get a preview, and lose it when they are closed."""

from pathlib import Path

import pytest

from tests.support.forges.gitea import GiteaSite
from tests.support.forges.previews import check_life_cycle, some_previews
from tests.support.forges.servers import be_patient
from tests.support.gitea.server import a_gitea


@pytest.mark.gitea
@pytest.mark.nightly("tests/integration/master/repositories/test_closed_pull_requests.py")
@pytest.mark.timeout(900)
async def test_a_preview_follows_its_pull_request_at_gitea(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    be_patient(monkeypatch)
    async with a_gitea(tmp_path / "gitea") as gitea, some_previews(await GiteaSite.at(gitea), tmp_path) as previews:
        await check_life_cycle(previews)
