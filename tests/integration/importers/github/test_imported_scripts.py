"""Tests of scripts imported from GitHub Actions, run in a real bash.

An imported script must print the same output as the original with the values pasted in, which is how GitHub runs it.
"""

import json
import os
import subprocess
from pathlib import Path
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


@pytest.mark.parametrize("is_clone", [True, False])
def test_checkout_with_a_path_moves_no_files_that_replace_the_checkout(tmp_path: Path, is_clone: bool) -> None:
    prepare, _ = what_runs(workflow("{uses: actions/checkout@v4, with: {path: app}}"))["a"]
    (mounted := tmp_path / "mounted").mkdir()
    (mounted / "own").touch()
    if is_clone:
        subprocess.run(["git", "init", "-q", mounted], check=True)
    env = {"PATH": os.environ["PATH"], "RUNNER_TEMP": str(tmp_path)}
    ended = subprocess.run(["sh", "-ec", prepare.script or ""], cwd=mounted, env=env, capture_output=True, check=False)
    assert (ended.returncode, b"no mount" in ended.stderr, (mounted / "own").exists()) == (1, True, True)
