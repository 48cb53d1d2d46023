"""Tests of annotations, `::add-mask::` and the places of failed tests, with real agents and steps."""

import json
import sys
from pathlib import Path
from typing import Any

import pytest

from pistage.agent.runtimes.process.secret_files import SecretFiles
from pistage.core import limits
from pistage.core.commands import Finished
from pistage.core.model import State
from pistage.core.plans.artifacts_and_caches import ReportPaths
from pistage.core.plans.runtime_expressions import Output
from tests.support.agent.agent_process import agent_process
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, nothing_left
from tests.support.live_files import contents_in

NIGHTLY = pytest.mark.nightly("tests/system/agent/attempt/test_problems.py")
WITH_REPORT = {"reports": ReportPaths(junit=("junit.xml",)), "shares_workspace": True}
MAKE_TOKEN = "token=$(echo secret-of-a-step | tr a-z A-Z)"  # the script, which is journaled, does not contain it
TOKEN = b"SECRET-OF-A-STEP"
TESTS = """\
import json

import pytest


def check(value):
    assert value == 2


def test_in_a_helper():
    check(1)


class TestGroup:
    @pytest.mark.parametrize("text", ["a.b"])
    def test_in_a_library(self, text):
        json.loads(text)


@pytest.mark.xfail(strict=True)
def test_without_a_traceback():
    pass
"""


def annotations_of(end: Finished, *keys: str) -> list[tuple[Any, ...]]:
    return [tuple(one[key] for key in keys) for one in json.loads(end.reports)["annotations"]["items"]]


def places_of(end: Finished) -> list[tuple[str | None, int | None]]:
    return [(one.get("file"), one.get("line")) for one in json.loads(end.reports)["failures"]]


async def test_annotations_are_relative_to_the_workspace_and_leave_the_log_unchanged(
    master: FakeMaster, start_agent: StartAgent
) -> None:
    await start_agent("host")
    files = ("near.py", "root.py", "$PWD/near.py", "/workspace/root.py", "../root.py", "../../x", "/etc/passwd")
    lines = "".join(f'echo "::warning file={file},line=3::m"\n' for file in files)
    last = "::error title=T%3A,line=0::a%0A\x1b[2Jb"
    text = f"touch near.py ../root.py\n{lines}printf %s '{last}' >&2"
    end = await master.run(task(script(text, workdir="/workspace/sub"), shares_workspace=True))
    assert annotations_of(end, "severity", "title", "message", "line")[:2] == [
        ("error", "T:", "a\nb", None),
        ("warning", "", "m", 3),
    ]
    paths = ["", "sub/near.py", "root.py", "sub/near.py", "root.py", "root.py", "../../x", "/etc/passwd"]
    assert annotations_of(end, "file") == [(path,) for path in paths]
    assert master.stderr(end.attempt_id) == last.encode()


async def test_only_the_last_try_counts_and_errors_displace_warnings(
    master: FakeMaster, start_agent: StartAgent
) -> None:
    await start_agent("host")
    first = "test -e tried || { touch tried; echo ::error::first; exit 1; }"
    end = await master.run(task(script(f"{first}; seq -f ::warning::%g 999; echo ::error::second", retries=1)))
    messages = annotations_of(end, "message")
    assert (messages[:2], len(messages)) == ([("second",), ("1",)], limits.ANNOTATIONS_MAX)
    assert json.loads(end.reports)["annotations"]["count"] == 1000


async def test_secrets_are_masked_in_annotations_before_and_after_unescaping(
    master: FakeMaster, start_agent: StartAgent
) -> None:
    await start_agent("host")
    text = "echo '::error title=comma,secret::100%25-secret'; echo '::notice::late-value'; echo ::add-mask::late-value"
    end = await master.run(task(script(text)), masks=("comma,secret", "100%-secret"))
    assert annotations_of(end, "title", "message") == [("***", "***"), ("", "***")]
    assert master.stdout(end.attempt_id).startswith(b"::error title=***::***\n")


async def test_an_added_value_is_masked_in_traces_and_later_steps_and_refused_as_an_output(
    master: FakeMaster, start_agent: StartAgent
) -> None:
    await start_agent("host")
    first = f'{MAKE_TOKEN}; set -x; echo "::add-mask::$token"; echo "Bearer $token" >$PISTAGE_ENV/AUTH'
    second = 'echo "$AUTH ${#AUTH}"; echo ::add-mask::abc; echo "$AUTH" >$PISTAGE_OUTPUTS/auth'
    end = await master.run(task(script(first), script(second, id="2"), names_env=True, outputs=(Output(name="auth"),)))
    assert b"echo ::add-mask::***\n" in master.stderr(end.attempt_id)
    assert master.stdout(end.attempt_id, "2") == b"Bearer *** 23\n::add-mask::***\n"
    assert "the output 'auth' contains a secret (a value of ::add-mask::" in end.result.reason
    assert end.notes == ("a task: ::add-mask:: does not mask values shorter than 4 bytes",)
    assert TOKEN not in master.stderr(end.attempt_id) + repr(master.events).encode()


async def test_added_values_work_without_a_directory_in_memory(
    master: FakeMaster, start_agent: StartAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.agent.runtimes.process.secret_files._IN_MEMORY", ())  # as on macOS
    await start_agent("host")
    first = script(f'{MAKE_TOKEN}; echo "::add-mask::$token"; echo $token >$PISTAGE_ENV/TOKEN')
    end = await master.run(task(first, script('echo "$TOKEN ${#TOKEN}"', id="2"), names_env=True))
    assert master.stdout(end.attempt_id, "2") == b"*** 16\n"


async def test_added_masks_apply_to_the_summaries_of_all_steps(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("host")
    first = script('echo "before generated-value" >>"$PISTAGE_SUMMARY"')
    second = script('echo ::add-mask::generated-value; echo "after generated-value" >>"$PISTAGE_SUMMARY"', id="2")
    summary = (await master.run(task(first, second))).summary
    assert summary is not None and summary.markdown == "before ***\nafter ***\n"
    too_many = script(f"seq -f ::add-mask::value-%g {limits.ADDED_MASKS_MAX + 1}", id="2")
    assert (await master.run(task(script('echo value-101 >>"$PISTAGE_SUMMARY"'), too_many))).summary is None


async def test_a_summary_is_masked_with_a_value_that_a_later_step_adds(
    master: FakeMaster, start_agent: StartAgent
) -> None:
    await start_agent("host")
    steps = (script("echo is late-value >>$PISTAGE_SUMMARY"), script("echo ::add-mask::late-value", id="2"))
    end = await master.run(task(*steps))
    assert "is " in repr(end.summary) and "late-value" not in repr(end)


async def test_a_summary_is_discarded_if_it_renders_as_a_value_that_a_later_step_adds(
    master: FakeMaster, start_agent: StartAgent
) -> None:
    await start_agent("host")
    steps = (script("echo 'late&#45;value' >>$PISTAGE_SUMMARY"), script("echo ::add-mask::late-value", id="2"))
    end = await master.run(task(*steps))
    assert end.summary is None
    assert end.notes == ("a task: its summary was discarded, because it shows a secret when it is rendered",)


async def test_too_many_values_fail_the_task_and_end_its_output(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("host")
    masking = f"seq -f ::add-mask::value-%g {limits.ADDED_MASKS_MAX + 1}"
    text = f"echo a >>$PISTAGE_SUMMARY; echo ::error::a; {masking}; echo value-101"
    end = await master.run(task(script(text)))
    assert (end.result.state, end.reports, end.summary) == (State.FAILED, "", None)
    assert "::add-mask:: accepts 100 values" in end.result.reason
    assert master.stdout(end.attempt_id) == b"::error::a\n" + b"::add-mask::***\n" * (limits.ADDED_MASKS_MAX + 1)


@pytest.mark.parametrize(
    ("options", "last"),
    [
        ("", (None, None)),
        pytest.param("--tb=short", (None, None), marks=NIGHTLY),
        pytest.param("--tb=native", (None, None), marks=NIGHTLY),
        pytest.param("-o junit_family=xunit1", ("api/tests/test_a.py", 20), marks=NIGHTLY),
    ],
)
async def test_failures_of_real_pytest_get_their_line_in_the_test(
    master: FakeMaster, start_agent: StartAgent, options: str, last: tuple[str | None, int | None]
) -> None:
    await start_agent("host")
    text = f"""mkdir -p api/tests; cd api; touch pytest.ini; cat >tests/test_a.py <<'END'\n{TESTS}END
PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 {sys.executable} -m pytest --junitxml=../junit.xml {options}"""
    end = await master.run(task(script(text), **WITH_REPORT))
    assert places_of(end) == [("api/tests/test_a.py", 11), ("api/tests/test_a.py", 17), last]


async def test_a_test_file_is_found_in_the_workspace_unless_it_is_ambiguous(
    master: FakeMaster, start_agent: StartAgent
) -> None:
    await start_agent("host")
    failures = {
        "example.com/m/b": "x_test.go:3: bad",
        "example.com/m/c": "missing_test.go:3: bad",
        "com.x.T": "at com.x.T.f(T.java:4)",
        "test_x": "test_x.py:5: AssertionError",
    }
    cases = (
        f'<testcase classname="{key}" name="t"><failure>{one}</failure></testcase>' for key, one in failures.items()
    )
    text = f"""mkdir -p a b src/com/x; touch a/x_test.go b/x_test.go src/com/x/T.java b/test_x.py a/test_x.py
echo '<testsuite>{"".join(cases)}</testsuite>' >junit.xml"""
    end = await master.run(task(script(text), **WITH_REPORT))
    assert places_of(end) == [("b/x_test.go", 3), (None, None), ("src/com/x/T.java", 4), (None, None)]


async def test_a_search_for_test_files_that_times_out_leaves_a_warning(
    master: FakeMaster, start_agent: StartAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("problems", "source_paths"):
        monkeypatch.setattr(f"pistage.agent.attempt.{module}.SEARCH_S", 0)
    await start_agent("host")
    case = '<testcase classname="test_x" name="t"><failure>test_x.py:5: AssertionError</failure></testcase>'
    end = await master.run(
        task(script(f"touch test_x.py; echo '<testsuite>{case}</testsuite>' >junit.xml; false"), **WITH_REPORT)
    )
    assert places_of(end) == [(None, None)]
    assert end.notes == ("a task: failed tests may lack their file: searching the workspace failed or took over 0 s",)


@pytest.mark.engine
@pytest.mark.parametrize("context", ["c1", pytest.param("c2", marks=NIGHTLY)])
async def test_added_values_and_annotations_survive_an_agent_restart(
    master: FakeMaster, tmp_path: Path, engine: str, context: str
) -> None:
    first = f'{MAKE_TOKEN}; echo "::add-mask::$token"; echo $token >$PISTAGE_ENV/TOKEN; echo ::notice::one'
    second = """touch a.py; echo "$TOKEN second-value"; echo ::add-mask::second-value; echo ::error file=a.py::two
sleep 1; echo ::add-mask::third-value; echo "$TOKEN second-value third-value" >&2; echo ::notice::three"""
    steps = (script(first), script(second, id="2", context=context, workdir="/workspace/sub"))
    settings = {"data_dir": tmp_path, "masters": [master.url], "runtime": "docker", "engine": engine}
    with agent_process(settings) as agent:
        agent.start()
        assign = await master.assign(task(*steps, names_env=True, shares_workspace=True))
        await master.until(lambda: b"::two" in master.stdout(assign.attempt_id, "2"))
        agent.kill()
        assert not [path for path, content in contents_in(tmp_path) if TOKEN in content]
        agent.start()
        end = await master.finished(assign)
        await nothing_left(engine, master.hellos[-1].info.id)
    assert end.result.state is State.SUCCEEDED, end.result.reason
    master.check_output(end.attempt_id)
    assert master.stdout(end.attempt_id, "2").startswith(b"*** second-value\n::add-mask::***\n")
    assert master.stderr(end.attempt_id, "2") == b"*** *** ***\n"
    assert annotations_of(end, "message", "file") == [("two", "sub/a.py"), ("one", ""), ("three", "")]
    assert not SecretFiles(tmp_path / "masks")._roots()
