"""Tests that a pull request at a real Gitea runs again when its draft state or its labels change."""

from pathlib import Path

import pytest

from tests.support.forges.drafts import PIPELINE, check_drafts_and_labels
from tests.support.forges.gitea import GiteaSite
from tests.support.forges.previews import some_previews
from tests.support.forges.servers import be_patient
from tests.support.gitea.server import a_gitea


@pytest.mark.gitea
@pytest.mark.nightly("tests/integration/master/repositories/test_edited_pull_requests.py")
@pytest.mark.timeout(900)
async def test_a_check_follows_drafts_and_labels_at_gitea(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    be_patient(monkeypatch)
    async with (
        a_gitea(tmp_path / "gitea") as gitea,
        some_previews(await GiteaSite.at(gitea), tmp_path, PIPELINE) as previews,
    ):
        await check_drafts_and_labels(previews)
