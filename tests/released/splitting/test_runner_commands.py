"""Tests of recognizing a script that only passes the files of a job to a test runner."""

from random import Random

import pytest
from pistage.core.splitting.runner_commands import is_runner_command

LIST = '"$PISTAGE_SPLIT"'
ACCEPTED = [
    f"xargs pytest --junitxml=junit.xml <{LIST}",
    f"# The unit tests.\n\nxargs -r -n 500 python3.13 -m pytest \\\n  -k 'a and (b or c)' -m \"$MARK\" < {LIST}\n",
    f"PYTEST_ADDOPTS='-q -ra' uv run --frozen coverage run -m pytest $(cat {LIST}) -v",
    f"tr '\\n' '\\0' <{LIST} | xargs -0 .venv/bin/pytest",
    "cat ${PISTAGE_SPLIT} | xargs pnpm exec jest",
    f"xargs npx jest --reporters=default --reporters=jest-junit --runTestsByPath <{LIST}",
    f"xargs node --experimental-vm-modules node_modules/jest/bin/jest.js <{LIST}",
    f"xargs timeout 10m go run gotest.tools/gotestsum@v1.13.0 --junitfile junit.xml -- <{LIST}",
]
REFUSED = [
    "",
    f"files=$(cat {LIST}); pytest $files && lint $files",
    f"FILES=$(cat {LIST}) pytest",
    f"xargs sh -c 'pytest $@ && lint $@' pytest <{LIST}",
    f"xargs ./test.sh pytest <{LIST}",
    f"xargs python test.py pytest <{LIST}",
    f"xargs npx -c 'jest && bin/jest' <{LIST}",
    f"xargs npx '--call=./test.sh jest' <{LIST}",
    f"RUNNER=bin/pytest xargs ./test.sh <{LIST}",
    f"xargs pytest \\\\\n./lint.sh <{LIST}",
    f"xargs npm test -- <{LIST}",
    *(f"xargs {script} <{LIST}" for script in ("yarn jest", "pnpm jest", "pdm run pytest", "pipenv run pytest")),
    f"xargs vitest <{LIST}",
    f"xargs pytest-and-lint <{LIST}",
    f"xargs gotestsum --raw-command -- ./test.sh <{LIST}",
    f"cat {LIST} | tee files | xargs pytest",
    f'xargs pytest "$(./lint.sh)" <{LIST}',
    f"xargs pytest `./lint.sh` <{LIST}",
    f"# a comment \\\n./lint.sh \\\nxargs pytest <{LIST}",
    f"xargs pytest 'unclosed <{LIST}",
]


@pytest.mark.parametrize("script", ACCEPTED + REFUSED)
def test_only_a_direct_call_of_a_runner_is_accepted(script: str) -> None:
    assert is_runner_command(script) == (script in ACCEPTED)


@pytest.mark.parametrize("operator", ["; ", " && ", " || ", " | ", " & ", "\n", " # a comment \\\n"])
def test_a_second_command_is_refused(operator: str) -> None:
    for script in ACCEPTED:
        assert not is_runner_command(f"{script}{operator}./lint.sh")
        assert not is_runner_command(f"./lint.sh{operator}{script}")


def test_a_damaged_script_raises_no_error_and_needs_a_runner() -> None:
    for rng in map(Random, range(2_000)):
        letters = list(rng.choice(ACCEPTED).replace("test", "tset").replace("jest", "jset"))
        for _ in range(rng.randrange(1, 4)):
            letters.insert(rng.randrange(len(letters)), rng.choice("'\"\\\n #$()\0\r"))
        assert not is_runner_command("".join(letters))
