"""Tests of storing and restoring a task's files: artifacts, checkpoints, test reports and step caches.

They run on every runtime (Docker, host and so on), against a fake master. A checkpoint is an artifact that is saved
while the task runs, so that a retry can resume from it.
"""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from pistage.agent.attempt import workspace_files
from pistage.agent.service import AgentService
from pistage.core.commands import Accepted, ArtifactStored, CacheStored, StepStarted
from pistage.core.model import State
from pistage.core.plans.artifacts_and_caches import Artifact, Cache, FilesFrom, KeepWhen, ReportPaths
from pistage.core.plans.plan import Context, Mount, Node, Task, Volume
from pistage.wire import Cancel, Evict, Release, StoredFiles
from tests.support import nightly
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, nothing_left
from tests.support.agent.runtimes.oci import (
    ON_OCI_BY_NIGHT,
    an_oci_agent,
)
from tests.support.kubernetes.agents import ON_KUBERNETES_BY_NIGHT, settings_in


@pytest.fixture(
    params=[
        "sandbox",
        "host",
        pytest.param("docker", marks=pytest.mark.engine),
        *ON_OCI_BY_NIGHT,
        ON_KUBERNETES_BY_NIGHT,
    ]
)
async def agent(
    request: pytest.FixtureRequest, start_agent: StartAgent, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[AgentService]:
    (tmp_path / "home").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))  # used by the runtimes without containers
    (tmp_path / "bound").mkdir()
    bind_paths = tuple(str(tmp_path / "bound" / name) for name in ("", "token", "shared"))  # sandboxes need each
    settings: dict[str, Any] = {"output_wait": 2.0, "bind_paths": bind_paths}
    if request.param == "oci":
        async with an_oci_agent(start_agent, tmp_path, **settings) as agent:
            yield agent
        return
    if request.param == "kubernetes":
        yield await start_agent(**settings_in(request.getfixturevalue("restricted"), output_wait=2.0))
        return
    if request.param != "docker":
        yield await start_agent(request.param, **settings)
        return
    engine = request.getfixturevalue("engine")
    agent = await start_agent("docker", engine=engine, pull="missing", **settings)  # no note about the registry
    yield agent
    await nothing_left(engine, agent.agent_id)


pytestmark = [pytest.mark.usefixtures("agent")]


def keeping(text: str, *artifacts: Artifact, **fields: object) -> Task:
    return task(script(text), artifacts=artifacts, shares_workspace=True, **fields)


MAKE = r"""
mkdir -p dist/bin 'dist/ü ñ'; printf app >dist/bin/app; chmod 750 dist/bin/app; ln -s bin/app dist/now
printf 1 >'dist/ü ñ/日本'; printf 2 >"$(printf 'dist/\377\n"')"; ln -s "$PWD/dist/bin" dist/inside
ln -s ../../x dist/up; mkfifo dist/pipe; printf no >dist/left-out
"""


async def test_artifact_passes_files_to_the_next_task(master: FakeMaster) -> None:
    site = Artifact(name="site", paths=("dist",), exclude=("**/left-out",), keep_s=60.0)
    end = await master.run(keeping(MAKE, site))
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert end.notes == (
        "a task: artifact site omits links that point outside the workspace: dist/up",
        "a task: artifact site omits special files, such as sockets and pipes: dist/pipe",
    )
    stored = master.artifacts_of(end.attempt_id)["site"]
    assert (stored.files, stored.size, stored.keep_ms) == (5, 5, 60_000)
    assert master.files.contents(stored.bundle) == {"bin/app": b"app", "ü ñ/日本": b"1", '\udcff\n"': b"2"}
    text = 'cd in/it; cat now inside/app */日本 ?*\\"; ls -l bin/app | cut -c1-10; echo >>bin/app; echo >new'
    wanted = (FilesFrom(directory="in/it", task="a", artifact="site"),)
    given = (StoredFiles(directory="in/it", bundle=stored.bundle),)
    end = await master.run(task(script(text), files=wanted, shares_workspace=True), files=given)
    assert end.result.state is State.SUCCEEDED, master.stderr(end.attempt_id)
    assert master.stdout(end.attempt_id) == b"appapp12-rwxr-x---\n"
    assert end.notes == ()


async def test_artifact_of_a_step_has_the_files_of_that_moment(master: FakeMaster) -> None:
    steps = (
        script("printf first >app"),
        script("printf failed >app; false", id="2", may_fail=True),
        script("printf last >app", id="3"),
        script("true", id="4"),
    )
    artifacts = (
        Artifact(name="first", paths=("app",), steps=("1", "3")),
        Artifact(name="failed", paths=("app",), steps=("2",), when=KeepWhen.FAILURE),
        Artifact(name="if-passed", paths=("app",), steps=("2",)),
        Artifact(name="missing", paths=("none",), steps=("3",)),
        Artifact(name="skipped", paths=("app",), steps=("4",), when=KeepWhen.ALWAYS),
        Artifact(name="last", paths=("app",), when=KeepWhen.ALWAYS),
    )
    end = await master.run(task(*steps, artifacts=artifacts, shares_workspace=True))
    assert end.result.reason.startswith("step 3") and "artifact missing: no file" in end.result.reason
    stored = {name: master.files.contents(one.bundle) for name, one in master.artifacts_of(end.attempt_id).items()}
    assert stored == {name: {"app": name.encode()} for name in ("first", "failed", "last")}


@pytest.mark.by_day("host")
async def test_artifact_of_a_step_survives_the_timeout_of_its_task(master: FakeMaster) -> None:
    log = Artifact(name="log", paths=("log",), steps=("1",), when=KeepWhen.ALWAYS)
    end = await master.run(keeping("echo >log; sleep 600", log, timeout_s=10.0))
    assert (end.result.state, list(master.artifacts_of(end.attempt_id))) == (State.FAILED, ["log"])


async def artifact_of(master: FakeMaster, path: str, text: str, directory: str = "") -> StoredFiles:
    end = await master.run(keeping(f"mkdir -p {path}; cd {path}; : >.x; {text}", Artifact(name="a", paths=(path,))))
    assert (end.result.state, end.notes) == (State.SUCCEEDED, ()), end.result.reason
    return StoredFiles(directory=directory, bundle=master.artifacts_of(end.attempt_id)["a"].bundle, source="t.a")


async def output_with(master: FakeMaster, text: str, *files: StoredFiles) -> tuple[list[str], list[str]]:
    end = await master.run(keeping(text), files=files)
    assert end.result.state is State.SUCCEEDED, (end.result.reason, master.stderr(end.attempt_id))
    return master.stdout(end.attempt_id).decode().split(), [note.removeprefix("a task: ") for note in end.notes]


async def test_artifact_keeps_links_into_the_workspace(master: FakeMaster) -> None:
    modules = await artifact_of(master, "modules", 'ln -s ../ui relative; ln -s "$(dirname "$PWD")/ui" absolute')
    text = "mkdir ui; echo 1 >ui/a; cat modules/relative/a modules/absolute/a"
    assert await output_with(master, text, modules) == (["1", "1"], [])
    assert [one.path for one in master.files.read(modules.bundle)[1]] == [".x"], "older agents check no links"
    moved = StoredFiles(directory=".", bundle=modules.bundle)
    notes = ["links that point outside the workspace were not restored: relative"]
    assert await output_with(master, "ls", moved) == (["absolute"], notes)


@pytest.mark.by_day("host")
async def test_artifact_with_too_many_outer_links_fails(master: FakeMaster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workspace_files, "fit_in_root", lambda links: len(links) < 2)
    end = await master.run(keeping("mkdir m; ln -s ../a m/a; ln -s ../b m/b", Artifact(name="m", paths=("m",))))
    assert (end.result.state, master.artifacts_of(end.attempt_id)) == (State.FAILED, {})
    assert "2 links that point outside it are too many" in end.result.reason


async def test_absolute_link_is_restored_except_on_the_host(master: FakeMaster, request: pytest.FixtureRequest) -> None:
    venv = await artifact_of(master, "venv", "ln -s /bin/sh python3; ln -s python3 sh")
    found = await output_with(master, "readlink venv/python3 && venv/sh -c 'echo ran'; true", venv)
    if request.node.callspec.params["agent"] == "host":
        assert found == ([], ["links that point outside the workspace were not restored: venv/python3"])
    else:
        assert found == (["/bin/sh", "ran"], [])


async def test_link_with_dots_after_a_name_is_restored_except_on_the_host(
    master: FakeMaster, request: pytest.FixtureRequest
) -> None:
    app = await artifact_of(master, "app", "mkdir -p r/7; echo 8080 >port; ln -s r/7/../../port link")
    found = await output_with(master, "readlink app/link && cat app/link; true", app)
    if request.node.callspec.params["agent"] == "host":
        assert found == ([], ["links that have .. after a name were not restored: app/link"])
    else:
        assert found == (["r/7/../../port", "8080"], [])


async def test_artifact_files_that_differ_in_content_alone_get_different_times(master: FakeMaster) -> None:
    def files(region: str) -> str:
        large = f"head -c 5000000 /dev/zero >large; printf {region} >>large"
        return f"{large}; printf {region} >app.conf; printf same >LICENSE; mkdir b; printf B{region[1]} >b/app.conf"

    given = [await artifact_of(master, region, files(region)) for region in ("eu", "us")]
    copy = StoredFiles(directory="eu2", bundle=given[0].bundle)
    common = ["eu/app.conf", "eu/large", "eu2/app.conf", "eu2/large", "eu/LICENSE", "us/LICENSE"]
    paths = [*common, "us/large", "us/app.conf", "eu/b/app.conf", "us/b/app.conf"]
    stored = await master.run(keeping("true", Artifact(name="a", paths=tuple(paths))), files=(*given, copy))
    _, entries = master.files.read(master.artifacts_of(stored.attempt_id)["a"].bundle)
    times = {entry.path: entry.mtime_ns for entry in entries}
    assert len({times[path] for path in common}) == 1
    assert times["eu/large"] != times["us/large"]
    assert len({times[f"{directory}/app.conf"] for directory in ("eu", "us", "eu/b", "us/b")}) == 4


async def test_no_artifact_is_unpacked_through_an_outer_link(master: FakeMaster) -> None:
    victim = await artifact_of(master, "victim", "touch own")
    links = await artifact_of(master, "out", "for one in a b; do ln -s ../victim $one; done; ln -s . in")
    file = await artifact_of(master, "out/a", "touch file")
    text = "for one in b in; do mkdir -p out/$one; ln -s ../../victim out/$one/link; done; touch out/.x"
    end = await master.run(keeping(text, Artifact(name="a", paths=("out/.x", "out/*/link"))))
    below = StoredFiles(directory="out", bundle=master.artifacts_of(end.attempt_id)["a"].bundle)
    assert await output_with(master, "find out victim ! -type d ! -name .x | sort", victim, links, file, below) == (
        ["out/a/file", "out/b", "out/in", "victim/own"],
        [
            "links that would replace a directory were not restored: out/a",
            "links that are below a link, a file or a read-only directory were not restored: out/b/link, out/in/link",
        ],
    )


@pytest.mark.by_day("host")
async def test_links_of_an_untrusted_artifact_reach_no_file_of_the_machine(master: FakeMaster, tmp_path: Path) -> None:
    (private := tmp_path / "private").mkdir()
    (private / "key").write_text("secret")
    links = await artifact_of(master, "m", f"ln -s {private} directory; ln -s {private}/key key")
    below = await artifact_of(master, "m/directory", "echo planted >key")
    for files in ((links,), (links, below), (below, links)):
        job = keeping("cat m/key m/directory/key || true", Artifact(name="a", paths=("m", "m/key", "m/directory")))
        end = await master.run(job, files=files, is_trusted=False)
        stored = master.files.contents(master.artifacts_of(end.attempt_id)["a"].bundle)
        assert b"secret" not in b"".join([master.stdout(end.attempt_id), *stored.values()])
    assert [one.read_text() for one in private.iterdir()] == ["secret"]


async def test_artifact_without_touch_keeps_its_times(master: FakeMaster) -> None:
    kept = [Artifact(name=name, paths=(name,), keeps_times=name == "old") for name in ("old", "new")]
    stored = master.artifacts_of((await master.run(keeping("touch -t 200101010000 old new", *kept))).attempt_id)
    files = [StoredFiles(directory=".", bundle=one.bundle) for one in stored.values()]
    assert await output_with(master, "find old new -mtime +1", *files) == (["old"], [])


async def test_later_artifact_wins_between_a_file_and_an_outer_link(master: FakeMaster) -> None:
    link, file = [await artifact_of(master, "out", text) for text in ("ln -s ../there a", "echo file >a")]
    assert await output_with(master, "echo link >there; cat out/a", link, file) == (["file"], [])
    assert await output_with(master, "echo link >there; cat out/a", file, link) == (["link"], [])


@pytest.mark.by_day("host")
async def test_agent_does_not_download_its_own_artifacts(master: FakeMaster) -> None:
    files = [await artifact_of(master, name, f"echo {name} >file") for name in "ab"]
    assert await output_with(master, "cat a/file b/file; echo changed >a/file", *files) == (["a", "b"], [])
    assert await output_with(master, "cat a/file b/file", *files) == (["a", "b"], [])
    assert master.files.calls["get"] == 0


@pytest.mark.by_day("host")
async def test_missing_artifact_fails_the_task(master: FakeMaster) -> None:
    some = Artifact(name="some", paths=("a/*.txt", "b"))
    end = await master.run(keeping("mkdir a b", some))
    assert end.result.reason == "artifact some: no file was found at a/*.txt, b in the workspace"
    assert end.result.state is State.FAILED
    end = await master.run(keeping("mkdir a b", Artifact(name="some", paths=("a/*.txt",), may_be_missing=True)))
    assert (end.result.state, end.notes) == (State.SUCCEEDED, ())


@pytest.mark.by_day("host")
async def test_artifacts_are_stored_according_to_the_task_result(master: FakeMaster) -> None:
    artifacts = [Artifact(name=when, paths=("log",), when=when) for when in KeepWhen]
    end = await master.run(keeping("echo ok >log", *artifacts))
    assert set(master.artifacts_of(end.attempt_id)) == {"success", "always"}
    artifacts.append(Artifact(name="x", paths=("x",), when=KeepWhen.ALWAYS))
    end = await master.run(keeping("echo ok >log; exit 3", *artifacts))
    assert set(master.artifacts_of(end.attempt_id)) == {"failure", "always"}
    assert end.result.exit_code == 3
    assert end.notes == ("a task: artifact x was not stored: no file was found at x in the workspace",)


@pytest.mark.by_day("host")
async def test_exceeded_quota_or_full_disk_is_the_failure_reason(master: FakeMaster) -> None:
    some = Artifact(name="some", paths=("file",))
    master.files.size_max = 3
    end = await master.run(keeping("echo text >file", some))
    assert end.result.reason == "artifact some: the run has too much"
    master.files.size_max, master.files.is_full = 1000, True
    end = await master.run(keeping("echo text >file", some))
    assert end.result.reason == "artifact some: no master responded to a file transfer for 2 s: the disk is full"


@pytest.mark.by_day("host", Evict)
@pytest.mark.parametrize("order", [Cancel, Evict])
async def test_task_resumes_from_its_last_checkpoint(master: FakeMaster, order: type[Cancel | Evict]) -> None:
    kept = Artifact(name="state", paths=("state",), every_s=0.2, is_resumed=True)
    text = """
        trap 'echo last >>state/steps; exit' TERM
        [ -e state/steps ] && cat state/steps && exit
        mkdir state; echo first >>state/steps; while :; do sleep 0.1; done
    """
    result = Artifact(name="result", paths=("state",))
    assign = await master.assign(keeping(text, kept, result))
    await master.until(lambda: master.heard(ArtifactStored))
    await master.send(order(attempt_id=assign.attempt_id, reason="enough"))
    assert (await master.finished(assign)).notes == ()
    assert set(master.artifacts_of(assign.attempt_id)) == {"state"}
    bundle = master.artifacts_of(assign.attempt_id)["state"].bundle
    assert master.files.contents(bundle) == {"steps": b"first\nlast\n"}
    end = await master.run(keeping(text, kept), files=(StoredFiles(directory="", bundle=bundle),))
    assert master.stdout(end.attempt_id) == b"first\nlast\n"


TESTED = """
mkdir -p out; cat >out/a.xml <<'XML'
<testsuite><testcase name="adds" time="0.5"/>
<testcase name="sends"><failure message="no s3cret-token">x</failure></testcase>
XML
echo '</testsuite>' >>out/a.xml; echo PASS >out/b.xml; printf 'SF:a\nDA:1,1\nDA:2,0\nend_of_record' >lcov.info
exit 3
"""


async def test_reports_of_a_failed_task_are_read_with_secrets_masked(master: FakeMaster) -> None:
    reports = ReportPaths(junit=("out/*.xml",), coverage=("lcov.info", "no.xml"))
    end = await master.run(keeping(TESTED, reports=reports), masks=("s3cret-token",))
    assert end.result.exit_code == 3
    summary = json.loads(end.reports)
    assert summary["tests"] == {"passed": 1, "failed": 1, "skipped": 0, "time_s": 0.5, "is_incomplete": True}
    assert summary["failures"] == [{"name": "sends", "message": "no ***", "text": "x"}]
    assert summary["coverage"] == {"percent": 50.0, "covered": 1, "lines": 2, "is_incomplete": True}
    assert end.notes == (
        "a task: the report out/b.xml is not valid XML at line 1: syntax error",
        "a task: there is no report at no.xml",
    )
    end = await master.run(keeping("true", reports=reports))
    assert (end.result.state, end.notes[0]) == (State.SUCCEEDED, "a task: there is no report at out/*.xml")
    assert json.loads(end.reports)["tests"]["is_incomplete"]


@pytest.mark.by_day("host")
async def test_secrets_are_masked_in_decoded_reports_and_file_names(master: FakeMaster) -> None:
    text = f"""
        echo '<testsuite><testcase name="o&#39;clock&#x2d;kite"><failure message="{"x" * 490}o&apos;clock-kite"/>
        </testcase></testsuite>' >a.xml; mkdir kept; mkfifo "kept/o'clock-kite"; touch kept/file
    """
    work = keeping(text, Artifact(name="kept", paths=("kept",)), reports=ReportPaths(junit=("a.xml",)))
    end = await master.run(work, masks=("o'clock-kite", "testcase"))
    summary = json.loads(end.reports)
    assert summary["failures"] == [{"name": "***", "message": f"{'x' * 490}***…", "text": ""}]
    assert summary["tests"] == {"passed": 0, "failed": 1, "skipped": 0, "time_s": 0.0}
    assert "1 test (***) failed" in end.notes[0]
    assert [note[-8:] for note in end.notes[1:]] == ["kept/***"]


@pytest.mark.by_day("host")
async def test_utf16_reports_are_masked_and_unknown_formats_are_noted(master: FakeMaster) -> None:
    reports = ReportPaths(junit=("a.xml",))
    report = '<testcase name="a"><failure message="no s3cret&amp;token"/></testcase>'.encode("utf-16")
    octal = "".join(f"\\{byte:03o}" for byte in report)
    end = await master.run(keeping(f"printf '{octal}' >a.xml", reports=reports), masks=("s3cret&token",))
    assert json.loads(end.reports)["failures"][0]["message"] == "no ***"
    end = await master.run(keeping("echo '<test-run/>' >a.xml", reports=reports))
    assert end.notes == ("a task: the report a.xml has no <testcase>: only JUnit XML is read",)


def caches(master: FakeMaster) -> list[CacheStored]:
    return [event for event in master.events if isinstance(event, CacheStored)]


async def test_cache_is_stored_even_if_a_later_step_fails(master: FakeMaster) -> None:
    cache = Cache(paths=("packages", "~/.of-a-test"), key="pip", files=("*.lock",))
    install = """
        if [ -e packages/one ]; then echo hit; else mkdir -p packages ~/.of-a-test; echo 1 >packages/one; fi
        echo home >>~/.of-a-test/x; cat ~/.of-a-test/x
        rm -r ~/.of-a-test; mkdir ~/.of-a-test; echo home >~/.of-a-test/x
    """
    clean = script("rm -r ~/.of-a-test; exit 1", id="3")

    def steps(lock: str, more: str = "") -> list[Node]:
        return [script(f"echo {lock} >a.lock"), script(install + more, id="2", cache=cache), clean]

    end = await master.run(task(*steps("1")))
    assert (end.result.state, end.notes) == (State.FAILED, ())
    assert master.stdout(end.attempt_id, "2") == b"home\n"
    assert [(one.key, one.files, one.size) for one in caches(master)] == [("pip", 2, 7)]
    end = await master.run(task(*steps("1")))
    assert master.stdout(end.attempt_id, "2") == b"hit\nhome\nhome\n"
    end = await master.run(task(*steps("2", "\necho 2 >packages/two")))
    assert master.stdout(end.attempt_id, "2") == b"hit\nhome\nhome\n"
    assert caches(master)[-1].files == 3
    assert len({one.files_hash for one in caches(master)}) == 2


async def test_tilde_in_a_cache_path_follows_the_home_variable(
    master: FakeMaster, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    top = tmp_path if request.node.callspec.params["agent"] == "host" else "/tmp"
    text = "mkdir -p ~/.packages; echo x >>~/.packages/list; cat ~/.packages/list"
    cache = Cache(paths=("~/.packages",), key="k")
    for home, expected in (("a", b"x\n"), ("b/", b"x\nx\n")):
        end = await master.run(task(script(text, cache=cache, env={"HOME": f"{top}/{home}"})))
        assert (master.stdout(end.attempt_id), end.notes) == (expected, ())


@pytest.mark.by_day("host")
async def test_an_unchanged_cache_is_not_stored_again(master: FakeMaster) -> None:
    cache = Cache(paths=("packages",), key="pip", files=("lock",))
    text = "[ -e packages ] || { mkdir packages; echo 1 >packages/one; touch -t 202001010000 packages/one packages; }"

    def steps(lock: str) -> Task:
        return task(script(f"echo {lock} >lock"), script(text, id="2", cache=cache))

    await master.run(steps("1"))
    await master.run(steps("1"))
    assert len(caches(master)) == 1
    before = master.files.calls["put"]
    await master.run(steps("2"))
    first, second = caches(master)
    assert (first.bundle, master.files.calls["put"]) == (second.bundle, before)
    assert first.files_hash != second.files_hash


@pytest.mark.by_day("host")
async def test_starting_a_container_for_files_is_a_phase_of_its_own(master: FakeMaster) -> None:
    cached = script("echo 1 >one", cache=Cache(paths=("one",), key="k", files=("lock",)))
    end = await master.run(task(cached, artifacts=(Artifact(name="one", paths=("one",)),), shares_workspace=True))
    [started] = (event for event in master.events if isinstance(event, StepStarted))
    [runtime] = (event.runtime for event in master.events if isinstance(event, Accepted))
    has_started_one = ["container" in {name for name, _, _ in event.phases} for event in (started, end)]
    # Without a pod, the artifact is read through a second container.
    assert has_started_one == [runtime in {"docker", "oci", "kubernetes"}, runtime in {"docker", "oci"}]


@pytest.mark.by_day("host")
async def test_cache_errors_never_fail_a_step(master: FakeMaster) -> None:
    master.files.is_full = True
    end = await master.run(task(script("echo 1 >one", cache=Cache(paths=("one",), key="a"))))
    assert end.result.state is State.SUCCEEDED
    reason = "no master responded to a file transfer for 2 s: the disk is full"
    assert end.notes == (f"a task: the cache a was not stored: {reason}",)
    end = await master.run(task(script("echo 1 >one", cache=Cache(paths=("two",), key="a"))))
    assert end.notes == ("a task: the cache a was not stored: there is no file at two",)
    master.files.caches["a", ""] = "0" * 64
    end = await master.run(task(script("echo 1 >one; exit 2", cache=Cache(paths=("one",), key="a"))))
    assert end.result.exit_code == 2
    assert end.notes == ("a task: the cache a was not restored: no master has these files any more",)


async def test_artifact_with_many_small_files_round_trips(master: FakeMaster) -> None:
    count = nightly.seeds(2_500, 10_000)
    text = f"mkdir many; cd many; i=0; while [ $i -lt {count} ]; do i=$((i+1)); echo $i >$i; done"
    end = await master.run(keeping(text, Artifact(name="many", paths=("many",))))
    assert end.result.state is State.SUCCEEDED, end.result.reason
    stored = master.artifacts_of(end.attempt_id)["many"]
    assert stored.files == count
    given = (StoredFiles(directory="in", bundle=stored.bundle),)
    end = await master.run(keeping("ls in | wc -l; cat in/* | sort -n | tail -n 1"), files=given)
    assert master.stdout(end.attempt_id).split() == [b"%d" % count] * 2


@pytest.mark.by_day("host")
async def test_cache_restores_only_its_own_paths(master: FakeMaster) -> None:
    async def built(version: str, *paths: str) -> tuple[bytes, str]:
        cached = script(
            "cat build/app src; mkdir -p build; cp src build/app", id="2", cache=Cache(paths=paths, key="k")
        )
        end = await master.run(task(script(f"echo {version} >src; mkdir build; : >build/app"), cached))
        [*_, started] = (event for event in master.events if isinstance(event, StepStarted))
        note, _, duration = started.note.rpartition(", ")
        assert duration.endswith(" s")
        return master.stdout(end.attempt_id, "2") + master.stderr(end.attempt_id, "2"), note

    assert await built("old", ".") == (b"old\n", "cache k: miss")
    assert await built("new", "build") == (b"new\n", "cache k: miss")
    assert await built("next", "./build/") == (b"new\nnext\n", "cache k: hit, 1 file, 4 B")
    assert len({one.files_hash for one in caches(master)}) == 2


async def test_symlink_named_by_a_path_is_followed(master: FakeMaster) -> None:
    links = 'mkdir -p out/x86; ln -s out/x86 release; ln -s "$PWD/release" latest; ln -s out way; ln -s /etc away'
    paths = {"dir": "release", "chain": "latest/*", "above": "way/x86/app", "file": "out/cur"}
    kept = [Artifact(name=name, paths=(path,)) for name, path in paths.items()]
    end = await master.run(keeping(f"{links}; printf app >out/x86/app; ln -s x86/app out/cur", *kept))
    assert (end.result.state, end.notes) == (State.SUCCEEDED, ()), end.result.reason
    stored = {name: master.files.contents(one.bundle) for name, one in master.artifacts_of(end.attempt_id).items()}
    assert stored == {
        "dir": {"app": b"app"},
        "chain": {"app": b"app"},
        "above": {"app": b"app"},
        "file": {"cur": b"app"},
    }
    for nowhere in ("ln -s gone it", "ln -s /etc it", "ln -s it it"):
        end = await master.run(keeping(f"mkdir d; cd d; {nowhere}", Artifact(name="it", paths=("d/it",))))
        assert end.result.state is State.FAILED, nowhere
    cached = script("cat deps/x || echo made >deps/x", id="2", cache=Cache(paths=("deps",), key="k"))
    for _ in ("miss", "hit"):
        end = await master.run(task(script("mkdir real; ln -s real deps"), cached, script("cat real/x", id="3")))
    assert master.stdout(end.attempt_id, "2") == master.stdout(end.attempt_id, "3") == b"made\n"


async def test_named_symlink_is_followed_even_if_other_paths_overlap(master: FakeMaster) -> None:
    links = "mkdir real more build; ln -s real dist; ln -s ../more real/sub; ln -s ../more build/now"
    make = "printf a >real/a; printf b >more/b; printf c >more/c; printf n >n.txt"
    paths = {"beside": ("dist/a", "*.txt"), "nested": ("dist", "dist/sub"), "through": ("build", "build/now/b")}
    end = await master.run(keeping(f"{links}; {make}", *(Artifact(name=name, paths=paths[name]) for name in paths)))
    assert (end.result.state, end.notes) == (State.SUCCEEDED, ()), end.result.reason
    assert {name: master.files.contents(one.bundle) for name, one in master.artifacts_of(end.attempt_id).items()} == {
        "beside": {"dist/a": b"a", "n.txt": b"n"},
        "nested": {"a": b"a", "sub/b": b"b", "sub/c": b"c"},
        "through": {"now/b": b"b", "now/c": b"c"},
    }
    cache = Cache(paths=("*.txt", "dist", "dist/sub"), key="k")
    for _ in ("miss", "hit"):
        end = await master.run(
            task(script(links), script(f"cat real/a more/b n.txt || {{ {make}; }}", id="2", cache=cache))
        )
    assert master.stdout(end.attempt_id, "2") == b"abn"


async def test_artifact_can_be_restored_to_the_workspace_root(master: FakeMaster) -> None:
    end = await master.run(keeping("mkdir dist; echo app >dist/app", Artifact(name="app", paths=("dist/app",))))
    given = (StoredFiles(directory=".", bundle=master.artifacts_of(end.attempt_id)["app"].bundle),)
    wanted = (FilesFrom(directory="", task="build", artifact="app"),)
    end = await master.run(keeping("cat app", files=wanted), files=given)
    assert (master.stdout(end.attempt_id), end.notes) == (b"app\n", ())


async def test_checkpoint_stores_a_prefix_of_a_growing_file(master: FakeMaster) -> None:
    text = "mkdir s; cd s; head -c 3000000 /dev/zero >a-model; while :; do echo line >>log; echo x >status; done"
    assign = await master.assign(keeping(text, Artifact(name="state", paths=("s",), every_s=0.5)))
    await master.until(lambda: master.heard(ArtifactStored))
    files = master.files.contents(master.artifacts_of(assign.attempt_id)["state"].bundle)
    await master.send(Cancel(attempt_id=assign.attempt_id, reason="enough"))
    await master.finished(assign)
    assert len(files["a-model"]) == 3_000_000
    assert set(files["log"].splitlines()) == {b"line"}


@pytest.mark.parametrize("agent", [pytest.param("docker", marks=pytest.mark.engine)], indirect=True)
async def test_restore_accepts_a_user_with_an_empty_group(master: FakeMaster) -> None:
    cache = Cache(paths=("/tmp/packages",), key="k")
    await master.run(task(script("mkdir /tmp/packages; echo 1 >/tmp/packages/one", cache=cache)))
    end = await master.run(task(script("stat -c %u /tmp/packages/one", user="1000:", cache=cache)))
    assert (master.stdout(end.attempt_id), end.notes) == (b"1000\n", ())


@pytest.mark.parametrize("agent", [pytest.param("docker", marks=pytest.mark.engine)], indirect=True)
async def test_step_can_write_beside_a_restored_cache_path(master: FakeMaster) -> None:
    cache = Cache(paths=("/tmp/tool/packages",), key="k")
    text = "mkdir -p /tmp/tool/packages /tmp/tool/logs; cd /tmp/tool; cat packages/one || echo 1 >packages/one"
    for expected in (b"", b"1\n"):
        end = await master.run(task(script(text, user="1000", cache=cache)))
        assert (end.result.state, master.stdout(end.attempt_id), end.notes) == (State.SUCCEEDED, expected, ())


on_runtimes_with_binds = pytest.mark.parametrize(
    "agent", ["sandbox", pytest.param("docker", marks=pytest.mark.engine), *ON_OCI_BY_NIGHT], indirect=True
)


@pytest.fixture
def bound(tmp_path: Path) -> Path:
    """Return a directory that tasks may mount."""
    return tmp_path / "bound"


def mounting(text: str, paths: tuple[str, ...], *mounts: Mount) -> Task:
    step = script(text, cache=Cache(paths=paths, key="k"))
    return task(step, contexts=(Context(id=step.context, image="busybox", mounts=mounts),))


@on_runtimes_with_binds
async def test_binds_below_a_cache_path_are_neither_saved_nor_overwritten(master: FakeMaster, bound: Path) -> None:
    (bound / "shared").mkdir()
    mounts = (
        Mount(kind="bind", source=str(bound / "token"), target="/tmp/c/[token]", is_read_only=True),
        Mount(kind="bind", source=str(bound / "shared"), target="/tmp/c/shared/"),
        Mount(kind="volume", source="own", target="/tmp/c/volume"),
    )
    text = "cd /tmp/c; cat ?token? shared/file; if [ -e z ]; then cat volume/v z; else echo v >volume/v; echo z >z; fi"
    for content, output in (("old ", b"old old "), ("new ", b"new new v\nz\n")):
        for name in ("token", "shared/file"):
            (bound / name).write_text(content)
        assign = await master.assign(mounting(text, ("/tmp/c",), *mounts), volumes=(Volume(name="own"),))
        end = await master.finished(assign)
        await master.send(Release(run_id=assign.run_id))
        assert (master.stdout(end.attempt_id), end.notes) == (output, ())
    [stored] = caches(master)
    assert set(master.files.contents(stored.bundle)) == {"tmp/c/volume/v", "tmp/c/z"}


@on_runtimes_with_binds
async def test_bind_is_cached_if_a_cache_path_names_it(master: FakeMaster, bound: Path) -> None:
    mount = Mount(kind="bind", source=str(bound), target="/tmp/c/shared")
    for text in ("echo 1 >/tmp/c/shared/file", "true"):
        (bound / "file").unlink(missing_ok=True)
        end = await master.run(mounting(text, ("/tmp/c", "/tmp/c/shared"), mount))
        assert ((bound / "file").read_text(), end.notes) == ("1\n", ())


@on_runtimes_with_binds
async def test_bind_below_a_linked_cache_path_is_not_saved(master: FakeMaster, bound: Path) -> None:
    (bound / "token").write_text("secret")
    mount = Mount(kind="bind", source=str(bound), target="/tmp/real/shared")
    await master.run(mounting("ln -s real /tmp/c; echo z >/tmp/c/z", ("/tmp/c",), mount))
    assert [set(master.files.contents(stored.bundle)) for stored in caches(master)] == [{"tmp/c/z"}]


@on_runtimes_with_binds
async def test_cached_file_does_not_replace_a_mount(master: FakeMaster, bound: Path) -> None:
    (bound / "file").write_text("kept")
    await master.run(mounting("echo 1 >/tmp/c", ("/tmp/c",)))
    end = await master.run(mounting("true", ("/tmp/c",), Mount(kind="bind", source=str(bound), target="/tmp/c")))
    assert end.notes == ("a task: the cache k was not restored: /tmp/c would replace a mount",)
    assert (bound / "file").read_text() == "kept"


@pytest.mark.parametrize("agent", [pytest.param("docker", marks=pytest.mark.engine)], indirect=True)
async def test_bind_whose_target_is_behind_a_link_is_not_saved(master: FakeMaster, bound: Path) -> None:
    (bound / "token").write_text("secret")
    link = script("mkdir real; ln -s real link")
    fill = script("cat real/shared/token; echo z >real/z", id="2", context="c2", cache=Cache(paths=("real",), key="k"))
    mount = Mount(kind="bind", source=str(bound), target="/workspace/link/shared")
    contexts = (Context(id=link.context, image="busybox"), Context(id="c2", image="busybox", mounts=(mount,)))
    end = await master.run(task(link, fill, contexts=contexts, shares_workspace=True))
    assert master.stdout(end.attempt_id, "2") == b"secret"
    assert [set(master.files.contents(stored.bundle)) for stored in caches(master)] == [{"workspace/real/z"}]


@pytest.mark.parametrize(
    ("paths", "expected"),
    [(("out",), {"z"}), (("link",), {"z"}), ((".",), {"out/z"}), (("out", "out/keys"), {"z", "keys/token"})],
)
@on_runtimes_with_binds
async def test_artifact_omits_a_bind_unless_a_path_names_it(
    master: FakeMaster, bound: Path, request: pytest.FixtureRequest, paths: tuple[str, ...], expected: set[str]
) -> None:
    (bound / "token").write_text("secret")
    mount = Mount(kind="bind", source=str(bound), target="/workspace/out/keys", is_read_only=True)
    step = script("cd /workspace; ln -s out link; echo z >out/z")
    contexts = (Context(id=step.context, image="busybox", mounts=(mount,)),)
    artifacts = (Artifact(name="out", paths=paths),)
    end = await master.run(task(step, contexts=contexts, artifacts=artifacts, shares_workspace=True))
    stored = master.artifacts_of(end.attempt_id)["out"]
    sees_binds = request.node.callspec.params["agent"] != "sandbox"
    assert set(master.files.contents(stored.bundle)) == (expected if sees_binds else expected - {"keys/token"})
    assert any("omits mounted files" in note for note in end.notes) == (sees_binds and len(paths) == 1)
