"""Tests of guarantees that hold for every importer of other CI tools' pipeline files.

The converted file passes `lint` or has a `todo` key that marks what must be ported by hand. Its size is bounded, and
strings are preserved.
"""

import json
from random import Random
from typing import Any

import pytest

from pistage.core.definition import lint_pipeline
from pistage.core.values.nodes import text_values
from pistage.errors import Code, PistageError
from pistage.importers.conversion import escaped, has_command, has_word, read_foreign
from pistage.importers.crontab import CronMachine
from pistage.importers.diagnostics import check_import
from pistage.importers.importing import import_foreign_file
from pistage.importers.writer import yaml_of
from tests.support.core.definition.documents import only_step
from tests.support.core.definition.foreign_files import CRONTAB, GITHUB, GITLAB
from tests.support.importers.imports import converted, workflow

PIECES = [
    *"{}[]'\"\\#:,-%$ \t\n.*!&|()a0/é\x85\x1b\u2028",
    "{{",
    "{% if",
    "{% endraw %}",
    "${{",
    "}}",
    "on",
    "3.10",
    ": ",
]
KEYS = "if env with uses run shell needs outputs services container strategy matrix include environment name rules"
KEYS += (
    " only cache when image variables parallel extends inherit continue-on-error ports options path key dependencies"
)


def _text(random: Random) -> str:
    return "".join(random.choices(PIECES, k=random.randrange(8)))


def _places(value: Any) -> list[tuple[Any, Any]]:
    keys = list(value) if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ()
    return [place for key in keys for place in ((value, key), *_places(value[key]))]


def mutated(text: str, random: Random) -> str:
    """Return the file with a few values removed, copied, truncated or replaced, or with extra keys."""
    document = text_values(read_foreign(text))
    for _ in range(random.randint(1, 3)):
        (owner, key), (other, at) = random.choices(_places(document), k=2)
        value = random.choice([json.loads(json.dumps(other[at]))] * 4 + [None, True, 1.5, [], {}, _text(random)])
        if isinstance(owner[key], str) and random.random() < 0.3:
            cut = random.randint(0, len(owner[key]))
            value = owner[key][:cut] + _text(random) + owner[key][cut + random.randrange(3) :]
        owner[random.choice(KEYS.split()) if isinstance(owner, dict) and random.random() < 0.4 else key] = value
    return json.dumps(document)


def check(text: str) -> None:
    try:
        files = import_foreign_file(text, "ci.yml", read={}.get, machine=CronMachine())
    except PistageError as error:
        assert error.code is Code.INVALID
        return
    for one in files:
        codes = {error.code for error in lint_pipeline(one.text, actions=None).errors}
        assert ("todo" in codes) is bool(codes) is any(remark.kind == "todo" for remark in one.remarks), one.text


@pytest.mark.parametrize("seed", range(30))
def test_a_mutated_file_passes_lint_or_has_a_todo(seed: int) -> None:
    random = Random(seed)
    check(mutated(GITHUB, random))
    check(mutated(GITLAB, random))
    cut = random.randrange(len(CRONTAB))
    check(CRONTAB[:cut] + _text(random) + CRONTAB[cut:])


@pytest.mark.parametrize("text", [GITHUB, GITLAB, CRONTAB], ids=["GitHub", "GitLab", "crontab"])
def test_converted_sample_files_have_no_diagnostics(text: str) -> None:
    assert lint_pipeline(converted(text).text, actions=None).findings == ()


def test_random_strings_survive_conversion() -> None:
    random = Random(0)
    for _ in range(150):
        text = _text(random) + random.choice(["", "a\n  \n\tb\n"]) + _text(random)
        draft = {
            "name": "a",
            "tasks": {"a": {"steps": [{"env": {"A": escaped(text), "B": "b" * random.choice([1, 99])}, "run": "x"}]}},
        }
        assert only_step(yaml_of(draft, [text])).env["A"] == text


@pytest.mark.parametrize(
    "text",
    [
        workflow(job=f"strategy: {{matrix: {json.dumps({f'n{n}': list(range(10)) for n in range(10)})}}},"),
        "".join(f".j{n}: {{extends: [{', '.join([f'.j{n + 1}'] * 9)}]}}\n" for n in range(10)) + ".j10: {script: x}",
        "".join(f"j{n}: {{script: [{f'!reference [j{n + 1}, script], ' * 9}]}}\n" for n in range(20))
        + "j20: {script: x}",
        f"a: {{script: x, variables: {json.dumps({f'V{n}': f'$V{n + 1}' * 9 for n in range(15)})}}}",
    ],
    ids=["matrix", "extends", "references", "variables"],
)
def test_small_file_that_expands_hugely_is_rejected(text: str) -> None:
    assert "too large" in converted(text).text


@pytest.mark.parametrize(
    ("script", "is_command", "is_word"),
    [
        ("if ! docker info; then x; fi", True, True),
        ("timeout 300 docker run x", True, True),
        ("ls | xargs -n1 /usr/bin/docker rm", True, True),
        ('bash -c "docker ps"', True, True),
        ('echo "$(docker ps)"', True, True),
        ("retry --times 3 docker pull x", False, True),
        ("echo docker; cd docker; ./docker/x; make --docker  \n# docker", False, False),
        ("ssh host 'cd x && docker ps'", False, False),
    ],
)
def test_program_is_found_behind_wrappers(script: str, is_command: bool, is_word: bool) -> None:
    assert (has_command(script, "docker"), has_word(script, "docker")) == (is_command, is_word)


def test_lint_of_another_tools_file_reports_what_an_import_would_change() -> None:
    found = lint_pipeline(
        workflow("{uses: a/b@v1}, {uses: codecov/codecov-action@v5}"), actions=None, check_import=check_import
    ).findings
    assert "pistage import" in (found[0].hint or "")
    assert any(one.code == "todo" and "'a/b': actions are not run" in one.message for one in found)
    assert any(one.code == "dropped" and "codecov" in one.message for one in found)
