"""Tests of when and what the cache of a step stores.

They use a real agent and a fake master.
"""

import os
import tempfile
import time
from pathlib import Path

import pytest

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.process.directory_files import DirectoryTree
from pistage.core.attempt_events import StepFinished
from pistage.core.model import State
from pistage.core.plans.artifacts_and_caches import Cache
from pistage.core.plans.plan import FailureClass, When
from pistage.value import replace
from pistage.wire import Cancel
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent

pytestmark = pytest.mark.real_clock("the agent runs steps as real processes")


async def test_a_cache_may_hold_a_file_from_the_distant_future(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("host")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:  # tmpfs accepts any modification time
        text = f"echo text >{directory}/file; touch -d @100000000000 {directory}/file"
        for _ in ("nothing is put back", "the file is"):
            end = await master.run(task(script(text, cache=Cache(paths=(directory,), key="k"))))
            assert (end.result.state, end.notes) == (State.SUCCEEDED, ()), end
        [bundle] = master.files.caches.values()
        assert master.files.contents(bundle) == {f"{directory.strip('/')}/file": b"text\n"}


@pytest.mark.parametrize("last", ["true", "false"])
async def test_cache_that_spans_the_task_is_saved_after_the_last_step_unless_one_fails(
    master: FakeMaster, start_agent: StartAgent, last: str
) -> None:
    await start_agent("host")
    steps = (
        script("mkdir packages; echo 1 >packages/one", cache=Cache(paths=("packages",), key="k", spans_task=True)),
        script(f"echo 2 >packages/two; {last}", id="2"),
        script("true", id="3", when=When.FAILURE),
    )
    end = await master.run(task(*steps))
    saved = [sorted(master.files.contents(bundle)) for bundle in master.files.caches.values()]
    assert saved == ([["workspace/packages/one", "workspace/packages/two"]] if last == "true" else []), end


async def test_cache_is_saved_after_its_step_has_finished(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("host")
    end = await master.run(task(script("echo 1 >one", cache=Cache(paths=("one",), key="k"))))
    assert [event.kind for event in master.events[-3:]] == ["step_finished", "cache_stored", "finished"]
    assert "cache_save" in {name for name, _, _ in end.phases}


async def test_cancellation_ends_a_cache_save_and_skips_the_next_step(
    master: FakeMaster, start_agent: StartAgent
) -> None:
    await start_agent("host")
    master.files.is_full = True
    steps = (script("echo 1 >one", cache=Cache(paths=("one",), key="k")), script("true", id="2"))
    assign = await master.assign(task(*steps))
    await master.until(lambda: master.files.calls["put"] > 0)
    await master.send(Cancel(attempt_id=assign.attempt_id, reason="asked"))
    end = await master.finished(assign)
    states = [event.result.state for event in master.events if isinstance(event, StepFinished)]
    assert (states, end.result.state) == ([State.SUCCEEDED, State.SKIPPED], State.CANCELLED)
    assert not master.files.caches


async def test_files_that_the_host_keeps_do_not_count_as_changes(
    master: FakeMaster, start_agent: StartAgent, tmp_path: Path
) -> None:
    await start_agent("host")
    (file := tmp_path / "package").write_text("1")
    work = task(script("true", cache=Cache(paths=(str(file),), key="k")))
    await master.run(work)
    os.utime(file, (1_000, 1_000))  # as on another agent, which has downloaded the same package at another time
    end = await master.run(work)
    assert (end.result.state, end.notes, len(master.files.uploads)) == (State.SUCCEEDED, (), 1)


async def test_partial_hit_stores_new_contents_with_the_same_size_and_time(
    master: FakeMaster, start_agent: StartAgent
) -> None:
    await start_agent("host")
    cache = Cache(paths=("package",), key="k", files=("lock",))
    install = script("cat lock >package; touch -t 198510260815 package", id="2", cache=cache)
    for version in ("1.0.1", "1.0.2"):
        await master.run(task(script(f"printf {version} >lock"), install))
    saved = [master.files.contents(bundle) for bundle in master.files.caches.values()]
    assert saved == [{"workspace/package": b"1.0.1"}, {"workspace/package": b"1.0.2"}]


async def test_cache_is_not_saved_after_a_restore_that_failed_while_writing(
    master: FakeMaster, start_agent: StartAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> None:
        raise ExecutionError(FailureClass.FAILURE, "the disk is full")

    await start_agent("host")
    cache = Cache(paths=("one",), key="k")
    await master.run(task(script("echo whole >one", cache=cache)))
    monkeypatch.setattr(DirectoryTree, "write", fail)
    end = await master.run(task(script("printf who >one", cache=cache)))
    assert (end.result.state, "was not restored: the disk is full" in end.notes[0]) == (State.SUCCEEDED, True)
    [bundle] = master.files.caches.values()
    assert master.files.contents(bundle) == {"workspace/one": b"whole\n"}


async def test_edit_that_keeps_size_and_time_is_saved(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("host")
    saved = []
    for text in ("printf 1 >a", "printf 2 >a", "printf 3 >a; printf 3 >b"):
        await master.run(task(script(f"{text}; touch -t 198510260815 a", cache=Cache(paths=("a", "b"), key="k"))))
        saved += [list(master.files.contents(bundle).values()) for bundle in master.files.caches.values()]
    assert saved == [[b"1"], [b"2"], [b"3", b"3"]]  # each is a state that a step has left, never a mixture


async def test_cache_is_saved_only_when_its_named_step_succeeds(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("host")
    caches = [Cache(paths=(name,), key=name, saving_step=f"save {name}") for name in "ab"]
    steps = (
        script("printf early >a", cache=caches[0]),
        script("printf wanted | tee a >b", id="2", cache=caches[1]),
        replace(script("true", id="3"), name="save a"),
        replace(script("printf late >a; false", id="4", may_fail=True), name="save b"),
    )
    await master.run(task(*steps))
    saved = {key: list(master.files.contents(bundle).values()) for (key, _), bundle in master.files.caches.items()}
    assert saved == {"a": [b"wanted"]}


async def test_without_fallback_a_removed_dependency_is_gone(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("host")
    for lock, is_exact_only, expected in (
        ("a b", False, "false a b"),
        ("a", False, "false a b"),
        ("a", True, "false a"),
        ("a", True, "true a"),
        ("c", True, "false c"),
    ):
        cache = Cache(paths=("env",), key="k", files=("lock",), is_exact_only=is_exact_only)
        install = script("mkdir -p env; cd env; touch $(cat ../lock); echo $PISTAGE_CACHE_HIT *", id="2", cache=cache)
        end = await master.run(task(script(f"echo {lock} >lock"), install))
        assert master.stdout(end.attempt_id, "2").decode().strip() == expected


async def test_without_fallback_a_misspelled_lock_file_is_noted(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("host")
    cache = Cache(paths=("env",), key="k", files=("lokc",), is_exact_only=True)
    [note] = (await master.run(task(script("echo 1 >env", cache=cache)))).notes
    assert (note.endswith("cache.files matches no file: lokc"), master.files.caches) == (True, {})


def times_in(master: FakeMaster, attempt_id: str, step: str = "1") -> list[float]:
    return [float(word) for word in master.stdout(attempt_id, step).split()]


@pytest.mark.parametrize("ahead_s", [0, 3_600])
async def test_cache_of_another_run_is_older_than_the_task(
    master: FakeMaster, start_agent: StartAgent, ahead_s: int
) -> None:
    await start_agent("host")
    cache, at_s = Cache(paths=("b",), key="k"), int(time.time()) + ahead_s
    made = f"mkdir b; touch -d @{at_s + 1} b/object; touch -d @{at_s + 2} b/app; ln -s app b/link; touch -d @5 b/old"
    await master.run(task(script(made, cache=cache)))
    for _ in range(2):
        steps = script("touch source"), script("stat -c %Y b/old b/object b/app b/link b source", id="2", cache=cache)
        end = await master.run(task(*steps))
        old, compiled, linked, *others, source = times_in(master, end.attempt_id, "2")
        assert old == 5 < compiled < linked
        assert max(linked, *others) < source
    assert len(master.files.uploads) == 1, "backdating is no change"


async def test_later_step_gets_the_cache_that_its_task_has_saved(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("host")
    cache = Cache(paths=("app",), key="k")
    await master.run(task(script("echo 1 >app", cache=cache)))
    look = "cat app; stat -c %.9Y app"
    end = await master.run(task(script(f"echo 2 >app; {look}", cache=cache), script(look, id="2", cache=cache)))
    assert master.stdout(end.attempt_id, "2") == master.stdout(end.attempt_id, "1")
    assert master.files.calls["find"] == 2, "another run may have replaced the cache on the masters"
