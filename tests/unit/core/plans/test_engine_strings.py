"""Tests of protection against option injection into a container engine (Docker or Podman).

The engine may parse strings such as mount paths again, so both the pipeline planner and the agent reject unsafe
characters.
"""

import csv
from random import Random

import pytest

from pistage.core.definition import lint_pipeline
from pistage.core.plans.engine_strings import Alphabet, problems_of
from pistage.core.plans.plan import Attachment, Mount, Service, Volume
from pistage.core.plans.transforms import with_steps
from pistage.value import replace
from tests.support.core.definition.documents import only_task

TASK = only_task("name: a\nimage: alpine\nrun: make")


@pytest.mark.parametrize(
    ("alphabet", "allowed", "rejected"),
    [
        (Alphabet.MOUNT_PATH, ["/data", "/My Files/a=b:c", "/données/日本"], ["/a,U", '/a"b', "/a\\b", "a", "/a\n"]),
        (Alphabet.USER, ["", "1000:1000", ":5", "www-data", "host$"], ["a,b", "a b", "a:b:c", "--user=0", "a\0"]),
        (Alphabet.DRIVER, ["local", "vieux/sshfs:latest"], ["local,o=bind", "../a", ""]),
        (Alphabet.VARIABLE, ["A", "a.b-c"], ["", "A=B", " A", "A\n"]),
        (
            Alphabet.IMAGE,
            ["alpine", "[::1]:5000/a/b:1", f"r.example:443/a_b@sha256:{'0' * 64}"],
            ["a/../../containers", "dir:/etc", "docker://a", "a?force=1", "a#b", "a%2f", "-a"],
        ),
        (
            Alphabet.IMAGE,
            ["localhost:5000/a", "my_registry/a__b/c-d:_1.2-rc", f"a:1@sha256:{'0' * 64}", f"sha256:{'0' * 64}"],
            ["dir:etc/a", "docker-archive:var/a.tar", "oci:srv/a:1", "docker-daemon:a:1", "containers-storage:[a@b]c"],
        ),
    ],
)
def test_each_character_allowlist_accepts_only_ordinary_strings(
    alphabet: Alphabet, allowed: list[str], rejected: list[str]
) -> None:
    assert [text for text in allowed + rejected if alphabet.allows(text)] == allowed


def test_an_allowed_mount_path_stays_one_field_of_a_mount_option() -> None:
    """Podman reads the option as a CSV record."""
    rng = Random(0)
    paths = ["/" + "".join(rng.choices('ab /=,"\\\n\r\t;é', k=rng.randrange(6))) for _ in range(3_000)]
    allowed = list(filter(Alphabet.MOUNT_PATH.allows, paths))
    assert 500 < len(allowed) < 2_500
    for path in allowed:
        assert list(csv.reader([f"type=volume,target={path}"], strict=True)) == [["type=volume", f"target={path}"]]


@pytest.mark.parametrize(
    "keys",
    [
        "volumes: ['v:/x,volume-opt=device=/etc']",
        "volumes: [{source: '/srv/a,b', target: /x}]",
        "services: {db: {image: redis, volumes: ['v:/x,U']}}",
        "volumes: [{name: v, driver: 'local,o=bind'}]",
        "user: 'a,b'",
    ],
)
def test_lint_reports_a_string_with_disallowed_characters(keys: str) -> None:
    (error,) = lint_pipeline(f"name: a\nimage: alpine\nrun: make\n{keys}", actions=None).errors
    assert "," in error.message


@pytest.mark.parametrize("image", ["a,b", "a:", "a/../b", "https://registry.example.org/a", "dir:etc/a"])
@pytest.mark.parametrize("keys", ["image: 'IMAGE'", "image: alpine\nservices: {db: {image: 'IMAGE'}}"])
def test_lint_reports_an_image_that_an_agent_would_refuse(keys: str, image: str) -> None:
    found = lint_pipeline(f"name: a\nrun: make\n{keys.replace('IMAGE', image)}", actions=None)
    assert [one.code for one in found.errors] == ["bad-image"]


@pytest.mark.parametrize(
    "change",
    [
        {"contexts": (replace(TASK.contexts[0], image="a,b"),)},
        {"contexts": (replace(TASK.contexts[0], mounts=(Mount(kind="volume", source="v", target="/a,b"),)),)},
        {"contexts": (replace(TASK.contexts[0], mounts=(Mount(kind="bind", source="/a,b", target="/x"),)),)},
        {"contexts": (replace(TASK.contexts[0], networks=(Attachment(network="n", aliases=("a,b",)),)),)},
        {"body": with_steps(TASK.body, lambda step: replace(step, user="a,b"))},
        {"body": with_steps(TASK.body, lambda step: replace(step, env={"a,b=": ""}))},
        {"services": (Service(name="a,b", image="redis"),)},
        {"services": (Service(name="db", image="redis", mounts=(Mount(kind="volume", source="a,b", target="/x"),)),)},
    ],
)
def test_a_plan_that_bypassed_the_planner_is_checked_again(change: dict) -> None:
    assert list(problems_of(TASK, [Volume(name="v")])) == []
    (problem,) = problems_of(replace(TASK, **change))
    assert "a,b" in problem
