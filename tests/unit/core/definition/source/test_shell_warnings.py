"""Tests of diagnostics for commands that the shell or YAML interprets differently than they appear."""

import pytest

from pistage.core.definition import lint_pipeline


def codes(run: str) -> set[str]:
    return {finding.code for finding in lint_pipeline(f"name: W\nimage: a\nrun: {run}\n", actions=None).findings}


@pytest.mark.parametrize(
    ("run", "code"),
    [
        ("make\n  make test", "joined-lines"),
        ("cd src\n  make\n  make test", "joined-lines"),
        ('echo "a #b"', "cut-command"),
        ("echo it's # fine", "cut-command"),
        ('echo "{{ .a | q }}"', "quoted-twice"),
        ("echo {{ .a | q }} 'and {{ .a | q }}'", "quoted-twice"),
        ("echo\u00a0hi", "odd-character"),
        ("ls \u2014all", "odd-character"),
        ("git commit -m \u201cfix it\u201d", "odd-character"),
    ],
)
def test_a_misleading_shell_command_is_reported(run: str, code: str) -> None:
    assert codes(run) == {code}


@pytest.mark.parametrize(
    "run",
    [
        "docker run\n  --rm\n  -it busybox",
        "make &&\n  make test\n  | tee log",
        "|\n  make\n  make test",
        ">\n  docker run\n  busybox",
        "echo hi  # says hi",
        "echo \u2014 caf\u00e9 \u4f60\u597d",
        "|\n  echo 'a #b'",
        'echo "it\'s" {{ .a | q }}',
        'ssh host "rm {{ .a | q }}"',
        "echo 'a\u00a0b'",
    ],
)
def test_an_unambiguous_shell_command_gets_no_warning(run: str) -> None:
    assert codes(run) == set()


@pytest.mark.parametrize(
    ("run", "advice", "repaired"),
    [
        ("pytest\n  tests/unit", "run: >", ">\n  pytest\n  tests/unit"),
        ("|\n  #!/bin/bash\n  make", "shell: bash", "|\n  #!/bin/bash\n  make\nshell: bash"),
    ],
)
def test_the_hint_has_a_repair_that_keeps_the_meaning(run: str, advice: str, repaired: str) -> None:
    (error,) = lint_pipeline(f"name: W\nimage: a\nrun: {run}\n", actions=None).errors
    assert advice in (error.hint or "")
    assert codes(repaired) == set()
