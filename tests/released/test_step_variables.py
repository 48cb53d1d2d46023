"""Tests that the shell programs around a step's commands do not overwrite the step's variables."""

import re

import pytest

from pistage.agent.shell_programs import load_shell_program

ASSIGNMENT = re.compile(r"(?:^|[;)]) *([a-z_]+)=|\bfor (\w+) in\b|\bread -r ([\w ]+)", re.MULTILINE)


@pytest.mark.parametrize("path", ["runtimes/common/docker_client.sh", "attempt/github_before.sh"])
def test_own_variables_have_a_prefix(path: str) -> None:
    program = load_shell_program(path)
    assigned = [name for groups in ASSIGNMENT.findall(program) for name in "".join(groups).split()]
    used = re.findall(r"\$\{?([a-z]\w*)", program)
    assert assigned and [name for name in assigned + used if not name.startswith("pistage_")] == []
