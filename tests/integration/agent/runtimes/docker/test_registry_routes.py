"""Tests of when the agent is known to reach the same registry as its engine."""

import os
import platform
from pathlib import Path
from typing import Any

import pytest
from yarl import URL

from pistage.agent.runtimes.common.registry.client import registry_url
from pistage.agent.runtimes.common.registry.references import parse_reference
from pistage.agent.runtimes.docker import registry_routes
from pistage.agent.runtimes.docker.engine.facts import EngineFacts
from pistage.agent.runtimes.docker.registry_routes import RegistryRoutes

NAMED, LOOPBACK = "registry.example.org/team/shop:1", "127.0.0.1:5000/shop:1"
HUB_MIRROR = {"RegistryConfig": {"Mirrors": ["https://mirror.example.org/"]}}
ROOTLESS = {"SecurityOptions": ["name=rootless"]}
CONTAINERD = {"DriverStatus": [["driver-type", "io.containerd.snapshotter.v1"]], "DockerRootDir": "/"}


@pytest.fixture(autouse=True)
def _plain_machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(registry_routes, "_CERTS_D", tmp_path / "certs.d")
    for variable in [one for one in os.environ if one.lower().endswith("_proxy")]:
        monkeypatch.delenv(variable)


def docker(**info: Any) -> EngineFacts:
    return EngineFacts(info={"Name": platform.node(), "RegistryConfig": {"Mirrors": []}} | info)


def podman(prefix: str = "other.example.org", **entry: Any) -> EngineFacts:
    registries = {"search": ["docker.io"], prefix: {"Location": prefix, "Mirrors": None, "Blocked": False} | entry}
    version = {"Components": [{"Name": "Podman Engine"}]}
    return EngineFacts(version=version, info=docker(**ROOTLESS).info, registries=registries)


def is_shared(facts: EngineFacts, name: str, url: str = "", *, has_socket: bool = True) -> bool:
    asked = URL(url) if url else registry_url(parse_reference(name).registry, {})
    return RegistryRoutes(facts=facts, has_socket=has_socket).is_shared(name, asked)


@pytest.mark.parametrize(
    ("facts", "name"),
    [
        (docker(), "alpine:3"),
        (docker(), LOOPBACK),
        (docker(Name="elsewhere"), NAMED),
        (docker(**HUB_MIRROR), NAMED),
        (docker(HttpsProxy="proxy:3128"), LOOPBACK),
        (docker(**CONTAINERD), NAMED),
        (podman(Mirrors=[{"Location": "mirror"}]), NAMED),
        (podman(), "docker.io/library/alpine:3"),
        (podman("127.0.0.1", Insecure=True), LOOPBACK),
        (podman("*.example.org", Location=""), NAMED),
    ],
)
def test_the_agent_may_ask_a_registry_that_the_engine_asks_itself(facts: EngineFacts, name: str) -> None:
    assert is_shared(facts, name)


@pytest.mark.parametrize(
    ("facts", "name"),
    [
        (docker(RegistryConfig=None), NAMED),
        (docker(**HUB_MIRROR), "alpine:3"),
        (docker(Name="elsewhere"), LOOPBACK),
        (docker(**ROOTLESS), LOOPBACK),
        (docker(**CONTAINERD, Name="elsewhere"), NAMED),
        (docker(**CONTAINERD | {"DockerRootDir": "/outside/of/this/container"}), NAMED),
        (EngineFacts(version=podman().version, info=docker().info), NAMED),
        (podman(), "alpine:3"),
        (podman("registry.example.org", Mirrors=[{"Location": "mirror"}]), NAMED),
        (podman("registry.example.org/team", Location="other.example.org/team"), NAMED),
        (podman("*.example.org", Location="", Blocked=True), NAMED),
        (podman("127.0.0.1", Location="other.example.org"), LOOPBACK),
    ],
)
def test_the_engine_answers_if_the_agent_may_reach_another_server(facts: EngineFacts, name: str) -> None:
    assert not is_shared(facts, name)


def test_loopback_is_not_shared_with_an_engine_on_the_network() -> None:
    assert not is_shared(docker(), LOOPBACK, has_socket=False)


@pytest.mark.parametrize("url", ["http://registry.example.org", "https://registry.example.org/cache"])
def test_the_agent_asks_neither_without_tls_nor_below_a_path(url: str) -> None:
    assert not is_shared(docker(), NAMED, url)


def test_a_hosts_file_may_name_a_mirror_of_the_containerd_store(tmp_path: Path) -> None:
    (directory := tmp_path / "certs.d/_default").mkdir(parents=True)
    assert is_shared(docker(**CONTAINERD), NAMED)
    (directory / "hosts.toml").touch()
    assert (is_shared(docker(**CONTAINERD), NAMED), is_shared(docker(), NAMED)) == (False, True)


@pytest.mark.parametrize(
    ("of_agent", "of_engine", "is_same"),
    [
        (("http://ci:secret@proxy:3128", "a.org, b.org"), ("http://xxxxx:xxxxx@proxy:3128/", "b.org,a.org"), True),
        (("http://proxy:3128", ".example.org"), ("", ""), True),
        (("http://proxy:3128", ""), ("", ""), False),
        (("", ""), ("http://proxy:3128", ""), False),
        (("http://proxy:3128", ""), ("http://cache:3128", ""), False),
        (("http://proxy:3128", ""), ("http://proxy:3128", ".example.org"), False),
    ],
)
def test_the_agent_must_have_the_proxy_of_the_engine(
    monkeypatch: pytest.MonkeyPatch, of_agent: tuple[str, str], of_engine: tuple[str, str], is_same: bool
) -> None:
    monkeypatch.setenv("HTTPS_PROXY", of_agent[0])
    monkeypatch.setenv("NO_PROXY", of_agent[1])
    assert is_shared(docker(HttpsProxy=of_engine[0], NoProxy=of_engine[1]), NAMED) is is_same
