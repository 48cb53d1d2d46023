"""Script injection tests: real shells run random scripts with hostile values.

No value that the planner accepts may start a command.
"""

import json
import shutil
import subprocess
from pathlib import Path
from random import Random

import pytest

from pistage.core.definition import build_plan
from pistage.errors import PistageError

SCRIPTS = 150
#: Lines that can mislead a parser about the quoting of the code that follows.
BEFORE = [
    "",
    "# it's\n",
    "(true)#it's\n",
    "echo a\\ #'\n'\n",
    "echo $(true)#'\n'\n",
    "echo ${x:-a #'\n'}\n",
    "echo `true # it's`\n",
    'echo "${x:-it\'s}" # \'}"\n',
    "echo $'it\\'s' # '\n",
    "cat <<END\n\tEND\nit's\nEND\n",
    "cat <<-'END'\nit's\n\tEND\n",
    'echo "$(case a in a) echo \'"\';; esac)"\n',
]
#: `@` is the placeholder for the value.
COMMANDS = [
    "echo @",
    "echo '@'",
    'echo "@"',
    "echo $'@'",
    "A=@ true",
    "A='@' true",
    'A="@" true',
    ">out A=@ true",
    "echo $((@ + 1))",
    "echo $[@]",
    'echo "${x:-@}"',
    "echo \"${x:-'@'}\"",
    "true # @",
    "cat <<END\n@\nEND",
    "cat <<END\n\tEND\n@\nEND",
    "sh <<END\nA=@ true\nEND",
    "sh -c 'echo @'",
    "sh -c 'if true; then (A=@ true); fi'",
    "sh 2>&1 -c 'echo @'",
    "${SH:-sh} -c 'echo @'",
    f"env {'A=b ' * 300}sh -c 'echo @'",
    'eval "echo @"',
]
#: `@` is the placeholder for a command.
AROUND = ["@", "(@\n)", 'echo "$(@\n)"', "echo `@\n`", "case a in a) @\nesac", "case a in (a) @\nesac", "f() { @\n}; f"]
VALUES = [
    "x hit",
    "x;hit",
    "x\nhit\n",
    "$(hit)",
    "`hit`",
    "';hit;'",
    '";hit;"',
    "x[$(hit)]",
    "\\';hit;#",
    "x\nEND\nhit",
]


def random_script(rng: Random) -> str:
    script = rng.choice(COMMANDS).replace("@", rng.choice(["{{ .v }}", "{{ .v | q }}", "{{ .v | tojson }}"]))
    for _ in range(rng.randrange(3)):
        script = rng.choice(AROUND).replace("@", script)
    return rng.choice(BEFORE) + script


def planned(script: str, value: str) -> str | None:
    """Return the script rendered with a value from a user with the runner role, or None if the planner rejects it."""
    text = json.dumps({"name": "a", "image": "i", "uses": {"main": [{"run": script}]}})
    try:
        plan = build_plan(text, actions=lambda _: None, parameters={"v": value}, foreign=["v"]).plan
    except PistageError as error:
        codes = {one["code"] for one in error.details["findings"] if one["severity"] == "error"}
    else:
        return next(plan.tasks[0].steps()).script
    assert codes <= {"shell-syntax", "quoted-twice"}, script
    return None


def hits(shell: str, script: str, directory: Path) -> bool:
    """Return whether the script starts the command `hit`, which occurs only in the hostile values."""
    (directory / "hit").write_text("#!/bin/sh\n: >was-hit\n")
    (directory / "hit").chmod(0o755)
    (directory / "was-hit").unlink(missing_ok=True)
    env = {"PATH": f"{directory}:/usr/bin:/bin"}
    subprocess.run([shell, "-c", script], cwd=directory, env=env, input=b"", capture_output=True, check=False)
    return (directory / "was-hit").exists()


@pytest.fixture(params=["sh", "bash"])
def shell(request: pytest.FixtureRequest) -> str:
    return shutil.which(request.param) or pytest.skip(f"needs {request.param}")


def test_injection_check_detects_an_injected_command(shell: str, tmp_path: Path) -> None:
    assert [hits(shell, script, tmp_path) for script in ("echo x;hit", "echo 'x;hit'")] == [True, False]


@pytest.mark.parametrize("seed", range(2))
def test_no_accepted_value_starts_a_command(shell: str, seed: int, tmp_path: Path) -> None:
    rng = Random(seed)
    scripts = [planned(random_script(rng), value) for _ in range(SCRIPTS) for value in rng.sample(VALUES, 3)]
    accepted = [script for script in scripts if script is not None]
    assert len(accepted) > SCRIPTS // 4
    assert [script for script in accepted if hits(shell, script, tmp_path)] == []


@pytest.mark.parametrize(
    "script", ['echo "true @" | sh', "echo true @ |\n/bin/sh -e", "printf 'true %s' '@' | cat | sh"]
)
def test_no_value_starts_a_command_through_a_pipe_into_a_shell(script: str, tmp_path: Path) -> None:
    texts = [script.replace("@", printed) for printed in ("{{ .v }}", "{{ .v | q }}")]
    accepted = [one for text in texts for value in VALUES if (one := planned(text, value)) is not None]
    assert [one for one in accepted if hits("sh", one, tmp_path)] == []
    assert planned(texts[0], "v1.2")


@pytest.mark.parametrize("script", ['echo "@" | sha256sum', 'echo "@" || sh', 'echo "@"\ntrue | sh', 'curl "@" | sh'])
def test_a_quoted_value_that_no_shell_reads_is_accepted(script: str) -> None:
    assert planned(script.replace("@", "{{ .v }}"), "a&b;c") is not None


@pytest.mark.parametrize(
    "value", ["dist/a-1.2.tar.gz", "v1.2.3+b~4", "https://a.example/b%20c#d", "é@a.example", "東京"]
)
def test_an_ordinary_value_is_accepted_everywhere(value: str) -> None:
    rng = Random(value)
    scripts = [random_script(rng).replace(" | q", "") for _ in range(SCRIPTS)]  # `q` is refused inside quotes
    assert [script for script in scripts if planned(script, value) is None] == []


def test_an_accepted_value_arrives_as_literal_text_in_one_word(shell: str, tmp_path: Path) -> None:
    (tmp_path / "ab").touch()
    places = ["@", "'@'", '"@"', "{{ .v | q }}", '"$(printf %s "@")"', '"$(cat <<END\n@\nEND\n)"']
    commands = [f"printf '<%s>' {place}" for place in places]
    commands += ["sh -c 'printf \"<%s>\" @'", "sh -c \"printf '<%s>' {{ .v | q }}\"", "eval \"printf '<%s>' '@'\""]
    values = ["a b", "a*", "a?", "a[b]", "{a,b}", "~", "#a", "$HOME", "a\\b", "it's", 'a"b', "a(b", "a=b:c/d"]
    planned_for = [(planned(one.replace("@", "{{ .v }}"), value), value) for one in commands for value in values]
    accepted = [(script, value) for script, value in planned_for if script is not None]
    assert len(accepted) > len(planned_for) // 2
    whole = "".join(f"{script}\necho\n" for script, _ in accepted)
    printed = subprocess.run([shell, "-c", whole], cwd=tmp_path, capture_output=True, text=True, check=True).stdout
    assert printed.splitlines() == [f"<{value}>" for _, value in accepted]
