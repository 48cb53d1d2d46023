"""Tests of scripts that reach their shell in a file or a variable, against the same shell's `-c`."""

import os
import re
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest

from pistage.agent.runtimes.common.contract import StepCommand
from pistage.agent.runtimes.common.script_files import SCRIPT_ARGV, script_variables
from pistage.core.model import State
from pistage.core.plans.plan import StepSecret
from pistage.wire import Assign
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent

SCRIPTS = (
    "",
    "# a comment",
    'echo "$0|$#|$-|${BASH_SOURCE:-}|$(dirname "$0")|$?"; cat; env | grep -c PISTAGE',
    "echo a; return 3; echo b",
    "echo early\nfi",
    "false; echo never",
    "false && true",
    "trap 'echo left with $?' EXIT; exit 4",
    "echo $LINENO\necho $LINENO",
    "cat <<END\n'a' \\$b é\nEND",
    "alias greet='echo hello'\ngreet",
    "exec 9>&1; echo a >&9",
    "no-such-command",
    "trap 'echo ERR; exit 0' ERR; ! echo found",
    "trap 'echo rollback' ERR; [ -f nothing ] && echo never",
    "set +e; trap 'echo ERR' ERR; false",
)


@pytest.mark.parametrize("shell", ["sh", "bash", pytest.param("busybox", marks=pytest.mark.engine)])
def test_script_in_a_variable_behaves_as_with_option_c(shell: str, tmp_path: Path) -> None:
    def outcome_of(words: tuple[str, ...], env: Mapping[str, str]) -> tuple[int, bytes]:
        done = subprocess.run(
            words,
            executable=shutil.which(shell),
            env={"PATH": os.environ["PATH"], **env},
            cwd=tmp_path,
            input=b"input",
            capture_output=True,
            check=False,
        )
        return done.returncode, done.stdout

    for text in SCRIPTS:
        env = script_variables(StepCommand(key="1", script=text))
        assert outcome_of(SCRIPT_ARGV, env) == outcome_of(("/bin/sh", "-ec", text), {}), text


@pytest.mark.parametrize("runtime", ["host", "sandbox"])
async def test_script_for_another_shell_stays_in_memory_if_the_step_has_secrets(
    master: FakeMaster, start_agent: StartAgent, monkeypatch: pytest.MonkeyPatch, runtime: str
) -> None:
    async def fetch(_: Assign) -> Mapping[str, str]:
        return {"key": "value-of-the-key"}

    monkeypatch.setattr("pistage.agent.service.secret_fetcher", lambda *_: fetch)
    await start_agent(runtime)
    text = 'realpath "$0"; basename "$0"; grep -c basename "$0"'
    end = await master.run(task(script(text, shell=("sh", "-e"), secrets=(StepSecret(name="key", variable="KEY"),))))
    assert end.result.state is State.SUCCEEDED, end.result.reason
    # conda's builds of Python lack `memfd_create`, and use a file without a name in shared memory.
    file = rb"/memfd:step" if hasattr(os, "memfd_create") else rb"/dev/shm/#\d+"
    assert re.fullmatch(file + rb" \(deleted\)\nscript\n1\n", master.stdout(end.attempt_id))
