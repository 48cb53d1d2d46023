"""Tests of snapshots for the clients of 0.3 and 0.4, which find logs and artifacts only in uncompacted runs."""

from contextlib import closing
from pathlib import Path

import pytest

from pistage.core import limits
from pistage.core.machine.history import details
from pistage.master.state import snapshots
from pistage.master.state.queries.backup_queries import open_snapshot
from tests.support.master.backup.clusters import a_build, context_of, printed, read, restore
from tests.support.master.fakes import Api, a_master
from tests.support.master.history import compact_history
from tests.support.waiting import until

# The joins by which those clients list what to save.
LISTED = """
SELECT (SELECT COUNT(*) FROM run JOIN attempt ON run_id = run.id JOIN step ON step.attempt_id = attempt.id),
  (SELECT COUNT(*) FROM artifact JOIN task USING (run_id, position))
"""


async def download(api: Api, client: str) -> tuple[int, bytes]:
    async with api.session.get(f"{api.url}/api/v1/cluster/snapshot", headers={"User-Agent": client}) as answer:
        return answer.status, await answer.read()


@pytest.mark.parametrize(("client", "listed"), [("pistage/0.3.0", 1), ("pistage/0.4.0", 1), ("curl/8", 0)])
async def test_an_older_client_finds_compacted_runs_in_its_snapshot(tmp_path: Path, client: str, listed: int) -> None:
    async with a_master(tmp_path / "m") as api:
        run_id = await a_build(api, "old")
        assert await compact_history(context_of(api).replica) == 1
        (tmp_path / "saved").write_bytes((await download(api, client))[1])
        await until(lambda: not any(tmp_path.glob("m/snapshots/*")))
    with closing(open_snapshot(tmp_path / "saved")) as db:
        assert db.execute(LISTED).fetchone() == (listed, listed)
    assert restore(tmp_path / "m", tmp_path / "saved", is_replacing=True).unreadable == []
    async with a_master(tmp_path / "m") as api:
        assert await read(api, run_id) == (printed("old"), printed("old"))


@pytest.mark.parametrize("room", [0, 4 * limits.MIB])
async def test_an_older_client_is_told_to_upgrade_if_the_uncompacted_state_is_too_large(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, room: int
) -> None:
    monkeypatch.setattr(snapshots, "EXPANDED_BYTES", room)
    async with a_master(tmp_path / "m") as api:
        await a_build(api, "old")
        assert (await download(api, "pistage/0.4.0"))[0] == 200
        assert await compact_history(context_of(api).replica) == 1
        monkeypatch.setattr(details, "unpack", lambda db, _: db.execute(f"CREATE TABLE big AS SELECT zeroblob({room})"))
        status, body = await download(api, "pistage/0.4.0")
        assert (status, b"upgrade Pistage on this machine" in body) == (409, True)
        await until(lambda: not any(tmp_path.glob("m/snapshots/*")))
