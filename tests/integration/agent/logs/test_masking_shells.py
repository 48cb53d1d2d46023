"""Tests that secrets are masked in the forms that real shells print in traces and quoted strings."""

import subprocess

import pytest

from tests.support.agent.masking import SECRET, masked


@pytest.mark.parametrize("shell", ["sh -xc", "bash -xc", pytest.param("busybox sh -xc", marks=pytest.mark.busybox)])
def test_a_secret_is_masked_in_the_trace_of_a_shell(shell: str) -> None:
    plain = SECRET.replace("ö", "o") + ",x"  # some shells print non-ASCII letters as numeric escapes
    done = subprocess.run([*shell.split(), ': "$1"', "-", plain], capture_output=True, check=True)
    assert masked([plain], [done.stderr]).strip().strip(b"+ :'") == b"***"


def test_shell_quoted_secret_is_masked() -> None:
    plain = SECRET.replace("ö", "o") + ",x"
    done = subprocess.run(["bash", "-c", 'printf %q "$1"', "-", plain], capture_output=True, check=True)
    assert masked([plain], [done.stdout]) == b"***"
