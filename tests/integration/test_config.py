"""Tests of loading the master, agent and client configuration: precedence, origins of values and validation."""

import ssl
from pathlib import Path

import pytest
import trustme

from pistage.config.addresses import is_loopback, split_address
from pistage.config.client import ClientConfig
from pistage.config.layers import load, read_authority, read_token
from pistage.config.services import AgentConfig, MasterConfig
from pistage.core.plans.languages import DEFAULTS, Language
from pistage.errors import PistageError
from pistage.master.api.runs.scripts import languages_of
from tests.support.paths import ROOT


def test_precedence_is_flag_then_environment_then_file_then_default(tmp_path: Path) -> None:
    file = tmp_path / "master.yaml"
    file.write_text("listen: 127.0.0.1:1\nlease: 5s\nheartbeat: 1500ms\n")
    environ = {"PISTAGE_LISTEN": "127.0.0.1:2", "PISTAGE_LEASE": "7"}
    config = load(MasterConfig, flags={"listen": "127.0.0.1:3", "lease": None}, environ=environ, file=file)
    assert (config.settings.listen, config.settings.lease, config.settings.heartbeat) == ("127.0.0.1:3", 7.0, 1.5)
    assert config.origins["listen"] == "flag"
    assert config.origins["lease"] == "environment PISTAGE_LEASE"
    assert config.origins["heartbeat"] == f"file {file}"
    assert config.origins["data_dir"] == "default"


def test_labels_and_lists_parse_equally_from_strings_and_yaml(tmp_path: Path) -> None:
    file = tmp_path / "agent.yaml"
    file.write_text("labels: {gpu: true, zone: a}\nmasters: [http://a, http://b]\nmemory: 1.5Gi\n")
    from_file = load(AgentConfig, environ={}, file=file).settings
    environ = {"PISTAGE_LABELS": "gpu, zone=a", "PISTAGE_MASTERS": "[http://a, http://b]", "PISTAGE_MEMORY": "1536m"}
    assert load(AgentConfig, environ=environ).settings == from_file
    assert load(AgentConfig, environ=environ, flags={"labels": "{gpu: true, zone: a}"}).settings == from_file


def test_whitespace_and_bom_around_a_variable_are_ignored() -> None:
    environ = {"PISTAGE_LISTEN": "127.0.0.1:2\r", "PISTAGE_TOKEN": "\ufeffa token \r", "PISTAGE_ADVERTISE": "\r"}
    config = load(MasterConfig, environ=environ)
    assert (config.settings.listen, read_token(config.settings)) == ("127.0.0.1:2", "a token")
    assert config.origins["advertise"] == "default"


def test_number_like_strings_in_a_config_file_are_read_as_written(tmp_path: Path) -> None:
    file = tmp_path / "agent.yaml"
    file.write_text("labels: {rack: 010, version: 1.10, shift: 12:30, gpu: True, ssd:}\nname: 0815\nslots: 2\n")
    settings = load(AgentConfig, environ={}, file=file).settings
    assert settings.labels == {"rack": "010", "version": "1.10", "shift": "12:30", "gpu": "true", "ssd": "true"}
    assert (settings.name, settings.slots) == ("0815", 2)


def test_a_tilde_means_the_home_directory_in_every_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    file = tmp_path / "agent.yaml"
    file.write_text("data_dir: ~/data\nbind_paths: [~/bound, /srv]\ntoken_file: ~/token\n")
    (tmp_path / "token").write_text("of the home")
    settings = load(AgentConfig, environ={}, file=file).settings
    assert (settings.data_dir, settings.bind_paths) == (tmp_path / "data", (f"{tmp_path}/bound", "/srv"))
    assert read_token(settings) == "of the home"
    assert load(AgentConfig, flags={"data_dir": "~/other"}, environ={}).settings.data_dir == tmp_path / "other"


@pytest.mark.parametrize("kind", [MasterConfig, AgentConfig, ClientConfig])
def test_relative_data_dir_resolves_against_the_working_directory(
    kind: type[MasterConfig | AgentConfig | ClientConfig], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    assert load(kind, environ={"PISTAGE_DATA_DIR": "data"}).settings.data_dir == tmp_path / "data"


def test_languages_parse_equally_from_a_file_and_a_variable(tmp_path: Path) -> None:
    text = "{ruby: {image: 'ruby:3', endings: [rb], command: ruby -w}, python: {installer: none}}"
    file = tmp_path / "master.yaml"
    file.write_text(f"languages: {text}\n")
    from_file = load(MasterConfig, environ={}, file=file).settings
    assert load(MasterConfig, environ={"PISTAGE_LANGUAGES": text}).settings == from_file
    assert languages_of(from_file)["ruby"] == Language(image="ruby:3", endings=(".rb",), command=("ruby", "-w"))
    assert languages_of(from_file)["python"].installer is None
    assert set(languages_of(MasterConfig())) == set(DEFAULTS)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("{python: {imge: x}}", "languages.python.imge"),
        ("{python: {endings: [../x]}}", "languages.python.endings.0"),
        ("{python: {installer: cargo}}", "one of pip, npm, none"),
        ("[", "not valid YAML"),
        ("ruby", "expected a mapping"),
    ],
)
def test_invalid_languages_are_refused_with_their_origin(text: str, message: str) -> None:
    with pytest.raises(PistageError) as caught:
        load(MasterConfig, environ={"PISTAGE_LANGUAGES": text})
    assert message in caught.value.message


@pytest.mark.parametrize("index", ["http://[bad/x", "pypi.example.org/simple", "ftp://a/b", "https://"])
def test_an_invalid_package_index_is_refused_with_its_origin(index: str) -> None:
    with pytest.raises(PistageError, match=r"languages\.python\.index"):
        load(AgentConfig, environ={"PISTAGE_LANGUAGES": f"{{python: {{index: '{index}'}}}}"})


@pytest.mark.parametrize(
    ("text", "seconds"), [("1h30m", 5400), ("90s", 90), ("5 m", 300), ("1.5h", 5400), ("90", 90), ("500ms", 0.5)]
)
def test_durations_use_the_syntax_of_pipeline_files(text: str, seconds: float) -> None:
    assert load(MasterConfig, environ={"PISTAGE_LEASE": text}).settings.lease == seconds


def test_unknown_duration_unit_is_rejected_with_an_example() -> None:
    with pytest.raises(PistageError, match="expected a duration such as"):
        load(MasterConfig, environ={"PISTAGE_LEASE": "3 weeks"})


def test_unknown_key_error_suggests_the_closest_key(tmp_path: Path) -> None:
    file = tmp_path / "agent.yaml"
    file.write_text("master: http://a\n")
    with pytest.raises(PistageError, match="did you mean masters") as caught:
        load(AgentConfig, environ={}, file=file)
    assert caught.value.exit_code == 2


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[1]", "expected a mapping"),
        ("a: [", "1:5: not valid YAML"),
        ("slots: 1\nslots: 2", "the key 'slots' appears twice"),
        ("slots: 0", "slots .file"),
        ("runtime: podman", "runtime .file"),
    ],
)
def test_invalid_config_file_is_rejected_with_the_reason(tmp_path: Path, text: str, message: str) -> None:
    file = tmp_path / "agent.yaml"
    file.write_text(text)
    with pytest.raises(PistageError, match=message):
        load(AgentConfig, environ={}, file=file)


def test_the_token_is_read_from_its_file_and_never_shown(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text(" secret-token \n")
    settings = load(ClientConfig, flags={"token_file": file}, environ={}).settings
    assert read_token(settings) == "secret-token"
    assert "hidden" not in repr(load(ClientConfig, flags={"token": "hidden"}, environ={}).settings)
    file.write_text("")
    with pytest.raises(PistageError, match="is empty"):
        read_token(settings)


def test_address_is_split_into_host_and_port() -> None:
    assert split_address("127.0.0.1:80") == ("127.0.0.1", 80)
    assert split_address("[::1]:80") == ("::1", 80)
    assert split_address(":80") == ("0.0.0.0", 80)
    with pytest.raises(PistageError, match="HOST:PORT"):
        split_address("localhost")


def test_the_shipped_configuration_files_are_valid() -> None:
    conf = ROOT / "conf"
    assert load(MasterConfig, environ={}, file=conf / "master.yaml").settings.lease == 300
    assert load(AgentConfig, environ={}, file=conf / "agent.yaml").settings.runtime == "docker"


def test_only_addresses_of_this_machine_are_loopback() -> None:
    for host in ("127.0.0.1", "127.1.2.3", "::1", "localhost"):
        assert is_loopback(host), host
    for host in ("0.0.0.0", "::", "127.example.com", "127.", "10.0.0.1", ""):
        assert not is_loopback(host), host


@pytest.mark.parametrize("token", ["", " ", "\n"])
def test_an_empty_token_is_refused(token: str) -> None:
    with pytest.raises(PistageError, match="the token is empty"):
        read_token(MasterConfig(token=token))


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("{token:hunter2}", "a space is missing after 'token:'"),
        ("token: [hunter2]", "expected a single string"),
        ("tls_ca: missing.pem", "No such file"),
        ("tls_ca: ~no-such-user/ca", "tls_ca: "),
    ],
)
def test_client_config_error_does_not_reveal_the_token(tmp_path: Path, text: str, cause: str) -> None:
    (tmp_path / "client.yaml").write_text(text)
    with pytest.raises(PistageError, match=cause) as caught:
        read_authority(load(ClientConfig, environ={}, file=tmp_path / "client.yaml").settings)
    assert "hunter2" not in str(caught.value)


def test_client_uses_the_credential_from_the_strongest_source(tmp_path: Path) -> None:
    (file := tmp_path / "client.yaml").write_text("token: of-config\n")
    (path := tmp_path / "token").write_text("of-file\n")
    for environ, flags, expected in (
        ({"PISTAGE_TOKEN": "of-variable"}, {"token_file": path}, "of-file"),
        ({"PISTAGE_TOKEN_FILE": str(path)}, {}, "of-file"),
        ({"PISTAGE_TOKEN_FILE": str(path)}, {"token": "of-flag"}, "of-flag"),
    ):
        assert read_token(load(ClientConfig, environ=environ, flags=flags, file=file).settings) == expected


def test_binary_tls_ca_is_rejected_with_the_command_that_converts_it(tmp_path: Path) -> None:
    (tmp_path / "ca.cer").write_bytes(ssl.PEM_cert_to_DER_cert(trustme.CA().cert_pem.bytes().decode()))
    with pytest.raises(PistageError, match="openssl x509 -inform der"):
        read_authority(AgentConfig(data_dir=tmp_path, tls_ca=str(tmp_path / "ca.cer")))
