"""Tests of finding the container engine, on a simulated machine with its own home directory and sockets."""

import hashlib
import json
import os
import socket
from pathlib import Path

import pytest

from pistage.agent.runtimes.docker.engine import address
from pistage.agent.runtimes.docker.engine.address import engine_address, engine_sockets, find_engine
from pistage.agent.runtimes.docker.runtime import DockerRuntime, missing_engine
from pistage.cli.local.embedded import choose_runtime
from pistage.cli.local.probes import probe_engine
from pistage.config.services import AgentConfig
from pistage.errors import PistageError


@pytest.fixture(autouse=True)
def home(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Path:
    home = tmp_path_factory.mktemp("h")
    for name in [name for name in os.environ if name.startswith(("DOCKER_", "CONTAINER_"))]:
        monkeypatch.delenv(name)
    for name, path in {"HOME": home, "XDG_RUNTIME_DIR": home / "run", "TMPDIR": home / "tmp"}.items():
        monkeypatch.setenv(name, str(path))
    monkeypatch.setattr(address, "DEFAULT", f"unix://{home}/docker.sock")
    monkeypatch.setattr(address, "_PODMAN_OF_ROOT", f"{home}/podman.sock")
    return home


def touch(path: Path, text: str = "") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def add_context(config: Path, name: str, host: str, **options: object) -> Path:
    """Store a context as `docker context create` does, and return the directory for its certificates."""
    key = hashlib.sha256(name.encode()).hexdigest()
    meta = {"Name": name, "Endpoints": {"docker": {"Host": host, **options}}}
    touch(config / "contexts/meta" / key / "meta.json", json.dumps(meta))
    return config / "contexts/tls" / key / "docker"


def test_each_setting_wins_over_the_later_ones_even_if_its_engine_is_missing(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    touch(home / "docker.sock")
    monkeypatch.setenv("DOCKER_CONFIG", str(home / "config"))
    for name in ("current", "named"):
        add_context(home / "config", name, f"unix://{home}/{name}")
    touch(home / "config/config.json", '{"currentContext": "current"}')
    assert engine_address("") == f"unix://{home}/current"
    for variable, value, expected in (
        ("CONTAINER_HOST", f"unix://{home}/podman", "podman"),
        ("DOCKER_CONTEXT", "default", "docker.sock"),
        ("DOCKER_CONTEXT", "named", "named"),
        ("DOCKER_HOST", f"unix://{home}/host", "host"),
    ):
        monkeypatch.setenv(variable, value)
        assert engine_address("") == f"unix://{home}/{expected}"
    assert engine_address(f"unix://{home}/given") == f"unix://{home}/given"


def test_usual_sockets_are_found_in_order(home: Path) -> None:
    assert engine_address("") == f"unix://{home}/docker.sock"
    order = """docker.sock run/docker.sock .docker/run/docker.sock .colima/default/docker.sock .orbstack/run/docker.sock
        .rd/docker.sock run/podman/podman.sock tmp/podman/podman-machine-default-api.sock tmp/podman/a-api.sock
        podman.sock""".split()  # noqa: SIM905 - a list would take a line for each
    for name in reversed(order):
        path = touch(home / name)
        assert engine_address("") == f"unix://{path}"
    assert engine_sockets("ssh://elsewhere") == [str(home / name) for name in order]


def test_listening_socket_wins_over_a_stale_one(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    touch(home / "docker.sock")
    monkeypatch.chdir(home)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("podman.sock")
        listener.listen()
        assert engine_address("") == f"unix://{home}/podman.sock"


def test_socket_of_another_user_is_ignored(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    touch(home / "tmp/podman/planted-api.sock")
    other = os.getuid() + 1
    monkeypatch.setattr(os, "getuid", lambda: other)
    assert engine_address("") == f"unix://{home}/docker.sock"


def test_context_uses_only_its_own_certificates(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    certificates = add_context(home / ".docker", "far", "tcp://127.0.0.1:1")
    monkeypatch.setenv("DOCKER_CONTEXT", "far")
    monkeypatch.setenv("DOCKER_TLS_VERIFY", "1")
    assert find_engine().certificates is None
    touch(certificates / "ca.pem")
    assert find_engine().certificates == certificates


@pytest.mark.parametrize(
    ("variable", "value", "message"),
    [
        ("DOCKER_HOST", "ssh://127.0.0.1", "DOCKER_HOST names an engine behind ssh://"),
        ("CONTAINER_HOST", "/a/path", "CONTAINER_HOST has the unsupported engine address '/a/path'"),
        ("DOCKER_CONTEXT", "remote", "the Docker context 'remote' names an engine behind ssh://"),
        ("DOCKER_CONTEXT", "careless", "the Docker context 'careless' turns off TLS verification"),
        ("DOCKER_CONTEXT", "gone", "the Docker context 'gone' is missing"),
        ("DOCKER_CONFIG", "broken", "config.json is not a JSON object"),
    ],
)
async def test_unusable_setting_is_explained_and_never_replaced(
    home: Path, monkeypatch: pytest.MonkeyPatch, variable: str, value: str, message: str
) -> None:
    touch(home / "docker.sock")
    touch(home / "broken/config.json", "{")
    add_context(home / ".docker", "remote", "ssh://127.0.0.1")
    add_context(home / ".docker", "careless", "tcp://127.0.0.1:1", SkipTLSVerify=True)
    monkeypatch.chdir(home)
    monkeypatch.setenv(variable, value)
    probe = await probe_engine()
    assert not probe.is_usable and message in probe.reason and probe.hint
    with pytest.raises(PistageError, match=message):
        DockerRuntime(AgentConfig(data_dir=home), str)


async def test_permission_problem_is_named_with_its_remedy(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    closed, access = str(touch(home / "docker.sock")), os.access
    # Root may open everything, so simulate the answers for an ordinary user.
    monkeypatch.setattr(os, "access", lambda path, mode: (path, mode) != (closed, os.W_OK) and access(path, mode))
    monkeypatch.setattr(Path, "group", lambda _: "docker")
    runtime = DockerRuntime(AgentConfig(data_dir=home), str)
    runtime.engine.note_absence()
    with pytest.raises(PistageError) as refused:
        await choose_runtime("docker")
    of_run = f"{refused.value.message} {refused.value.hint}"
    for text in (of_run, runtime.trouble, missing_engine(runtime.engine.address, OSError())):
        assert f"permission denied for the engine at unix://{closed}" in text
        assert "usermod -aG docker" in text and "install" not in text
