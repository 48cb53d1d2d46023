"""Tests of image references: names are normalized as container engines do it, and are safe to put in a URL."""

import random
import re

import pytest

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.registry.references import parse_reference

DIGEST = "sha256:" + "ab" * 32


@pytest.mark.parametrize(
    ("name", "full"),
    [
        ("busybox", "docker.io/library/busybox:latest"),
        ("busybox:1.36", "docker.io/library/busybox:1.36"),
        ("alpine/git", "docker.io/alpine/git:latest"),
        ("index.docker.io/busybox", "docker.io/library/busybox:latest"),
        ("GHCR.io/a/b__c/d--e.f:V_1", "ghcr.io/a/b__c/d--e.f:V_1"),
        ("localhost/tool", "localhost/tool:latest"),
        ("localhost:5000", "docker.io/library/localhost:5000"),
        ("[::1]:5000/tool", "[::1]:5000/tool:latest"),
        (f"busybox@{DIGEST}", f"docker.io/library/busybox@{DIGEST}"),
        (f"r.example.org:5000/tool:1@{DIGEST}", f"r.example.org:5000/tool:1@{DIGEST}"),
    ],
)
def test_image_name_is_normalized(name: str, full: str) -> None:
    assert str(parse_reference(name)) == full


@pytest.mark.parametrize(
    "name",
    ["", "Busybox", "a//b", "a/../b", "a:", "a:-b", "a:b\n", "a@sha256:12", "a?b", "u@a.org/b", "a.org:0/b", "a" * 256],
)
def test_invalid_image_name_is_rejected(name: str) -> None:
    with pytest.raises(ExecutionError, match="is not a valid image name"):
        parse_reference(name)


def test_random_name_is_rejected_or_round_trips() -> None:
    rng, accepted = random.Random(1), 0
    pieces = [*"aab1//:.-_@?#%A é", "localhost", "docker.io", ":5000", f"@{DIGEST}", ".."]
    for _ in range(20_000):
        try:
            reference = parse_reference("".join(rng.choices(pieces, k=rng.randrange(1, 8))))
        except ExecutionError:
            continue
        accepted += 1
        assert parse_reference(str(reference)) == reference
        assert re.fullmatch(r"[\w.:/@-]+", str(reference), re.ASCII) and ".." not in reference.repository
    assert accepted > 500
