"""Tests of `pistage cluster init --install`, with a fake systemd that runs real services."""

import json
import re
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import trustme
import yaml

from pistage.cli.commands.access import login
from pistage.cli.commands.cluster.install import configuration
from pistage.cli.commands.cluster.install.options import InstallOptions
from pistage.cli.commands.cluster.install.steps import install
from pistage.cli.local.home import LocalDataDir
from pistage.cli.root import execute
from pistage.config.layers import load
from pistage.config.services import MasterConfig
from pistage.errors import PistageError
from pistage.master.secrets.cluster_key import make_key_file
from pistage.value import replace
from pistage.wire.invitations import parse_join_token
from tests.support.cli.fake_systemd import FakeSystemd
from tests.support.paths import ROOT
from tests.support.ports import free_port

PIPELINE = "name: Secret\nsecrets: {KEY: key}\nrun: test $KEY = kept"


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeSystemd]:
    monkeypatch.setattr(configuration, "find_programs", lambda: ["runc"])
    with ExitStack() as services:
        yield FakeSystemd(tmp_path / "machine", services)


@pytest.fixture
def options() -> InstallOptions:
    return InstallOptions(url=f"https://127.0.0.1:{free_port()}", runtime="oci")


def files_of(root: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in root.rglob("*") if path.is_file()}


def ask(machine: FakeSystemd, capsys: pytest.CaptureFixture[str], line: str) -> object:
    capsys.readouterr()
    assert execute([*line.split(), "--json", "--config", str(machine.config_dir / "client.yaml")]) == 0
    return json.loads(capsys.readouterr().out)


def write_files(machine: FakeSystemd, options: InstallOptions) -> None:
    for step in list(configuration.missing_files(machine, options)):
        step.apply()


def test_administrator_logs_in_and_a_repetition_changes_nothing(machine, options, capsys, monkeypatch) -> None:
    monkeypatch.setenv("PISTAGE_SERVER", "https://127.0.0.1:1")
    install(machine, options, is_dry=False)
    (first,) = capsys.readouterr().out.splitlines()
    install(machine, options, is_dry=False)
    (second,) = capsys.readouterr().out.splitlines()
    monkeypatch.delenv("PISTAGE_SERVER")
    monkeypatch.setattr(login, "read_text", lambda _: "a long enough password")
    codes = [execute(["login", one, "--tls-ca", str(machine.config_dir / "ca.pem")]) for one in (first, second, second)]
    assert [code == 0 for code in codes] == [False, True, False]
    assert [one["state"] for one in ask(machine, capsys, "agent ls")] == ["up"]
    assert [one["is_strict"] for one in ask(machine, capsys, "project ls")] == [True]

    ask(machine, capsys, "project set default --no-strict")
    before, machine.changes = files_of(machine.root / "etc"), []
    install(machine, replace(options, admin="other"), is_dry=False)
    assert (capsys.readouterr().out, machine.changes, files_of(machine.root / "etc")) == ("", [], before)
    assert [one["is_strict"] for one in ask(machine, capsys, "project ls")] == [False]
    assert [one["name"] for one in ask(machine, capsys, "user ls")] == ["admin"]

    assert execute(["token", "rm", "cluster"]) == 0
    install(machine, options, is_dry=False)
    assert "has retired the cluster token" in capsys.readouterr().err


def test_installation_says_whether_image_builds_are_allowed(machine, options, capsys) -> None:
    file = machine.config_dir / "agent.yaml"
    install(machine, options, is_dry=False)
    assert f"add the line `allow_build: true` to {file}" in capsys.readouterr().err
    file.write_text(file.read_text() + "allow_build: true\n")
    install(machine, options, is_dry=False)
    assert "image builds are allowed" in capsys.readouterr().err


def test_data_of_dev_survives_an_interruption_at_each_step(machine, options, tmp_path, capsys) -> None:
    (file := tmp_path / "secret.yaml").write_text(PIPELINE)
    (value := tmp_path / "value").write_text("kept")
    local = ["--data-dir", str(dev := tmp_path / "dev")]
    assert execute(["secret", "set", "key", "--file", str(value), *local]) == 0
    assert execute(["run", str(file), "--runtime", "host", *local]) == 0
    machine.fails_each_change_once, failures = True, 0
    while failures < 50:
        try:
            install(machine, replace(options, dev_dir=dev), is_dry=False)
            break
        except PistageError as error:
            assert "interrupted" in error.message
            failures += 1
    assert failures == len(set(machine.changes)) > 10
    assert execute(["run", str(file), "--config", str(machine.config_dir / "client.yaml")]) == 0
    assert [run["state"] for run in ask(machine, capsys, "ps")] == ["succeeded"] * 2
    assert [one["state"] for one in ask(machine, capsys, "agent ls")] == ["up"]
    assert parse_join_token(ask(machine, capsys, "agent token")["line"]).masters == (options.url,)
    assert ((dev / "master").exists(), (dev / "master.moved/raft.db").exists()) == (False, True)
    shutil.rmtree(dev)
    machine.changes = []
    install(machine, replace(options, dev_dir=dev), is_dry=False)
    assert machine.changes == []


def test_phases_of_the_compose_file_need_no_systemd(machine, options, capsys, monkeypatch) -> None:
    services = yaml.safe_load((ROOT / "conf/deploy/compose-team.yaml").read_bytes())["services"]
    assert {one["pull_policy"] for one in services.values()} == {"never"}
    (machine.root / "run/systemd/system").rmdir()
    monkeypatch.setattr("pistage.cli.commands.cluster.masters.LocalMachine", lambda: machine)
    for before, role, links in (("files", "master", 0), ("setup", "agent", 1)):
        (line,) = re.findall(r"cluster init [-a-z ]+", " ".join(services[before]["entrypoint"]))
        assert execute([*line.split(), "--master", options.url, "--runtime", "oci"]) == 0
        assert (capsys.readouterr().out.count("/login#"), f"pistage-{role}" in machine.units) == (links, False)
        assert services[role]["depends_on"] == {before: {"condition": "service_completed_successfully"}}
        assert (machine.root / services[role]["command"][-1].lstrip("/")).exists()
        machine.run("systemctl", "enable", "--now", f"pistage-{role}")
    assert (f"chown pistage:pistage {machine.master_dir}" in machine.changes, machine.unit_dir.exists()) == (
        True,
        False,
    )
    assert [one["state"] for one in ask(machine, capsys, "agent ls")] == ["up"]
    assert [one["is_strict"] for one in ask(machine, capsys, "project ls")] == [True]


def test_proxied_port_must_be_privileged(machine, options) -> None:
    (setting := machine.root / "proc/sys/net/ipv4/ip_unprivileged_port_start").parent.mkdir(parents=True)
    setting.write_text("848\n")
    install(machine, proxied := replace(options, is_behind_proxy=True), is_dry=True)
    setting.write_text("847\n")
    install(machine, options, is_dry=True)
    with pytest.raises(PistageError, match="ip_unprivileged_port_start is 847"):
        install(machine, proxied, is_dry=False)
    assert machine.changes == []


def test_dry_run_prints_the_plan_and_changes_nothing(machine, options, capsys) -> None:
    install(machine, options, is_dry=True)
    plan = capsys.readouterr().out.splitlines()
    assert {"create the user pistage", f"write {machine.key_file}", "enable and start pistage-agent"} < set(plan)
    assert (machine.changes, files_of(machine.root)) == ([], {})


def test_only_the_services_and_root_can_read_the_secrets(machine, options) -> None:
    write_files(machine, options)
    assert [(machine.config_dir / name).stat().st_mode & 0o777 for name in ("token", "cluster-key")] == [0o600] * 2
    assert f"chown pistage:pistage {machine.key_file}.draft" in machine.changes
    assert f"chown root:pistage {machine.config_dir}/agent.yaml.draft" in machine.changes


@pytest.mark.parametrize(
    ("url", "is_behind_proxy", "expected", "may_bind"),
    [
        ("https://ci.test:8470", False, ("0.0.0.0:8470", "on", "https://ci.test:8470", ()), False),
        ("https://ci.test:443", False, ("0.0.0.0:443", "on", "https://ci.test", ()), True),
        ("https://ci.test:443", True, ("127.0.0.1:847", "off", "https://ci.test", ("127.0.0.1",)), True),
        ("https://[fd00::1]:8470", False, ("[::]:8470", "on", "https://[fd00::1]:8470", ()), False),
    ],
)
def test_address_decides_how_the_master_listens(machine, url, is_behind_proxy, expected, may_bind) -> None:
    write_files(machine, InstallOptions(url=url, is_behind_proxy=is_behind_proxy, runtime="oci"))
    found = load(MasterConfig, environ={}, file=machine.config_dir / "master.yaml").settings
    assert (found.listen, found.tls, found.public_url, found.trusted_proxies) == expected
    assert (machine.unit_dir / "pistage-master.service.d/port.conf").exists() == may_bind


def _dev(root: Path, *directories: str) -> Path:
    for name in directories:
        (root / "dev" / name).mkdir(parents=True)
    make_key_file(root / "dev/cluster-key")
    return root / "dev"


def _with_data(machine: FakeSystemd) -> None:
    (machine.master_dir / "state").mkdir(parents=True)


def _link(link: Path, target: Path = Path("missing")) -> None:
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(target)


def _certificate(machine: FakeSystemd, directory: str) -> dict[str, Path]:
    (file := machine.root / directory / "cert.pem").parent.mkdir(parents=True)
    file.write_text("no certificate")
    return {"tls_cert": file, "tls_key": file}


#: By a part of the error: a function that prepares the machine, and returns changes to the options or None.
REFUSALS = {
    "needs systemd": lambda machine, _: (machine.root / "run/systemd/system").rmdir(),
    "needs root": lambda machine, _: machine.answers.update({"id -u": (True, "1000")}),
    "must be Pistage": lambda machine, _: machine.answers.update({f"{machine.program} version": (True, "0.1.0")}),
    "is reserved": lambda *_: {"admin": "cluster"},
    "needs a container engine": lambda *_: {"runtime": "docker"},
    "need each other": lambda machine, _: _certificate(machine, "etc") | {"tls_key": None},
    "cannot load": lambda machine, _: _certificate(machine, "etc"),
    "has no access to": lambda machine, _: _certificate(machine, "home/ada"),
    "the proxy has the certificate": lambda machine, _: _certificate(machine, "etc") | {"is_behind_proxy": True},
    "cluster-key is missing": lambda machine, _: _with_data(machine),
    "has `listen: 127.0.0.1": lambda machine, options: write_files(machine, options) or {"url": "https://ci.test:1"},
    "has `runtime: oci`": lambda machine, options: write_files(machine, options) or {"runtime": "docker"},
    "has no data of": lambda machine, _: {"dev_dir": machine.root},
    "two clusters": lambda machine, _: {"dev_dir": _dev(machine.root, "master", "master.moved")},
    "already has the data": lambda machine, _: _with_data(machine) or {"dev_dir": _dev(machine.root, "master.moved")},
    "is a symbolic link": lambda machine, _: (
        _link(_dev(machine.root, "master") / "lock") or {"dev_dir": machine.root / "dev"}
    ),
    "no access to .*/root": lambda machine, _: _link(machine.program, machine.root / "root/.local/bin/pistage"),
    "not the key of": lambda machine, given: write_files(machine, given) or {"dev_dir": _dev(machine.root, "master")},
}


@pytest.mark.parametrize("message", REFUSALS)
def test_refusal_comes_before_any_change(machine, options, message: str, monkeypatch) -> None:
    monkeypatch.setenv("DOCKER_HOST", f"unix://{machine.root}/no.sock")
    options = replace(options, **REFUSALS[message](machine, options) or {})
    before, machine.changes = files_of(machine.root), []
    with pytest.raises(PistageError, match=message):
        install(machine, options, is_dry=False)
    assert (machine.changes, files_of(machine.root)) == ([], before)


def test_unreadable_certificate_stops_the_set_up_before_the_start(machine, options) -> None:
    trustme.CA().issue_cert("ci.test").private_key_and_cert_chain_pem.write_to_path(file := machine.root / "both.pem")
    machine.answers[f"runuser -u pistage -- test -r {file}"] = False, ""
    with pytest.raises(PistageError, match="the user pistage cannot read"):
        install(machine, replace(options, tls_cert=file, tls_key=file), is_dry=False)
    assert machine.units == set()


def test_data_of_a_running_dev_is_not_taken(machine, options, tmp_path) -> None:
    with LocalDataDir(dev := _dev(tmp_path, "master")).lock(), pytest.raises(PistageError, match="is using"):
        install(machine, replace(options, dev_dir=dev), is_dry=False)
    assert (machine.changes, (dev / "master").exists()) == ([], True)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--master a", "give a DIRECTORY"),
        ("new --master a --behind-proxy", "need --install"),
        ("new --master a --dry-run", "need --install"),
        ("new --master a --install --dry-run", "omit DIRECTORY"),
        ("--master a,b --install --dry-run", "the one address"),
        ("--install --dry-run", "the one address"),
    ],
)
def test_contradictory_options_are_rejected(line: str, message: str, capsys, monkeypatch, tmp_path) -> None:
    monkeypatch.chdir(tmp_path)
    assert (execute(["cluster", "init", *line.split()]), message in capsys.readouterr().err) == (2, True)
    assert not (tmp_path / "new").exists()
