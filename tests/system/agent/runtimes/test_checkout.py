"""Tests of Git checkouts on every runtime: file permissions, cancellation, timeouts and agent restarts."""

import asyncio
import fcntl
import os
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.agent.service import AgentService
from pistage.core.commands import ArtifactStored, StepStarted
from pistage.core.model import State
from pistage.core.plans.artifacts_and_caches import Artifact
from pistage.core.plans.git import Checkout
from pistage.core.plans.plan import Context, FailureClass, Node, Task
from pistage.wire.git import CheckoutAccess
from tests.support.agent.agent_process import agent_process
from tests.support.agent.checkouts import CheckoutServer, a_checkout_server
from tests.support.agent.fake_master import WAIT_S, FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent, nothing_left
from tests.support.agent.runtimes.oci import an_agent_on
from tests.support.kubernetes.agents import settings_in
from tests.support.kubernetes.cluster import Namespace
from tests.support.master.repositories import a_push
from tests.support.nightly import only


@pytest.fixture
async def server(tmp_path: Path, master: FakeMaster) -> AsyncIterator[CheckoutServer]:
    async with a_checkout_server(tmp_path / "server") as made:
        master.access = CheckoutAccess(remote=made.remote(), repository_id="1")
        yield made


@pytest.fixture
def commit(server: CheckoutServer) -> str:
    prices = server.repository("prices")
    (prices.directory / "link").symlink_to("src/a")
    return prices.commit({"src/a": "one\n"})


def checked_out(*steps: Node, **fields: Any) -> Task:
    return task(*steps, checkout=Checkout(), shares_workspace=True, **fields)


@pytest.mark.parametrize("runtime", ["sandbox", "host"])
async def test_process_starts_in_the_checkout(
    master: FakeMaster, start_agent: StartAgent, commit: str, runtime: str
) -> None:
    await start_agent(runtime)
    steps = (
        script('cat link; git diff-files; git status -s; git rev-parse HEAD; echo "$CI $PISTAGE_GIT_COMMIT"'),
        script("true", id="2"),
    )
    end = await master.run(checked_out(*steps), git=a_push(commit=commit))
    assert end.result.state is State.SUCCEEDED, master.stderr(end.attempt_id)
    assert master.stdout(end.attempt_id).decode() == f"one\n{commit}\ntrue {commit}\n"
    first, second = (event.note for event in master.events if isinstance(event, StepStarted))
    assert (first.rpartition(",")[0], second) == (f"checkout of {commit[:7]}: 2 files, 4 B", "")


async def test_first_step_notes_that_the_checkout_may_lack_tags(
    master: FakeMaster, start_agent: StartAgent, server: CheckoutServer, commit: str
) -> None:
    await start_agent("host")
    for login in (server.login, ("bot", "another")):
        server.login = login
        end = await master.run(checked_out(script("true")), git=a_push(commit=commit))
        assert end.result.state is State.SUCCEEDED
    notes = [event.note for event in master.events if isinstance(event, StepStarted)]
    assert ["may lack new tags" in note for note in notes] == [False, True]


@pytest.fixture(params=["docker", "oci"])
async def agent_with_images(
    request: pytest.FixtureRequest, start_agent: StartAgent, engine: str, tmp_path: Path
) -> AsyncIterator[AgentService]:
    async with an_agent_on(request.param, start_agent, engine, tmp_path, "alpine/git") as agent:
        yield agent


@pytest.mark.nightly("tests/integration/agent/checkout/test_shared_answers.py")
@pytest.mark.engine
@pytest.mark.usefixtures("agent_with_images")
async def test_next_task_sees_a_tag_that_was_just_pushed_moved_or_deleted(
    master: FakeMaster, server: CheckoutServer
) -> None:
    prices = server.repository("prices")
    older = prices.commit({"a": "1"})
    git = a_push(commit=prices.commit({"a": "2"}))

    async def tags_of_next_task() -> list[bytes]:
        end = await master.run(checked_out(script("git tag --points-at HEAD"), image="alpine/git"), git=git)
        assert end.result.state is State.SUCCEEDED, master.stderr(end.attempt_id)
        return master.stdout(end.attempt_id).split()

    assert await tags_of_next_task() == []
    prices.git("tag", "-am", "One", "v1")
    prices.git("tag", "stable")
    assert await tags_of_next_task() == [b"stable", b"v1"]
    prices.git("tag", "--force", "stable", older)
    assert await tags_of_next_task() == [b"v1"]
    prices.git("tag", "--delete", "v1")
    assert await tags_of_next_task() == []


@pytest.mark.engine
@pytest.mark.usefixtures("agent_with_images")
async def test_any_user_can_write_to_the_checkout_and_use_git(master: FakeMaster, commit: str) -> None:
    git = a_push(commit=commit)
    end = await master.run(
        checked_out(script("cat link; echo 2 > src/a; touch b; rm link"), image="nonroot:1"), git=git
    )
    assert (end.result.state, master.stdout(end.attempt_id)) == (State.SUCCEEDED, b"one\n"), end.result
    steps = (
        script("echo two >> src/a"),
        script("echo 3 >> src/a; touch src/b; git add src; git status -s", id="2", context="c2", user="1234"),
    )
    contexts = (Context(id="c1", image="busybox"), Context(id="c2", image="alpine/git"))
    end = await master.run(replace(checked_out(*steps), contexts=contexts), git=git)
    assert end.result.state is State.SUCCEEDED, master.stderr(end.attempt_id, "2")
    assert master.stdout(end.attempt_id, "2") == b"M  src/a\nA  src/b\n"


@pytest.mark.engine
@pytest.mark.usefixtures("agent_with_images")
@pytest.mark.parametrize(
    ("users", "modes"),
    [
        ((None, None), b"755 644"),
        *only((("1000", "1000:5"), b"755 644"), ((None, "1000"), b"777 666")),
        (("1000", None), b"755 644"),
        (("1000", "1001"), b"777 666"),
    ],
)
async def test_checkout_is_world_writable_only_if_a_step_needs_it(
    master: FakeMaster, commit: str, users: tuple[str | None, str | None], modes: bytes
) -> None:
    """`GIT_CONFIG_COUNT=0` makes Git behave as it did before version 2.38."""
    second = "echo $(stat -c %a . src/a); rm link; sed -i s/one/two/ src/a; GIT_CONFIG_COUNT=0 git status -s >&2"
    first = script("touch src/b; chmod 775 src/b", user=users[0])
    steps = first, script(second, id="2", context="c2", user=users[1])
    contexts = (Context(id="c1", image="busybox"), Context(id="c2", image="alpine/git"))
    work = replace(checked_out(*steps), contexts=contexts, artifacts=(Artifact(name="out", paths=("src",)),))
    end = await master.run(work, git=a_push(commit=commit))
    assert end.result.state is State.SUCCEEDED, (end.result.reason, master.stderr(end.attempt_id, "2"))
    assert master.stdout(end.attempt_id, "2").strip() == modes
    _, entries = master.files.read(master.artifacts_of(end.attempt_id)["out"].bundle)
    assert [entry.mode for entry in entries] == [0o644, 0o755]


@pytest.mark.engine
@pytest.mark.usefixtures("agent_with_images")
@pytest.mark.parametrize("user", [None, "1000:5"])
async def test_git_index_matches_the_files_without_hiding_edits(
    master: FakeMaster, server: CheckoutServer, user: str | None
) -> None:
    prices = server.repository("prices")
    (prices.directory / "link").symlink_to("a")
    commit = prices.commit({name: name for name in "abcde"} | {"empty": "", "new\nline\udcff": "1"})
    edits = "git diff-index --exit-code HEAD; cp -p e a; git diff-files --name-only; sleep 1; git add a; mv b c"
    step = script(f"{edits}; cp -p e d; git diff-files --name-only", user=user)
    end = await master.run(checked_out(step, image="alpine/git"), git=a_push(commit=commit))
    assert master.stdout(end.attempt_id) == b"a\nb\nc\nd\n", (end.result, master.stderr(end.attempt_id))


@pytest.mark.engine
@pytest.mark.usefixtures("agent_with_images")
@pytest.mark.parametrize("other", ["1001", "0"])
async def test_each_user_can_commit_and_fetch(master: FakeMaster, commit: str, other: str) -> None:
    work = """u=$(id -u); git config user.name $u; git config user.email $u@example.org
        for n in $(seq 50); do echo $u $n >src/$u-$n; done
        git add -A; git commit -qm $u; git tag -am $u by/$u; git fetch -q . HEAD; git reset -q
        git log --format=%an -2"""
    steps = script("true", user="1000"), script(work, id="2", user=other), script(work, id="3", user="1000")
    end = await master.run(checked_out(*steps, image="alpine/git"), git=a_push(commit=commit))
    assert master.stdout(end.attempt_id, "3").decode() == f"1000\n{other}\n", master.stderr(end.attempt_id, "3")


@pytest.mark.kubernetes
async def test_pod_steps_with_different_users_share_checkout_and_variables(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace, commit: str
) -> None:
    await start_agent(**settings_in(restricted))
    steps = (
        script("cat link; echo two >>src/a; git rev-parse HEAD >$PISTAGE_ENV/SEEN"),
        script(
            'echo 3 >>src/a; touch src/b; git add src; git status -s; echo "$SEEN"', id="2", context="c2", user="1234"
        ),
    )
    end = await master.run(checked_out(*steps, image="alpine/git", names_env=True), git=a_push(commit=commit))
    assert end.result.state is State.SUCCEEDED, (end.result.reason, master.stderr(end.attempt_id, "2"))
    assert master.stdout(end.attempt_id) == b"one\n"
    assert master.stdout(end.attempt_id, "2").decode() == f"M  src/a\nA  src/b\n{commit}\n"


async def test_cancel_or_timeout_ends_a_stalled_fetch(
    master: FakeMaster, start_agent: StartAgent, server: CheckoutServer, commit: str
) -> None:
    await start_agent("host")
    asked, git = server.stall(until_git_asks=True), a_push(commit=commit)
    assign = await master.assign(checked_out(script("true")), git=git)
    await asyncio.wait_for(asked.wait(), WAIT_S)
    await master.send(wire.Cancel(attempt_id=assign.attempt_id, reason="a newer push"))
    assert (await master.finished(assign)).result.state is State.CANCELLED
    assert (
        await master.run(checked_out(script("true"), timeout_s=0.5), git=git)
    ).result.failure is FailureClass.TIMEOUT
    server.instead, server.login = None, ("bot", "another")
    result = (await master.run(checked_out(script("true")), git=git)).result
    assert result.failure is FailureClass.PULL
    assert result.reason.startswith(f"the checkout of {commit[:7]} failed: the server requires credentials")
    assert not master.heard(StepStarted)


async def test_fetch_restarts_after_the_agent_is_killed(
    tmp_path: Path, master: FakeMaster, server: CheckoutServer, commit: str
) -> None:
    settings = {"data_dir": tmp_path / "agent", "masters": master.url, "runtime": "sandbox", "ignore_images": True}
    with agent_process(settings) as agent:
        asked = server.stall(until_git_asks=True)
        agent.start()
        assign = await master.assign(checked_out(script("cat link")), git=a_push(commit=commit))
        await asyncio.wait_for(asked.wait(), WAIT_S)
        agent.kill()
        (mirror,) = (tmp_path / "agent" / "mirrors").iterdir()
        opened = os.open(mirror, os.O_RDONLY)
        with pytest.raises(BlockingIOError):  # the killed agent's Git is still running, so the next agent waits
            fcntl.flock(opened, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.close(opened)
        server.instead = None
        agent.start()
        assert (await master.finished(assign)).result.state is State.SUCCEEDED
        assert master.stdout(assign.attempt_id) == b"one\n"


@pytest.mark.engine
async def test_restarted_agent_does_not_check_out_again(
    master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent, engine: str, commit: str
) -> None:
    first = await start_agent("docker", engine=engine)
    steps = script("echo two > src/a; echo written; sleep 2"), script("cat src/a", id="2")
    assign = await master.assign(checked_out(*steps), git=a_push(commit=commit))
    await master.until(lambda: master.heard(StepStarted))
    await stop_agent(first)
    second = await start_agent("docker", engine=engine)
    assert (await master.finished(assign)).result.state is State.SUCCEEDED
    assert master.stdout(assign.attempt_id, "2") == b"two\n"
    await nothing_left(engine, second.agent_id)


async def store_and_restore(master: FakeMaster, server: CheckoutServer, commit: str, work: Task) -> bytes:
    """Run a task from Git and then from its stored checkout, and return the output, which must be the same."""
    first = await master.run(work, git=a_push(commit=commit), stores_checkout_as=".checkout-1")
    [stored] = (one for one in master.events if isinstance(one, ArtifactStored))
    asked = server.stall()
    second = await master.run(work, git=a_push(commit=commit), stored_checkout=stored.bundle)
    assert (second.result.state, asked.is_set()) == (State.SUCCEEDED, False), second.result
    assert master.stdout(first.attempt_id) == master.stdout(second.attempt_id)
    return master.stdout(second.attempt_id)


@pytest.mark.git_lfs
@pytest.mark.parametrize("runtime", ["sandbox", "host"])
async def test_stored_checkout_is_whole_and_has_no_credentials(
    master: FakeMaster, start_agent: StartAgent, server: CheckoutServer, runtime: str
) -> None:
    await start_agent(runtime)
    tree = server.repository("prices")  # the fake master serves it as the submodule too
    (tree.directory / "outside").symlink_to("/etc/hosts")
    (tree.directory / "tool").touch(0o755)
    inner = tree.commit({".gitattributes": "*.png filter=lfs -text\n", "a.png": server.pointer_to(b"x" * 5_000_000)})
    (tree.directory / "lib").mkdir()
    tree.git("update-index", "--add", "--cacheinfo", f"160000,{inner},lib")
    commit = tree.commit({".gitmodules": '[submodule "lib"]\npath = lib\nurl = ../prices.git\n'})
    text = (
        "git diff-files; git status -s; git -C lib rev-parse HEAD; wc -c <lib/a.png; find . -printf '%p %m %l\\n'|sort"
    )
    work = replace(checked_out(script(text + "; touch new")), checkout=Checkout(has_submodules=True, has_lfs=True))
    assert (await store_and_restore(master, server, commit, work)).startswith(f"{inner}\n5000000\n".encode())
    stored = b"".join(master.files.blocks.values())
    remote = server.remote()
    assert [one.encode() in stored for one in (remote.url, remote.password, remote.authorization)] == [
        True,
        False,
        False,
    ]


@pytest.mark.engine
@pytest.mark.usefixtures("agent_with_images")
async def test_container_starts_in_a_stored_checkout(master: FakeMaster, server: CheckoutServer, commit: str) -> None:
    work = checked_out(script("cat link; echo two >src/a", user="1234"), image="busybox")
    assert await store_and_restore(master, server, commit, work) == b"one\n"


async def test_failed_transfer_of_a_checkout_causes_only_a_warning(
    master: FakeMaster, start_agent: StartAgent, commit: str
) -> None:
    await start_agent("host")
    master.files.size_max = 1
    for field, warning in (("stores_checkout_as", "was not stored"), ("stored_checkout", "so Git was used")):
        end = await master.run(checked_out(script("cat link")), git=a_push(commit=commit), **{field: "a" * 64})
        assert (end.result.state, master.stdout(end.attempt_id)) == (State.SUCCEEDED, b"one\n")
        assert warning in [event.note for event in master.events if isinstance(event, StepStarted)][-1]
