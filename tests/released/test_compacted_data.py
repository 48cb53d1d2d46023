"""History compaction changes no answer about the data that an earlier release wrote."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.released.forge import RecordedForge
from tests.released.record import ARCHIVE_URL, TOKEN
from tests.support.growth.compacted_answers import NEVER_S, changes_by_compaction

ARCHIVES = sorted(Path(__file__).parent.glob("data-*.tar.gz"))


@pytest.fixture(params=ARCHIVES, ids=lambda path: path.name.removesuffix(".tar.gz"))
def record(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Unpack a release's record, and serve its Git provider if it has one."""
    subprocess.run(["tar", "-xzf", request.param, "--no-same-owner"], cwd=tmp_path, check=True)
    monkeypatch.chdir(tmp_path)
    forge = RecordedForge(tmp_path / "forge") if (tmp_path / "forge").exists() else None
    yield tmp_path
    if forge is not None:
        forge.close()


@pytest.mark.by_day(Path(__file__).with_name("data-0bcaf88.tar.gz"))  # test_compacted_answers.py has the newer features
async def test_every_read_route_answers_the_same_after_compaction(record: Path) -> None:
    keys = {"cluster_key_file": key} if (key := record / "cluster.key").exists() else {}
    if (record / "archive").exists():
        keys["archive"] = ARCHIVE_URL
    changes, answered = await changes_by_compaction(
        record / "master", token=TOKEN, lease="1h", audit_kept=NEVER_S, **keys
    )
    assert not changes, "\n".join(changes)
    assert {f"/api/v1/runs/{{id}}{below}" for below in ("", "/events", "/logs", "/plan", "/source")} <= answered
