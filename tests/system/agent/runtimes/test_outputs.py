"""Tests of how steps pass on values: task outputs, and environment variables for later steps.

A step sets a value by writing a file to the directory `$PISTAGE_OUTPUTS` or `$PISTAGE_ENV`. The tests run on every
runtime, and also cover `$PISTAGE_SUMMARY` and the `TRACEPARENT` variable for tracing.
"""

import json
from collections.abc import Mapping
from pathlib import Path

import pytest

from pistage.core.attempt_events import WrittenSummary
from pistage.core.commands import Finished
from pistage.core.model import State
from pistage.core.plans.plan import Compat, FailureClass, Step, When
from pistage.core.plans.runtime_expressions import Output
from pistage.wire.trace_ids import traceparent_of
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, nothing_left
from tests.support.agent.runtimes.oci import (
    ON_OCI_BY_NIGHT,
    an_oci_agent,
)
from tests.support.cases import each
from tests.support.kubernetes.agents import ON_KUBERNETES_BY_NIGHT, settings_in


@pytest.fixture(
    params=[
        "sandbox",
        "host",
        pytest.param("docker", marks=pytest.mark.engine),
        *ON_OCI_BY_NIGHT,
        ON_KUBERNETES_BY_NIGHT,
    ],
    autouse=True,
)
async def agent(request: pytest.FixtureRequest, start_agent: StartAgent, tmp_path: Path):
    if request.param == "oci":
        async with an_oci_agent(start_agent, tmp_path) as agent:
            yield agent
        return
    if request.param == "kubernetes":
        yield await start_agent(**settings_in(request.getfixturevalue("restricted")))
        return
    if request.param != "docker":
        yield await start_agent(request.param, ignore_images=True)
        return
    engine = request.getfixturevalue("engine")
    agent = await start_agent("docker", engine=engine)
    yield agent
    await nothing_left(engine, agent.agent_id)


def declared(**outputs: Mapping[str, object]) -> tuple[Output, ...]:
    return tuple(Output(name=name, declared=json.dumps(about)) for name, about in outputs.items())


def values_of(end: Finished) -> dict[str, object]:
    return dict(json.loads(end.outputs or "{}"))


async def test_outputs_arrive_unchanged_from_every_container(master: FakeMaster) -> None:
    text = "a 'b' \"c\" $(d) `e` {{ .f }} \\g é\n\n  second"
    steps = [
        script(f"cat >$PISTAGE_OUTPUTS/text <<'END'\n{text}\nEND\necho 41 >$PISTAGE_OUTPUTS/rows"),
        script("echo 42 >$PISTAGE_OUTPUTS/rows", id="2", context="c2"),
        script("printf 'one\\nthe \"second\" one\\n' >$PISTAGE_OUTPUTS/items", id="3", context="c2"),
        script("head -c 65536 /dev/zero | tr '\\0' x >$PISTAGE_OUTPUTS/long", id="4", context="c3"),
    ]
    outputs = declared(text={}, rows={"type": "integer"}, items={"type": "list"}, long={}, other={"default": "none"})
    end = await master.run(task(*steps, outputs=outputs))
    assert end.result.state is State.SUCCEEDED, end.result.reason
    values = values_of(end)
    assert values.pop("long") == "x" * 65_536
    assert values == {"text": text, "rows": 42, "items": ["one", 'the "second" one'], "other": "none"}


async def test_summaries_of_all_steps_are_joined_even_if_a_step_fails(master: FakeMaster) -> None:
    steps = [
        script('printf "# Alone" >>"$PISTAGE_SUMMARY"'),
        script('echo "| a |" >>"$PISTAGE_SUMMARY"', id="2", context="c2"),
        script("true", id="3", context="c2"),
        script('echo "|-|" >>"$GITHUB_STEP_SUMMARY"; exit 3', id="4", context="c2", compat=Compat.GITHUB),
    ]
    end = await master.run(task(*steps, names_env=True))
    assert (end.result.exit_code, end.summary) == (3, WrittenSummary(markdown="# Alone\n| a |\n|-|\n"))


async def test_only_a_regular_file_is_a_summary_and_a_long_one_is_truncated(master: FakeMaster) -> None:
    commands = ["ln -s /etc/passwd", "mkfifo", "mkdir", "yes é | head -c 3000000 >"]
    steps = [script(f'{command} "$PISTAGE_SUMMARY"', id=str(at)) for at, command in enumerate(commands, 1)]
    end = await master.run(task(*steps))
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert end.summary.markdown.replace("é\n", "") == ""  # pytest would take many minutes to show the whole difference
    assert end.summary == WrittenSummary(markdown="é\n" * (65_536 // 3), is_truncated=True)


@pytest.mark.parametrize("agent", [pytest.param("docker", marks=pytest.mark.engine), *ON_OCI_BY_NIGHT], indirect=True)
async def test_every_user_can_write_a_summary(master: FakeMaster) -> None:
    steps = [script('id -u >>"$PISTAGE_SUMMARY"', id=user, user=f"100{user}") for user in "12"]
    assert (await master.run(task(*steps))).summary == WrittenSummary(markdown="1001\n1002\n")


@pytest.mark.parametrize("agent", [pytest.param("docker", marks=pytest.mark.engine)], indirect=True)
async def test_a_user_can_write_a_summary_below_an_init_of_the_image(
    master: FakeMaster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.agent.runtimes.docker.executor.brings_init", lambda *_, **__: True)
    words = ("sh", "-c", 'echo "$$ $(id -u)" >>"$PISTAGE_SUMMARY"')
    end = await master.run(task(Step(id="1", name="1", context="c1", entrypoint=words, user="1001")))
    assert end.summary == WrittenSummary(markdown="1 1001\n")


async def test_github_environment_files_reach_later_steps(master: FakeMaster) -> None:
    first = """
printf 'A=b=c<<d\\n\\nB<<END\\n one \\\\\\n\\nx=y\\nEND\\nC=' >>"$GITHUB_ENV"
echo the-tag=v1 >>"$GITHUB_OUTPUT"; echo /first >>"$GITHUB_PATH"; echo /second >>"$GITHUB_PATH"
test "$GITHUB_WORKSPACE/web" = "$PWD" && exit 3
"""
    second = """
test "$PATH" != "${PATH#/second:/first:/}"
printf '%s|' "$A" "$B" "${C-unset}" "$STEPS_META_THE_TAG" "$RUNNER_OS" >"$PISTAGE_OUTPUTS/seen"
"""
    github = {"compat": Compat.GITHUB}
    steps = [
        script(first, env={"GITHUB_ACTION": "meta"}, workdir="/workspace/web", may_fail=True, **github),
        script(second, id="2", shell=("sh", "-e"), **github),
        script('echo "A<<END" >>"$GITHUB_ENV"', id="3", **github),
    ]
    end = await master.run(task(*steps, outputs=declared(seen={}), names_env=True))
    assert values_of(end) == {"seen": "b=c<<d| one \\\n\nx=y||v1|Linux|"}
    assert (end.result.state, end.result.exit_code) == (State.FAILED, 1) and "step 3" in end.result.reason


@each(
    ("command", "reason"),
    [
        ("true", "the output 'rows' is missing: a step must write it to $PISTAGE_OUTPUTS/rows"),
        ("echo 1 >$PISTAGE_OUTPUTS/row", "there are files for row"),
        ("printf '\\377' >$PISTAGE_OUTPUTS/rows", "the output 'rows' is not UTF-8 text"),
        ("echo many >$PISTAGE_OUTPUTS/rows", "the output 'rows' must be an integer, not the string 'many'"),
        ("head -c 65538 /dev/zero >$PISTAGE_OUTPUTS/rows", "the output 'rows' has more than 65536 bytes"),
        ("ln -s /etc/passwd $PISTAGE_OUTPUTS/rows", "the output 'rows' is missing"),
        ("mkdir $PISTAGE_OUTPUTS/rows", "the output 'rows' is missing"),
        ("rmdir $PISTAGE_OUTPUTS || true", "the output 'rows' is missing"),
    ],
)
async def test_missing_or_invalid_output_fails_the_task(master: FakeMaster, command: str, reason: str) -> None:
    end = await master.run(task(script(command), outputs=declared(rows={"type": "integer"})))
    assert (end.result.state, end.result.failure) == (State.FAILED, FailureClass.FAILURE)
    assert reason in end.result.reason


async def test_output_file_with_a_non_utf8_name_is_ignored(master: FakeMaster) -> None:
    command = "cd $PISTAGE_OUTPUTS; echo 1 >rows; echo 2 >$(printf 'row\\377')"
    end = await master.run(task(script(command), outputs=declared(rows={"type": "integer"})))
    assert (end.result.reason, values_of(end)) == ("", {"rows": 1})


@pytest.mark.by_day("host")
async def test_failed_task_keeps_the_outputs_it_wrote(master: FakeMaster) -> None:
    steps = [
        script("echo 1 >$PISTAGE_OUTPUTS/one; exit 3"),
        script("echo 2 >$PISTAGE_OUTPUTS/two", id="2", context="c2", when=When.ALWAYS),
    ]
    end = await master.run(task(*steps, outputs=declared(one={}, two={}, three={})))
    assert end.result.exit_code == 3
    assert values_of(end) == {"one": "1", "two": "2"}


@pytest.mark.by_day("host")
async def test_task_without_outputs_has_no_outputs_directory(master: FakeMaster) -> None:
    end = await master.run(task(script('echo "[$PISTAGE_OUTPUTS]"')))
    assert master.stdout(end.attempt_id) == b"[]\n"
    assert end.outputs == ""


async def printed_by(master: FakeMaster, *steps: Step) -> list[str]:
    assign = await master.assign(task(*steps, names_env=True))
    end = await master.finished(assign)
    assert end.result.state is State.SUCCEEDED, end.result.reason
    return [master.stdout(assign.attempt_id, step.id).decode() for step in steps]


async def test_variables_reach_later_steps_in_every_container(master: FakeMaster) -> None:
    text = "a 'b' \"c\" $(d) `e` \\g é\n\n  second"
    printed = await printed_by(
        master,
        script(f"cat >$PISTAGE_ENV/TEXT <<'END'\n{text}\nEND\nprintf '1\\r\\n' >$PISTAGE_ENV/N; echo [$N]"),
        script('printf %s "$TEXT"; ls $PISTAGE_ENV; echo 2$N >>$PISTAGE_ENV/N', id="2", context="c2"),
        script("echo $N; echo 1 >$PISTAGE_ENV/N; echo /own:$PATH >$PISTAGE_ENV/PATH", id="3"),
        script("echo $N ${PATH%%:*}", id="4", context="c3"),
    )
    assert printed == ["[]\n", text, "21\n", "1 /own\n"]


@pytest.mark.by_day("host")
async def test_variable_is_passed_on_when_its_step_ends_with_any_result(master: FakeMaster) -> None:
    wait = "until [ -e {} ]; do sleep 0.05; done"
    printed = await printed_by(
        master,
        script(f"echo early >$PISTAGE_ENV/ASYNC; touch written; {wait.format('read')}", is_async=True),
        script(f"{wait.format('written')}; echo try >>$PISTAGE_ENV/TRIES; false", id="2", retries=1, may_fail=True),
        script("echo [$ASYNC] $TRIES; touch read", id="3"),
    )
    assert printed[2] == "[] try try\n"


@pytest.mark.by_day("host")
async def test_setting_a_reserved_variable_fails_the_step(master: FakeMaster) -> None:
    end = await master.run(task(script("echo 1 >$PISTAGE_ENV/PISTAGE_GIT_BRANCH"), names_env=True))
    assert (end.result.state, end.result.failure) == (State.FAILED, FailureClass.FAILURE)
    assert "the variable 'PISTAGE_GIT_BRANCH' in $PISTAGE_ENV is reserved" in end.result.reason


@pytest.mark.by_day("host")
async def test_steps_get_their_traceparent_unless_the_pipeline_sets_one(master: FakeMaster) -> None:
    steps = (
        script('echo "$TRACEPARENT" >$PISTAGE_OUTPUTS/given'),
        script('[ "$TRACEPARENT" = own ]; echo handed >$PISTAGE_ENV/TRACEPARENT', id="2", env={"TRACEPARENT": "own"}),
        script('[ "$TRACEPARENT" = handed ]', id="3"),
    )
    assign = await master.assign(task(*steps, outputs=declared(given={}), names_env=True), is_traced=True)
    end = await master.finished(assign)
    assert end.result.state is State.SUCCEEDED
    assert values_of(end) == {"given": traceparent_of(assign.run_id, assign.attempt_id, "1")}
