"""Tests of scripts imported from GitHub Actions, run in a real bash.

An imported script must print the same output as the original with the values pasted in, which is how GitHub runs it.
"""

import json
import os
import subprocess
from random import Random

import pytest

from tests.support.importers.imports import what_runs, workflow

LINES = [
    "echo X",
    "echo aXb 'X' \"X\"",
    "echo \"it's X\" 'say \"X' \\'X",
    "echo \"$(echo 'X' \"X\")\" `echo 'X'`",
    "# it's X\necho ${#A} 'X'",
    "cat <<END\n'X'\nEND\necho 'X'",
    "cat <<-'END'\nX $A\n\tEND",
    "echo $'\\'X'",
    "A=X; echo $A",
    "printf '[%s]' X; echo '\\' X",
    "cat <<<'X'; echo '$' 'X'",
]
VALUES = ["1.2", "a", "", "-f b", "--x=y", "a;echo b", "$A", "'q r'", "*", "~"]


def bash(script: str, env: dict[str, str]) -> str:
    env = {"PATH": os.environ["PATH"], "A": "set", **env}
    return subprocess.run(
        ["bash", "-c", script], env=env, capture_output=True, text=True, check=False, cwd="/proc/self/ns"
    ).stdout


@pytest.mark.parametrize("seed", range(30))
def test_matrix_value_behaves_as_if_pasted_into_the_script(seed: int) -> None:
    random = Random(seed)
    script = "\n".join(random.sample(LINES, 2))
    values = random.sample(VALUES[: random.choice([3, 5, 10])], 2)
    step = json.dumps({"run": script.replace("X", "${{ matrix.v }}")})
    jobs = what_runs(workflow(step, f"strategy: {{matrix: {{v: {json.dumps(values)}}}}},"))
    for value, (made,) in zip(values, jobs.values(), strict=True):
        assert bash(made.script or "", dict(made.env)) == bash(script.replace("X", value), {}), made.script
