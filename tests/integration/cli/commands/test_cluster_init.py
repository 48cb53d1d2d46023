"""Tests of `pistage cluster init`, which writes the files for a new cluster.

These are the configuration files, the shared token, and the cluster key from which encryption keys and the CA are
derived.
"""

import base64
import ssl
from pathlib import Path

import pytest
from click import UsageError

from pistage.cli.commands.cluster.init_files import write_configuration
from pistage.cli.root import execute
from pistage.config.client import ClientConfig
from pistage.config.layers import load, read_authority
from pistage.config.services import MasterConfig
from pistage.errors import PistageError
from pistage.master.consensus.bootstrap import founder_of
from pistage.master.tls.certificates import read_authorities


def test_written_files_load_as_master_and_client_configuration(tmp_path: Path) -> None:
    write_configuration(tmp_path / "new", ["10.0.0.1", "ci.example.org:99,http://[fd00::1]"])
    urls = ("https://10.0.0.1:8470", "https://ci.example.org:99", "https://[fd00::1]:8470")
    for number, url in enumerate(urls, 1):
        settings = load(MasterConfig, environ={}, file=tmp_path / "new" / f"master-{number}.yaml").settings
        founder = founder_of(settings, "token")
        assert (settings.tls, founder.url, set(founder.peers)) == ("on", url, set(urls))
    client = load(ClientConfig, environ={}, file=tmp_path / "new/client.yaml").settings
    assert (client.server, read_authority(client)) == (urls, read_authorities(tmp_path / "new/cluster-key"))
    assert (tmp_path / "new/token").stat().st_mode & 0o007 == (tmp_path / "new/cluster-key").stat().st_mode & 0o077 == 0


def test_masters_on_one_machine_get_separate_ports_and_directories(tmp_path: Path) -> None:
    def written(name: str, *masters: str) -> list[tuple[str, str]]:
        write_configuration(tmp_path / name, masters)
        files = [tmp_path / name / f"master-{number}.yaml" for number in range(1, len(masters) + 1)]
        settings = [load(MasterConfig, environ={}, file=file).settings for file in files]
        return [(one.listen, one.data_dir.name) for one in settings]

    assert written("one", "127.0.0.1:8471", "127.0.0.1:8472", "[::1]:8473") == [
        ("127.0.0.1:8471", "master-1"),
        ("127.0.0.1:8472", "master-2"),
        ("[::1]:8473", "master"),
    ]
    assert written("many", "10.0.0.1", "10.0.0.2") == [("0.0.0.0:8470", "master")] * 2


def test_ca_certificate_is_printed_as_pem(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_configuration(tmp_path, ["10.0.0.1"])
    file = str(tmp_path / "cluster-key")
    assert execute(["cluster", "authority", "--pem", file]) == 0
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=capsys.readouterr().out)
    (known,) = context.get_ca_certs(binary_form=True)
    assert base64.b64encode(known).decode() == read_authorities(tmp_path / "cluster-key")


def test_existing_files_are_not_overwritten(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("known")
    with pytest.raises(PistageError, match="already has token"):
        write_configuration(tmp_path, ["10.0.0.1"])
    assert [path.name for path in tmp_path.iterdir()] == ["token"]


@pytest.mark.parametrize("masters", [[], ["10.0.0.1", "http://10.0.0.1:8470"], ["ftp://a"], ["a:port"], ["http://a/b"]])
def test_invalid_master_address_is_rejected(tmp_path: Path, masters: list[str]) -> None:
    with pytest.raises(UsageError):
        write_configuration(tmp_path / "new", masters)
    assert not (tmp_path / "new").exists()
