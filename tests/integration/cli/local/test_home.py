"""Tests of the data directory that the CLI uses for a local cluster, such as that of `pistage dev`.

One process owns the directory and records its endpoint (address) there. Other commands find that process, and ignore
stale endpoints.
"""

import os
import stat
from pathlib import Path

import pytest

from pistage.cli.connection import connect, find
from pistage.cli.local.home import Endpoint, LocalDataDir
from pistage.cli.root import execute
from pistage.config.client import ClientConfig
from pistage.config.layers import load
from pistage.errors import PistageError
from tests.support.cli.fake_master import FakeMaster


def endpoint(home: LocalDataDir, url: str, *, has_agent: bool = True) -> Endpoint:
    return Endpoint(url=url, pid=os.getpid(), token_file=str(home.token_file), has_agent=has_agent)


def test_token_is_created_once_with_private_permissions(tmp_path: Path) -> None:
    home = LocalDataDir(tmp_path / "home")
    with home.lock() as is_owner:
        assert is_owner
        token = home.token()
        assert len(token) >= 32
        assert home.token() == token
        assert home.token("given by hand") == "given by hand" == home.token()
    assert stat.S_IMODE(home.token_file.stat().st_mode) == 0o600


def test_a_data_directory_has_one_owner(tmp_path: Path) -> None:
    home = LocalDataDir(tmp_path)
    with home.lock() as is_owner:
        assert is_owner
        with LocalDataDir(tmp_path).lock() as is_second:
            assert not is_second
    with LocalDataDir(tmp_path).lock() as is_owner:
        assert is_owner


async def test_the_endpoint_of_a_dead_owner_is_ignored(tmp_path: Path) -> None:
    home = LocalDataDir(tmp_path)
    home.publish(endpoint(home, "http://127.0.0.1:1"))
    assert await home.endpoint(needs_agent=True) is None


@pytest.mark.real_clock("the master runs in another thread")
async def test_an_owner_is_found_with_its_token(tmp_path: Path, master: FakeMaster) -> None:
    config = load(ClientConfig, flags={"data_dir": tmp_path}, environ={})
    home = LocalDataDir(tmp_path)
    with home.lock():
        home.master_dir.mkdir()
        home.token("t")
        home.publish(endpoint(home, master.url))
        assert await find(config) == ((master.url,), "t", "")
        async with connect(config) as connection:
            assert not connection.is_embedded
            assert [one["name"] for one in (await connection.client.fetch_agents())["items"]] == ["box"]


async def test_unused_data_directory_is_reported_without_being_created(tmp_path: Path) -> None:
    config = load(ClientConfig, flags={"data_dir": tmp_path / "none"}, environ={})
    with pytest.raises(PistageError, match="nothing has been run here yet"):
        async with connect(config):
            pass
    assert not (tmp_path / "none").exists()


def test_second_dev_reports_the_address_of_the_first(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    home = LocalDataDir(tmp_path)
    with home.lock():
        home.publish(endpoint(home, "http://127.0.0.1:7"))
        assert execute(["dev", "--data-dir", str(tmp_path)]) == 2
    err = capsys.readouterr().err
    assert "http://127.0.0.1:7" in err
    assert str(os.getpid()) in err
