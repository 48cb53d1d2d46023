"""Tests the error about a step inside a script, with the shell as the oracle."""

import re
import subprocess
import textwrap

import pytest

from tests.support.core.definition.damage import evaluate


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("make", ""),
        ("# it's a comment", ""),
        ("echo \"it's\" 'a \" quote'", ""),
        ("cat <<END\nit's data\n- run: x\nEND", ""),
        ("echo $((1 << 2))", ""),
        ("cat <<END", "END"),
        ("cat <<''", ""),
        ('cat <<""\ndata\n', ""),
        ("cat <<A <<B\nA", "B"),
        ("cat <<'END' | sort", "END"),
        ("# it's data\necho '", "'"),
        ("echo \"it's\"\necho '", "'"),
        ('echo "', '"'),
        ("echo \\", ""),
    ],
)
@pytest.mark.parametrize("line", ["- run: make", "- name: Test"])
def test_a_step_in_a_script_is_an_error_only_if_the_shell_would_run_it(before: str, after: str, line: str) -> None:
    script = f"{before}\n{line}\n{after}\ntrue\n"
    shell = subprocess.run(["/bin/sh", "-c", script], env={"PATH": ""}, capture_output=True, text=True, check=False)
    is_command = re.search(" -: .*(not found|No such file)", shell.stderr) is not None
    result = evaluate("image: i\nrun: |\n" + textwrap.indent(script, "  "))
    assert (result is None) == is_command
    assert result is None or not result.warnings
