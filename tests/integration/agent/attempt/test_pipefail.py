"""Tests of `pipefail` against real shells."""

import os
import random
import shutil
import subprocess
from pathlib import Path

import pytest

from pistage.agent.attempt.compat import is_wrapped, script_of
from pistage.agent.attempt.pipefail import prelude_of
from pistage.agent.runtimes.common.contract import StepCommand
from pistage.agent.runtimes.common.script_files import SCRIPT_ARGV, script_variables
from pistage.core.model import State
from pistage.core.plans.pipes import pipes_of
from tests.support.agent.fake_master import FakeMaster, task
from tests.support.agent.fixtures import StartAgent
from tests.support.cases import each
from tests.support.core.definition.documents import only_step

pytestmark = pytest.mark.real_clock("the agent runs steps as real processes")

#: Where dash and Bash differ by default.
LIKE_DASH = (
    r"echo 'a\nb' '\0101'; echo -n c; echo; echo 'd\c' e; echo -e f",
    "IFS=:; echo a b; echo {1,2} a{b,c}",
    'UID=5 EUID=6 GROUPS=7; SECONDS=x RANDOM=y; echo "$UID $EUID $GROUPS $SECONDS $RANDOM"',
    'echo "${UID-none} ${GROUPS-none} ${RANDOM-none} $SECONDS $#"; env | grep -c "^PISTAGE\\|UID" || true',
    "x=$(false; echo never); echo never",
    "export A=b; export -p | grep ' A=' | cut -c1-9",
    "set -u; echo; trap 'echo left with $?' EXIT; exit 4",
    "alias greet='echo hello'\ngreet; echo() { printf own; }; echo",
)


def outcome_of(script: str, key: str = "", shell: str = "dash", **env: str) -> tuple[int, str, str]:
    """Plan a step, and run it as an agent does, with `shell` as /bin/sh."""
    indented = "".join(f"  {line}\n" for line in script.split("\n"))
    step = only_step(f"name: a\nimage: i\n{key}\nrun: |-\n{indented}")
    prelude = prelude_of(script) if step.has_pipefail and not is_wrapped(step) else ""
    variables = script_variables(StepCommand(key="1", script=script_of(step), prelude=prelude))
    variables |= {"PATH": os.environ["PATH"], **env}
    done = subprocess.run(
        SCRIPT_ARGV, executable=shutil.which(shell), env=variables, capture_output=True, text=True, check=False
    )
    return done.returncode, done.stdout, done.stderr


@each("shell", ["dash", "bash"])
@each(
    ("key", "of_pipe", "of_command"),
    [
        ("", 3, 3),
        ("shell: sh", 3, 3),
        ("shell: dash -u", 3, 3),
        ("shell: sh -euo pipefail", 3, 3),
        ("shell: bash --noprofile -x", 3, 3),
        ("compat: gitlab", 3, 3),
        ("shell: sh +o pipefail", 0, 3),
        ("shell: bash +e", 0, 0),
        ("shell: bash +o errexit", 0, 0),
    ],
)
def test_failure_ends_the_script_unless_it_is_turned_off(shell: str, key: str, of_pipe: int, of_command: int) -> None:
    assert outcome_of("(exit 3) | cat; true", key, shell)[0] == of_pipe
    assert outcome_of("(exit 3); true", key, shell)[0] == of_command
    assert outcome_of("set +o pipefail; (exit 3) | cat", key.replace("sh +o pipefail", "sh"), shell)[0] == 0


@each("key", ["", "shell: dash"])
@each("script", LIKE_DASH)
def test_bash_in_the_place_of_dash_behaves_like_dash(script: str, key: str) -> None:
    env = {"PATH": os.environ["PATH"], "SECONDS": "30"}
    expected = subprocess.run(["dash", "-ec", script], env=env, capture_output=True, text=True, check=False)
    assert outcome_of(f"true | true; {script}", key, **env)[:2] == (expected.returncode, expected.stdout)


@each("key", ["", "shell: dash"])
def test_error_has_the_line_of_the_script(key: str) -> None:
    assert "2: no-such-command" in outcome_of("true | true\nno-such-command", key)[2]


def test_pipe_in_a_sourced_file_counts(tmp_path: Path) -> None:
    (tmp_path / "lib.sh").write_text("check() { (exit 3) | cat; }")
    assert outcome_of(f". {tmp_path}/lib.sh; check")[0] == 3


def test_without_any_pipefail_only_a_script_with_a_pipe_fails_and_its_advice_works() -> None:
    def without_bash(script: str) -> subprocess.CompletedProcess[str]:
        lacking = "command() { return 1; }; "  # neither the option nor Bash is found
        code = lacking + prelude_of(script) + script
        return subprocess.run(["dash", "-ec", code], capture_output=True, text=True, check=False)

    refused = without_bash("echo ran | cat")
    assert (refused.returncode, refused.stdout, "'shell: sh +o pipefail'" in refused.stderr) == (2, "", True)
    assert without_bash('eval "echo ran"').stdout == "ran\n"
    assert outcome_of("echo ran | cat; echo ${BASH_VERSION-}", "shell: dash +o pipefail")[:2] == (0, "ran\n\n")


@pytest.mark.parametrize("seed", range(2))
def test_accepted_script_that_passes_prints_the_same_as_without_pipefail(seed: int) -> None:
    """Bash is the oracle. `yes` never ends, so a command that stops reading always kills it."""
    rng = random.Random(seed)
    pipes = ("yes | head -n 1 >/dev/null", "yes | grep -q y", "yes | sed -n 1q", "echo y | grep y >/dev/null", "true")
    frames = (
        "if %s; then echo a; else echo b; fi",
        "if true; then %s; fi",
        "{ %s; } && echo c",
        "{ %s; } || echo d",
        "( %s )",
        "{ %s; } || true",
        "x=$( %s )",
        "f() { %s; }; f",
        "case a in a | b) %s ;; esac",
        "for x in 1; do %s; done",
        "echo e; %s",
    )
    for _ in range(25):
        script = rng.choice(pipes)
        for frame in rng.sample(frames, 3):
            script = frame % script
        plain, checked = (
            subprocess.run(["bash", "--posix", "-e", *option, "-c", script], capture_output=True, check=False)
            for option in ((), ("-o", "pipefail"))
        )
        if checked.returncode == 0 and checked.stdout != plain.stdout:
            assert pipes_of(script).in_condition is not None, script


async def test_hooks_have_pipefail_and_exit_code_141_is_explained(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("host")
    step = only_step("name: a\nimage: i\ntasks: {a: [{run: yes | head -n 1, on: {failed: false | cat; echo never}}]}")
    end = await master.run(task(step))
    assert (end.result.state, end.result.exit_code, master.stdout(end.attempt_id)) == (State.FAILED, 141, b"y\n")
    assert "stopped reading a pipe early" in end.result.reason
