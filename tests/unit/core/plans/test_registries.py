"""Tests of matching container images to registry logins.

They cover normalizing registry hosts, finding the registry of an image, and validating user names.
"""

import pytest

from pistage.core.plans.registries import check_registry_username, registry_host, registry_of
from pistage.errors import Code, PistageError


@pytest.mark.parametrize(
    ("text", "host"),
    [
        ("ghcr.io", "ghcr.io"),
        ("GHCR.io", "ghcr.io"),
        ("registry.example.org:5000", "registry.example.org:5000"),
        ("localhost", "localhost"),
        ("127.0.0.1:5000", "127.0.0.1:5000"),
        ("[::1]:5000", "[::1]:5000"),
        ("docker.io", "docker.io"),
        ("index.docker.io", "docker.io"),
        ("registry-1.docker.io", "docker.io"),
        ("Hub.Docker.com", "docker.io"),
        ("https://index.docker.io/v1/", "docker.io"),
    ],
)
def test_registry_host_is_normalized(text: str, host: str) -> None:
    assert registry_host(text) == host
    assert registry_host(host) == host


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("https://ghcr.io", "write ghcr.io"),
        ("ghcr.io/team", "write ghcr.io"),
        ("docker.io/team", "write docker.io"),
        ("https://docker.io/team", "write docker.io"),
        ("http://registry.example.org:5000/v2/", "write registry.example.org:5000"),
        ("http:///x", "as in an image name"),
        ("myregistry", "Docker Hub is docker.io"),
        ("ghcr.io:0", "as in an image name"),
        ("ghcr.io:65536", "as in an image name"),
        ("ghcr.io:", "as in an image name"),
        ("user@ghcr.io", "as in an image name"),
        (" ghcr.io", "as in an image name"),
        ("ghcr.io\n", "as in an image name"),
        ("-ghcr.io", "as in an image name"),
        ("", "as in an image name"),
        ("a." * 130 + "io", "as in an image name"),
    ],
)
def test_invalid_host_is_rejected_with_a_hint(text: str, told: str) -> None:
    with pytest.raises(PistageError) as refusal:
        registry_host(text)
    assert refusal.value.code is Code.INVALID
    assert told in (refusal.value.hint or "")


@pytest.mark.parametrize(
    ("image", "host"),
    [
        ("busybox", "docker.io"),
        ("busybox:1.36", "docker.io"),
        ("team/tool:1", "docker.io"),
        ("docker.io/library/busybox", "docker.io"),
        ("index.docker.io/team/tool", "docker.io"),
        ("ghcr.io/team/tool@sha256:00", "ghcr.io"),
        ("localhost/tool", "localhost"),
        ("machine:5000/tool", "machine:5000"),
        ("MACHINE/tool", "machine"),  # engines treat a name with capitals as a host, so it gets no Docker Hub login
        ("docker.io.example.org/tool", "docker.io.example.org"),
    ],
)
def test_registry_of_an_image_matches_what_engines_use(image: str, host: str) -> None:
    assert registry_of(image) == host


@pytest.mark.parametrize("username", ["", "ada:hunter2", "a\nb"])
def test_invalid_username_is_rejected_without_being_quoted(username: str) -> None:
    with pytest.raises(PistageError) as refusal:
        check_registry_username(username)
    assert "hunter2" not in str(refusal.value)
