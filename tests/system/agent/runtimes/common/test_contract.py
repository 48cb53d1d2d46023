"""Contract tests of running steps, which every runtime (Docker, Kubernetes, host and so on) must pass.

They use a real agent and a fake master. A context is the container, or its equivalent, in which a step runs.

Behavior that does not depend on the runtime (conditions, order, hooks) is tested only on `host`, except in the nightly
run.
"""

import asyncio
import hashlib
import random
import re
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from uuid import uuid4

import pytest

from pistage.agent.service import AgentService
from pistage.core.commands import Accepted, StepStarted
from pistage.core.model import State
from pistage.core.plans.plan import Block, FailureClass, Mount, Parameter, Step, Task, When
from pistage.errors import PistageError
from pistage.value import replace
from pistage.wire import Cancel, OutputRefused, ShellTerminal
from tests.support import nightly
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, nothing_left
from tests.support.agent.runtimes.oci import (
    ON_OCI,
    an_oci_agent,
    an_oci_process,
)
from tests.support.agent.shells import read_until
from tests.support.cases import each
from tests.support.kubernetes.agents import all_deleted, settings_in

Start = Callable[[], Awaitable[AgentService]]


@pytest.fixture
def stop_grace() -> float:
    """Return a grace period long enough for a step to exit by itself on a busy machine."""
    return 5.0


@pytest.fixture(
    params=[
        "sandbox",
        "host",
        pytest.param("docker", marks=pytest.mark.engine),
        ON_OCI,
        *nightly.only(pytest.param("oci as a user", marks=pytest.mark.engine)),
        pytest.param("kubernetes", marks=pytest.mark.kubernetes),
    ]
)
async def agent(
    request: pytest.FixtureRequest, start_agent: StartAgent, master: FakeMaster, tmp_path: Path, stop_grace: float
):
    start_agent = partial(start_agent, stop_grace=stop_grace)
    if request.param == "oci as a user":
        async with an_oci_process(master, tmp_path, is_root=False, stop_grace=stop_grace) as process:
            yield process
        return
    if request.param == "oci":
        async with an_oci_agent(start_agent, tmp_path) as agent:
            yield agent
        return
    if request.param == "kubernetes":
        namespace = request.getfixturevalue("restricted")
        agent = await start_agent(**settings_in(namespace))
        yield agent
        await all_deleted(namespace, agent.agent_id, "pods")
        return
    if request.param != "docker":
        yield await start_agent(request.param)
        return
    engine = request.getfixturevalue("engine")
    agent = await start_agent("docker", engine=engine)
    yield agent
    await nothing_left(engine, agent.agent_id)


pytestmark = [pytest.mark.usefixtures("agent")]


async def test_successful_step_reports_its_logs_and_events(master: FakeMaster) -> None:
    end = await master.run(task(script("echo out; echo err >&2")))
    assert end.result.state is State.SUCCEEDED
    assert (master.stdout(end.attempt_id), master.stderr(end.attempt_id)) == (b"out\n", b"err\n")
    kinds = [event.kind for event in master.events]
    assert kinds == ["accepted", "step_started", "step_finished", "finished"]
    master.check_output(end.attempt_id)


async def test_failed_step_reports_its_exit_code(master: FakeMaster) -> None:
    end = await master.run(task(script("exit 7")))
    assert (end.result.state, end.result.failure, end.result.exit_code) == (State.FAILED, FailureClass.FAILURE, 7)
    assert end.result.reason == "step 1: the command ended with exit code 7"


@pytest.mark.by_day("host")
async def test_mount_target_with_a_comma_is_rejected_before_any_step(master: FakeMaster) -> None:
    usual, mount = task(script("true")), Mount(kind="volume", source="v", target="/x,volume-opt=device=/etc")
    end = await master.run(replace(usual, contexts=(replace(usual.contexts[0], mounts=(mount,)),)))
    assert (end.result.failure, end.is_returned) == (FailureClass.REFUSED, False)
    assert "the mount target '/x,volume-opt=device=/etc' is not allowed" in end.result.reason
    assert "step_started" not in [event.kind for event in master.events]


async def test_cpu_and_memory_usage_are_accurate_to_ten_percent(master: FakeMaster) -> None:
    burn = "(ulimit -t 1; exec dd if=/dev/zero of=/dev/null bs=50M) &"
    end = await master.run(task(script(f"{burn} {burn} {burn} wait; sleep 1; times")))
    # The CPU limit counts ticks, which is imprecise on a busy machine, so use the time that the shell reports.
    burnt_s = sum(map(float, re.findall(rb"0m([0-9.]+)s", master.stdout(end.attempt_id))))
    [usage] = [event.usage for event in master.events if event.kind == "step_finished"]
    assert burnt_s > 1
    assert usage.cpu_ms / 1000 == pytest.approx(burnt_s, rel=0.1)
    assert usage.memory_bytes == pytest.approx(150 << 20, rel=0.1)


async def test_a_script_ends_at_its_first_failure(master: FakeMaster) -> None:
    end = await master.run(task(script("echo one\nfalse\necho two")))
    assert end.result.exit_code == 1
    assert master.stdout(end.attempt_id) == b"one\n"


async def test_reason_names_the_signal_that_killed_a_command(master: FakeMaster) -> None:
    end = await master.run(task(script("kill -SEGV $$", context="c1"), script("true", id="2")))
    assert end.result.exit_code == 139
    assert "signal 11 (SIGSEGV)" in end.result.reason


@pytest.mark.by_day("host", 129)
@pytest.mark.parametrize(("code", "more"), [(129, ", which may mean signal 1 (SIGHUP)"), (147, "")])
async def test_high_exit_code_is_not_reported_as_a_definite_signal(master: FakeMaster, code: int, more: str) -> None:
    end = await master.run(task(script(f"exit {code}")))
    assert end.result.reason.endswith(f"the command ended with exit code {code}{more}")


@pytest.mark.parametrize("is_shared", [False, True], ids=["own", "shared"])
@each(
    "text",
    [
        "head -c 5000000 /dev/urandom | tee copy; sha256sum < copy >&2",
        "printf 'no newline'; printf 'here neither' >&2",
        "true",
        "yes '' | head -n 100000",
        r"printf '\0\0a\n\0'; printf '\377\376\n\200' >&2",
        "head -c 200000 /dev/zero | tr '\\0' x; echo; head -c 16384 /dev/zero | tr '\\0' y; echo; echo z",
    ],
)
async def test_output_is_exact_on_both_streams(master: FakeMaster, text: str, is_shared: bool) -> None:
    steps = [script(text), *([script("true", id="2")] if is_shared else [])]
    end = await master.run(task(*steps))
    assert end.result.state is State.SUCCEEDED, end.result.reason
    master.check_output(end.attempt_id)
    stdout, stderr = master.stdout(end.attempt_id), master.stderr(end.attempt_id)
    if "urandom" in text:
        assert stderr.split()[0].decode() == hashlib.sha256(stdout).hexdigest()
    elif "no newline" in text:
        assert (stdout, stderr) == (b"no newline", b"here neither")
    elif "yes" in text:
        assert stdout == b"\n" * 100_000
    elif "377" in text:
        assert (stdout, stderr) == (b"\0\0a\n\0", b"\xff\xfe\n\x80")
    elif "200000" in text:
        assert stdout == b"x" * 200_000 + b"\n" + b"y" * 16_384 + b"\nz\n"
    else:
        assert stdout == b""


async def test_steps_in_one_context_see_the_same_files(master: FakeMaster) -> None:
    end = await master.run(task(script("echo kept > file"), script("cat file", id="2")))
    assert master.stdout(end.attempt_id, "2") == b"kept\n"


async def test_paused_step_with_its_own_container_resumes_with_its_files(master: FakeMaster) -> None:
    third_time = 'echo x >>tries; n=$(wc -l <tries); printf "try $n"; [ $n = 3 ]'
    steps = script("echo once >>made"), script(third_time, id="2", context="c2"), script("cat made", id="3")
    assign = await master.assign(task(*steps, hold_s=600))
    held = await master.held(assign)
    assert (held.step, held.result.exit_code, master.stdout(assign.attempt_id, "2")) == ("2", 1, b"try 1")
    await master.end_hold(held)
    await master.end_hold(await master.held(assign, 2))
    end = await master.finished(assign)
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert master.stdout(end.attempt_id, "2") == b"try 1\ntry 2\ntry 3"
    marks = [f"--- pistage: resumed by ada, try {number} ---" for number in (2, 3)]
    assert master.stderr(end.attempt_id, "2").decode().splitlines() == marks
    assert master.stdout(end.attempt_id, "3") == b"once\n"
    master.check_output(end.attempt_id)


async def test_contexts_do_not_share_files(master: FakeMaster) -> None:
    end = await master.run(task(script("echo mine > file"), script("ls", id="2", context="c2")))
    assert master.stdout(end.attempt_id, "2") == b""


async def test_contexts_of_a_shared_workspace_share_its_files(master: FakeMaster) -> None:
    steps = [
        script("mkdir -p dist; echo built >dist/app"),
        script("cat dist/app; echo more >>dist/app", id="2", context="c2"),
        script("cat dist/app", id="3", context="c3"),
        script("cat app", id="4", context="c1", workdir="/workspace/dist"),
    ]
    end = await master.run(task(*steps, shares_workspace=True))
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert master.stdout(end.attempt_id, "2") == b"built\n"
    assert master.stdout(end.attempt_id, "3") == b"built\nmore\n"
    assert master.stdout(end.attempt_id, "4") == b"built\nmore\n"
    again = await master.run(task(script("ls"), script("ls", id="2", context="c2"), shares_workspace=True))
    assert master.stdout(again.attempt_id) == b"", "an attempt begins with an empty workspace"


async def test_step_environment_has_parameters_and_run_variables(master: FakeMaster) -> None:
    step = script(
        'echo "$A|$PISTAGE_PARAM_B_C|$PISTAGE_RUN_NUMBER|$PISTAGE_TASK|$PISTAGE_ATTEMPT|$PISTAGE_FENCE|$PISTAGE_STEP"',
        env={"A": "a b", "PISTAGE_FENCE": "999", "PISTAGE_EVIL": "x"},
        parameters=(Parameter(name="b.c", value="$(touch /tmp/x)", origin="given to the run"),),
    )
    other = script('echo "[$PISTAGE_EVIL$PISTAGE_SCHEDULED_AT]"', id="2")
    end = await master.run(task(step, other), number=3)
    assert master.stdout(end.attempt_id) == f"a b|$(touch /tmp/x)|7|a task|3|{end.fence}|1\n".encode()
    assert master.stdout(end.attempt_id, "2") == b"[]\n"
    end = await master.run(task(script("echo $PISTAGE_SCHEDULED_AT")), scheduled_at=1_795_400_100_000)
    assert master.stdout(end.attempt_id) == b"2026-11-23T02:15:00Z\n"


async def test_stdin_of_a_step_is_empty(master: FakeMaster) -> None:
    end = await master.run(task(script("cat; echo ended")))
    assert master.stdout(end.attempt_id) == b"ended\n"


async def test_missing_working_directory_is_created(master: FakeMaster) -> None:
    steps = [script("pwd > where; cat where", workdir="/workspace/a/b"), script("cat a/b/where", id="2")]
    end = await master.run(task(*steps))
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert master.stdout(end.attempt_id, "2").endswith(b"/workspace/a/b\n")


async def test_command_arguments_are_passed_verbatim(master: FakeMaster) -> None:
    step = Step(id="1", name="1", context="c1", entrypoint=("/bin/echo",), command=("a  b", "$HOME", "'"))
    end = await master.run(task(step))
    assert master.stdout(end.attempt_id) == b"a  b $HOME '\n"


async def test_missing_command_fails_with_exit_code_127(master: FakeMaster) -> None:
    step = Step(id="1", name="1", context="c1", entrypoint=("/no/such/command",))
    end = await master.run(task(step))
    assert (end.result.failure, end.result.exit_code) == (FailureClass.FAILURE, 127)
    assert "/no/such/command" in end.result.reason or "exit code 127" in end.result.reason


async def test_script_longer_than_the_kernel_argument_limit_runs(master: FakeMaster) -> None:
    text = "\n".join(f"test é = 'x{number}' || echo {number}" for number in range(12_000)) + '\necho "$#"'
    assert len(text.encode()) > 300_000
    end = await master.run(task(script(text)))
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert master.stdout(end.attempt_id).endswith(b"\n11999\n0\n")


@pytest.mark.by_day("host")
async def test_failed_step_skips_the_rest_of_its_sequence(master: FakeMaster) -> None:
    steps = [
        script("false"),
        script("echo no", id="2"),
        script("echo on failure", id="3", when=When.FAILURE),
        script("echo always", id="4", when=When.ALWAYS),
    ]
    end = await master.run(task(*steps))
    states = {step: event.result.state for step, event in master.steps_of(end.attempt_id).items()}
    assert states == {"1": State.FAILED, "2": State.SKIPPED, "3": State.SUCCEEDED, "4": State.SUCCEEDED}
    assert master.steps_of(end.attempt_id)["2"].result.reason == "an earlier step failed"
    assert end.result.state is State.FAILED


@pytest.mark.by_day("host")
async def test_later_steps_treat_an_allowed_failure_as_success(master: FakeMaster) -> None:
    steps = [script("exit 3", may_fail=True), script("echo on", id="2"), script("true", id="3", when=When.FAILURE)]
    end = await master.run(task(*steps))
    states = {step: event.result.state for step, event in master.steps_of(end.attempt_id).items()}
    assert states == {"1": State.FAILED, "2": State.SUCCEEDED, "3": State.SKIPPED}
    assert end.result.state is State.SUCCEEDED


@pytest.mark.by_day("host")
async def test_allowed_failure_of_an_action_ends_only_that_action(master: FakeMaster) -> None:
    action = Block(kind="sequence", children=(script("exit 3"), script("true", id="2")), may_fail=True)
    end = await master.run(task(action, script("exit 4", id="3")))
    states = {step: event.result.state for step, event in master.steps_of(end.attempt_id).items()}
    assert states == {"1": State.FAILED, "2": State.SKIPPED, "3": State.FAILED}
    assert end.result.reason == "step 3: the command ended with exit code 4"


@pytest.mark.by_day("host")
async def test_matrix_job_gets_its_values_as_environment_variables(master: FakeMaster) -> None:
    end = await master.run(task(script('echo "$PISTAGE_MATRIX_PYTHON"')), matrix={"python": "3.12 $(id)"})
    assert master.stdout(end.attempt_id) == b"3.12 $(id)\n"


@pytest.mark.by_day("host")
async def test_on_failure_step_is_skipped_without_a_failure(master: FakeMaster) -> None:
    end = await master.run(task(script("true"), script("true", id="2", when=When.FAILURE)))
    assert master.steps_of(end.attempt_id)["2"].result.reason == "no earlier step failed"
    assert end.result.state is State.SUCCEEDED


@pytest.mark.by_day("host")
async def test_step_skipped_by_a_condition_reports_the_reason(master: FakeMaster) -> None:
    end = await master.run(task(script("false", skip_reason="not on this branch"), script("true", id="2")))
    assert master.steps_of(end.attempt_id)["1"].result.reason == "not on this branch"
    assert end.result.state is State.SUCCEEDED


@pytest.mark.by_day("host")
async def test_failure_of_a_parallel_branch_does_not_stop_the_others(master: FakeMaster) -> None:
    # Each branch waits for the other, so they finish only if they run concurrently.
    left = "touch left; while [ ! -e right ]; do sleep 0.05; done; exit 3"
    right = "touch right; while [ ! -e left ]; do sleep 0.05; done; sleep 0.2; echo right"
    branches = Block(kind="parallel", children=(script(left), script(right, id="2")))
    end = await master.run(task(branches, script("echo never", id="3")))
    assert master.stdout(end.attempt_id, "2") == b"right\n"
    assert master.steps_of(end.attempt_id)["3"].result.state is State.SKIPPED
    assert end.result.exit_code == 3


@pytest.mark.by_day("host")
async def test_async_step_runs_alongside_the_next_and_is_awaited(master: FakeMaster) -> None:
    steps = [
        script("while [ ! -e go ]; do sleep 0.05; done; echo last; exit 4", is_async=True),
        script("touch go; echo first", id="2"),
    ]
    end = await master.run(task(*steps))
    assert (master.stdout(end.attempt_id), master.stdout(end.attempt_id, "2")) == (b"last\n", b"first\n")
    assert end.result.exit_code == 4


async def test_concurrent_steps_of_one_context_do_not_mix_their_output(master: FakeMaster) -> None:
    text = "i=0; while [ $i -lt 300 ]; do echo {0}; echo {0} >&2; i=$((i+1)); done"
    branches = tuple(script(text.format(number), id=str(number)) for number in range(1, 7))
    end = await master.run(task(Block(kind="parallel", children=branches)))
    for number in range(1, 7):
        expected = b"%d\n" % number * 300
        assert master.stdout(end.attempt_id, str(number)) == expected
        assert master.stderr(end.attempt_id, str(number)) == expected
    master.check_output(end.attempt_id)


@pytest.mark.by_day("host", "docker")
async def test_step_is_retried_in_place_with_its_reentry_hook(master: FakeMaster) -> None:
    step = script(
        "echo try; n=$(cat n 2>/dev/null || echo 0); echo $((n+1)) > n; [ $n = 2 ]",
        retries=3,
        reentry=("echo again",),
        failed=("echo never",),
    )
    end = await master.run(task(step))
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert master.stdout(end.attempt_id) == b"try\nagain\ntry\nagain\ntry\n"
    master.check_output(end.attempt_id)


@pytest.mark.by_day("host")
async def test_step_out_of_retries_runs_its_failure_hook_and_fails(master: FakeMaster) -> None:
    end = await master.run(task(script("echo try; exit 5", retries=1, failed=("echo sorry", "echo again"))))
    assert master.stdout(end.attempt_id) == b"try\ntry\nsorry\nagain\n"
    assert end.result.exit_code == 5


async def test_step_timeout_stops_the_step_and_counts_as_a_failure(master: FakeMaster) -> None:
    text = "trap 'echo stopped; exit 9' TERM; echo started; while :; do sleep 0.1; done"
    steps = [script(text, timeout_s=3.0), script("echo after", id="2", when=When.FAILURE)]
    end = await master.run(task(*steps))
    assert end.result.failure is FailureClass.TIMEOUT
    assert end.result.reason == "step 1: exceeded its timeout of 3 s"
    assert master.stdout(end.attempt_id) == b"started\nstopped\n"
    assert master.stdout(end.attempt_id, "2") == b"after\n"
    master.check_output(end.attempt_id)


@pytest.mark.parametrize("stop_grace", [0.3])
async def test_a_step_that_ignores_the_stop_signal_is_killed(master: FakeMaster) -> None:
    end = await master.run(task(script("trap '' TERM; echo deaf; while :; do sleep 0.1; done", timeout_s=3.0)))
    assert end.result.failure is FailureClass.TIMEOUT
    assert master.stdout(end.attempt_id) == b"deaf\n"


@pytest.mark.by_day("host")
async def test_task_timeout_fails_the_task(master: FakeMaster) -> None:
    end = await master.run(task(script("sleep 100"), script("echo never", id="2"), timeout_s=1.0))
    assert (end.result.state, end.result.failure) == (State.FAILED, FailureClass.TIMEOUT)
    assert end.result.reason == "the task exceeded its timeout of 1 s"
    assert master.steps_of(end.attempt_id)["2"].result.state is State.SKIPPED


@pytest.mark.parametrize("is_shared", [False, True], ids=["own", "shared"])
async def test_cancellation_is_reported_only_after_the_step_stops(master: FakeMaster, is_shared: bool) -> None:
    text = "trap 'echo cleaning up; exit 0' TERM; echo started; while :; do sleep 0.1; done"
    steps = [script(text), *([script("echo unmade", id="2", when=When.ALWAYS)] if is_shared else [])]
    assign = await master.assign(task(*steps))
    await master.until(lambda: b"started" in master.stdout(assign.attempt_id))
    await master.send(Cancel(attempt_id=assign.attempt_id, reason="somebody changed their mind"))
    end = await master.finished(assign)
    assert (end.result.state, end.result.failure) == (State.CANCELLED, None)
    assert end.result.reason == "somebody changed their mind"
    assert master.stdout(assign.attempt_id) == b"started\ncleaning up\n"
    assert master.steps_of(assign.attempt_id)["1"].result.state is State.CANCELLED
    if is_shared:
        assert master.stdout(assign.attempt_id, "2") == b"unmade\n"
    master.check_output(assign.attempt_id)


@pytest.mark.parametrize("is_shared", [False, True], ids=["own", "shared"])
async def test_child_process_gets_sigterm_and_time_to_clean_up(master: FakeMaster, is_shared: bool) -> None:
    saves = "trap 'sleep 0.1; echo saved; exit 0' TERM; echo on; while :; do sleep 0.1; done"
    steps = [script(f'sh -c "{saves}"\necho never'), *([script("true", id="2")] if is_shared else [])]
    assign = await master.assign(task(*steps))
    await master.until(lambda: b"on" in master.stdout(assign.attempt_id))
    await master.send(Cancel(attempt_id=assign.attempt_id, reason="enough"))
    end = await master.finished(assign)
    assert end.result.state is State.CANCELLED
    assert master.stdout(assign.attempt_id) == b"on\nsaved\n"


def alone_and_shared(text: str, **fields: object) -> Task:
    """Build a task that runs a script as step 1, alone in its container, and as steps 2 and 3, which share one."""
    contexts = {"1": "c1", "2": "c2", "3": "c2"}
    return task(*(script(text, id=step, context=context, **fields) for step, context in contexts.items()))


async def stdouts_of(master: FakeMaster, work: Task) -> list[bytes]:
    end = await master.run(work)
    assert end.result.state is State.SUCCEEDED, end.result.reason
    return [master.stdout(end.attempt_id, step.id) for step in work.steps()]


@pytest.mark.parametrize(
    "daemon",
    ["sleep 1000", *nightly.only("sleep 1000 | cat", "while :; do echo on >&2; sleep 0.1; done")],
)
async def test_background_process_does_not_block_its_step(master: FakeMaster, daemon: str) -> None:
    assert await stdouts_of(master, alone_and_shared(f"{daemon} & echo started")) == [b"started\n"] * 3


async def test_output_of_a_filter_is_kept_after_the_shell_has_exited(master: FakeMaster) -> None:
    text = "mkfifo pipe; { sleep 0.4; cat; } <pipe & exec >pipe; rm pipe; echo last words"
    assert await stdouts_of(master, alone_and_shared(text)) == [b"last words\n"] * 3


@pytest.mark.parametrize("fields", [{}, {"shell": ("sh", "-e")}], ids=["plain", "shell"])
async def test_script_is_in_no_arguments_or_variables(master: FakeMaster, fields: dict[str, object]) -> None:
    # Only the script has the word, and the pattern does not match itself.
    number = uuid4().hex
    text = f": word-{number}; {{ cat /proc/[0-9]*/cmdline || :; env; }} | grep -ac '[w]ord-{number}' || :"
    assert await stdouts_of(master, alone_and_shared(text, **fields)) == [b"0\n"] * 3


async def test_script_has_the_arguments_and_descriptors_of_sh_c(master: FakeMaster) -> None:
    text = """echo "$0 $# '${BASH_SOURCE:-}'"; cat; [ ! -e /proc/$$/fd/9 ]; [ ! -e /proc/$$/fd/3 ]
    trap '' TERM; kill -TERM -$$; kill -TERM 0; exec 9>&1; echo end >&9"""
    assert await stdouts_of(master, alone_and_shared(text)) == [b"/bin/sh 0 ''\nend\n"] * 3


@pytest.mark.parametrize("is_shared", [False, True], ids=["own", "shared"])
async def test_debug_command_runs_in_the_step_environment_with_exact_streams(
    master: FakeMaster, is_shared: bool
) -> None:
    waits = "echo mine >file; id -u >user; mkfifo go; echo ready; cat go"
    step = script(waits, env={"A": "a b"}, workdir="/workspace/below")
    assign = await master.assign(task(step, *([script("true", id="2")] if is_shared else [])))
    await master.until(lambda: master.stdout(assign.attempt_id) == b"ready\n")
    data = random.Random(1).randbytes(1_500_000)
    text = 'cat; test "$(id -u)" = "$(cat user)" && echo "$A $PISTAGE_TASK $(cat file)" >&2; exit 7'
    async with master.shell(assign, "sh", "-c", text) as shell:
        assert await shell.communicate(data) == (data, b"a b a task mine\n")
    assert shell.exit_code == 7
    async with master.shell(assign, "no-such-program") as shell:
        assert await shell.communicate(data) == (b"", b"no-such-program: No such file or directory\n")
    assert shell.exit_code == 127
    async with master.shell(assign, "sh", "-c", "sleep 1000 >go & echo begun; sleep 1000") as shell:
        await read_until(shell, b"begun")
        async with master.shell(assign, "sh", "-c", "echo opened >go") as other:
            await other.communicate()
    assert (await master.finished(assign)).result.state is State.SUCCEEDED, "its processes end with its socket"
    assert master.stdout(assign.attempt_id) == b"ready\nopened\n"


async def test_debug_shell_has_a_terminal_and_ends_with_its_task(
    master: FakeMaster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.agent.attempt.shells._REASON_S", 120.0)  # a busy engine reports the exit late
    assign = await master.assign(task(script("sleep 1000")))
    terminal = ShellTerminal(rows=24, columns=91, name="vt100")
    async with master.shell(assign, terminal=terminal) as shell:
        await shell.write(b"echo $TERM $(stty size)\n")
        await read_until(shell, b"vt100 24 91")
        await shell.resize(50, 132)
        await shell.write(b"sh -c 'stty size; exec sleep 1000'\n")
        await read_until(shell, b"50 132")
        await shell.write(b"\x03")
        await read_until(shell, b"^C")
        await shell.write(b"exit $?\n")
        assert [stream async for stream, _ in shell.output() if stream != 1] == []
    assert shell.exit_code == 130
    with pytest.raises(PistageError, match="the shell has ended: the last step in its container has ended"):
        async with master.shell(assign, terminal=terminal) as shell:
            await master.send(Cancel(attempt_id=assign.attempt_id, reason="enough"))
            await shell.communicate()
    await master.finished(assign)
    assert master.stdout(assign.attempt_id) == b""


@pytest.mark.by_day("host")
async def test_repeated_assignment_runs_only_once(master: FakeMaster) -> None:
    assign = await master.assign(task(script("echo once; sleep 0.5")))
    await master.send(assign)
    await master.until(lambda: master.heard(StepStarted))
    await master.send(assign)
    end = await master.finished(assign)
    assert master.stdout(end.attempt_id) == b"once\n"
    assert sum(isinstance(event, Accepted) for event in master.events) == 1


async def test_logs_reach_the_master_after_a_reconnect(master: FakeMaster) -> None:
    text = "i=0; while [ $i -lt 20 ]; do echo line $i; i=$((i+1)); sleep 0.05; done"
    assign = await master.assign(task(script(text)))
    await master.until(lambda: b"line 2" in master.stdout(assign.attempt_id))
    await master.hang_up()
    end = await master.finished(assign)
    assert master.stdout(assign.attempt_id) == b"".join(b"line %d\n" % number for number in range(20))
    assert end.result.state is State.SUCCEEDED
    master.check_output(assign.attempt_id)


async def test_concurrent_attempts_do_not_mix_their_logs(master: FakeMaster) -> None:
    assigns = [await master.assign(task(script('echo "$PISTAGE_RUN_ID"'))) for _ in range(nightly.seeds(5, 12))]
    ends = await asyncio.gather(*(master.finished(assign) for assign in assigns))
    for assign, end in zip(assigns, ends, strict=True):
        assert master.stdout(end.attempt_id) == f"{assign.run_id}\n".encode()


async def test_permanently_rejected_logs_fail_the_step(master: FakeMaster) -> None:
    refusal = OutputRefused(attempt_id="", step="", stream=1, reason="the run printed more than 1 GiB", is_final=True)
    assign = await master.assign(task(script("echo start; while :; do echo more; sleep 0.1; done")))
    await master.until(lambda: b"start" in master.stdout(assign.attempt_id))
    master.log_refusal = refusal
    end = await master.finished(assign)
    assert end.result.failure is FailureClass.FAILURE
    assert end.result.reason == "step 1: its log could not be stored: the run printed more than 1 GiB"
