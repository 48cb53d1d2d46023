"""Tests of the troubleshooting hints that an agent adds when a step fails because a file is missing.

A hint appears only if the step's logs and the pipeline's other steps and mounts provide evidence for it.
"""

from dataclasses import replace

import pytest

from pistage.agent.attempt.hints import of_missing_file
from pistage.core.plans.git import Checkout
from pistage.core.plans.plan import Mount
from tests.support.agent.fake_master import script, task

BUILD = script("go build -o out/app . && echo ok >notes.txt")


def hint(last_words: str, *, contexts: tuple[str, str] = ("c1", "c2"), mounts: tuple[Mount, ...] = ()) -> str:
    steps = [replace(BUILD, context=contexts[0]), script("x", id="2", context=contexts[1])]
    made = task(*steps)
    made = replace(made, contexts=tuple(replace(context, mounts=mounts) for context in made.contexts))
    return of_missing_file(made, steps[1], last_words)


@pytest.mark.parametrize(
    ("last_words", "name"),
    [
        ("cat: notes.txt: No such file or directory\n", "notes.txt"),
        ("cat: can't open 'notes.txt': No such file or directory\n", "notes.txt"),
        ("/bin/sh: ./out/app: not found\n", "app"),
        ("bash: line 1: ./out/app: No such file or directory\n", "app"),
        ("python3: can't open file '/workspace/notes.txt': [Errno 2] No such file or directory\n", "notes.txt"),
        ("FileNotFoundError: [Errno 2] No such file or directory: 'notes.txt'\n", "notes.txt"),
        ("Error: Cannot find module '/workspace/out/app'\n", "app"),
    ],
)
def test_a_hint_names_the_step_that_made_the_missing_file(last_words: str, name: str) -> None:
    assert hint(last_words).startswith(f"step 1 mentions {name}, but ran in another container")
    assert hint(last_words, contexts=("c1", "c1")) == ""
    volume = Mount(kind="volume", source="work", target="/workspace")
    assert hint(last_words, mounts=(volume,)) == ""


def test_hint_suggests_a_shared_workspace() -> None:
    assert hint("cat: notes.txt: No such file or directory\n").endswith("or write `workspace: shared`")
    steps = [BUILD, script("x", id="2", context="c2")]
    shared = task(*steps, shares_workspace=True)
    assert of_missing_file(shared, steps[1], "cat: notes.txt: No such file or directory\n") == ""


@pytest.mark.parametrize(
    "last_words",
    [
        "",
        "boom\n",
        "cat: other.txt: No such file or directory\n",
        "cat: /etc/notes.txt: No such file or directory\n",
        "sh: go: not found\n",
        "cat: .: No such file or directory\n",
    ],
)
def test_no_hint_is_given_without_evidence(last_words: str) -> None:
    assert hint(last_words) == ""


def test_hint_suggests_mounting_a_missing_host_path() -> None:
    said = "/bin/sh: 1: /opt/jobs/backup.sh: not found\n"
    assert hint(said) == "if /opt/jobs is a directory of your machine, mount it with 'volumes' or --mount"
    assert hint(said, mounts=(Mount(kind="bind", source="/opt", target="/opt"),)) == ""


def test_hint_for_a_first_step_explains_the_empty_workspace() -> None:
    step = script("./build.sh")
    said = "/bin/sh: 1: ./build.sh: not found\n"
    assert of_missing_file(task(step), step, said).startswith("/workspace starts empty")
    assert of_missing_file(task(step), step, said).endswith("--mount .:/src) and write workdir: /src")
    assert of_missing_file(task(step, checkout=Checkout()), step, said) == ""
    own = replace(step, workdir="/src")
    assert of_missing_file(task(own), own, said) == ""


def test_missing_program_is_not_mistaken_for_a_workspace_file() -> None:
    step = script("make")
    said = "[FATAL tini (7)] exec {} failed: No such file or directory\n"
    assert of_missing_file(task(step), step, said.format("/bin/sh")).startswith("its image has no shell")
    assert of_missing_file(task(step), step, said.format("make")) == ""
    assert of_missing_file(task(step), step, said.format("./make")).startswith("/workspace starts empty")
    step = replace(step, script=None, entrypoint=("make", "all"))
    assert of_missing_file(task(step), step, "make: No such file or directory\n") == ""
