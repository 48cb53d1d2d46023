"""The master's data directory: it is private to its user because it holds secrets, may have any name, and is checked
before a restore.
"""

from pathlib import Path

import pytest

from pistage.errors import PistageError
from pistage.master import recovery
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.secrets.needed_keys import needed_keys
from pistage.master.state.directories import locked
from tests.support.master.backup.clusters import restore, save_snapshot
from tests.support.master.fakes import HELLO_YAML, a_master


def test_only_a_new_data_directory_gets_mode_0700(tmp_path: Path) -> None:
    with locked(tmp_path / "new"):
        assert (tmp_path / "new").stat().st_mode & 0o777 == 0o700
    (tmp_path / "old").mkdir(mode=0o750)
    with locked(tmp_path / "old"):
        assert (tmp_path / "old").stat().st_mode & 0o777 == 0o750


async def test_a_data_directory_may_have_any_name(tmp_path: Path) -> None:
    make_key_file(tmp_path / "key")
    data_dir = tmp_path / "team #1?mode=rw%41 ü"
    async with a_master(data_dir, cluster_key_file=tmp_path / "key") as api:
        assert (await api.call("PUT", "/api/v1/secrets/token", json={"value": "very secret"}))[0] == 200
        assert (await api.call("PUT", "/api/v1/actions/Hello", data=HELLO_YAML))[0] == 201
        assert (await api.call("POST", "/api/v1/runs", json={"action": "Hello"}))[0] == 201
        async with api.session.get(f"{api.url}/api/v1/cluster/snapshot") as answer:
            (data_dir.with_name("state #2?")).write_bytes(await answer.read())
    recovery.recover(data_dir, "http://m1")
    (fresh := tmp_path / "new #%3F").mkdir()
    recovery.restore(fresh, data_dir.with_name("state #2?"), "http://m1")
    assert needed_keys(fresh / "state" / "1" / "state.db")
    assert len(list(tmp_path.iterdir())) == 4


async def test_restore_target_may_contain_caches_but_no_pending_webhook_deliveries(tmp_path: Path) -> None:
    async with a_master(tmp_path / "former") as api:
        snapshot = await save_snapshot(api, tmp_path / "snapshot")
    for name in ("cached/mirrors", "used/inbox"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "cached" / "clock").touch()
    restore(tmp_path / "cached", snapshot)
    assert recovery.inspect_directory(tmp_path / "cached") is not None
    with pytest.raises(PistageError, match="is not empty: it holds inbox"):
        restore(tmp_path / "used", snapshot)
