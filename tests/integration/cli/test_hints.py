"""Tests of the commands that the CLI suggests in hints to fix an error, such as a missing role or secret.

Each command must work as printed, fix the error, and grant nothing else. The tests use the project `shop`, which is not
the caller's default project. A strict project is one with safer defaults.
"""

import asyncio
import re
import shlex
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.cli.process.background import run_service_in_thread
from pistage.cli.root import execute
from pistage.core import commands as c
from pistage.core.model import FailureClass, Result, State
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.repositories.settings import ForkRule
from pistage.master.secrets.cluster_key import make_key_file
from pistage.value import replace
from pistage.wire.secrets import SECRETS_PATH, SecretsRequest
from pistage.wire.stored_files import pack_fields
from tests.support.cli.served_master import Served
from tests.support.master.fakes import HELLO_YAML, TOKEN, FakeAgent, a_master, an_agent
from tests.support.master.repositories import NAME, NOWHERE, a_pull_request, a_push, a_repository, a_run_of
from tests.support.master.secrets.secret_requests import FEATURES
from tests.support.master.users import a_project, a_user

NEEDS_KEY = "name: CI\nimage: busybox\nrun: x\nretry: 0\nsecrets: {KEY: key}\n"
OTHER = "shop/other"
FORK = a_pull_request(is_fork=True)


class Shop:
    """A master with a fake agent, and a terminal."""

    def __init__(self, served: Served, agent: FakeAgent, capsys: pytest.CaptureFixture[str]) -> None:
        self.api, self.do, self.agent, self.capsys = served.api, served.do, agent, capsys

    def type(self, line: str, *, token: str = TOKEN, is_refused: bool = False) -> str:
        code = execute([*shlex.split(line), "--token", token])
        printed = "".join(self.capsys.readouterr())
        assert bool(code) == is_refused, printed
        return printed

    def follow(self, printed: str, *more: str) -> None:
        """Run the first command that was printed in backticks, or at the end of a line."""
        found = re.search(r"`pistage ([^`]+)`|: pistage (.+)", printed)
        assert found, printed
        self.type(" ".join([found[1] or found[2], *more]))

    def call(self, method: str, path: str, **body: Any) -> Any:
        status, answer = self.do(self.api.call(method, f"/api/v1/{path}?project=shop", json=body or None))
        assert status < 300, answer
        return answer

    def refusal_of(self, git: GitFacts) -> str:
        """Run a task that needs the secret. Return "" if it gets the secret, else what `why` prints."""
        run_id, is_given = self.do(self._ask(git))
        return "" if is_given else self.type(f"why {run_id} --project shop")

    async def _ask(self, git: GitFacts) -> tuple[str, bool]:
        run_id = await a_run_of(
            self.api, replace(git, commit=wire.new_id().encode().hex()[-40:]), NEEDS_KEY, project="shop"
        )
        assign = await self.agent.receive(wire.Assign)
        request = SecretsRequest(attempt_id=assign.attempt_id, fence=assign.fence, incarnation="i1")
        async with self.api.session.post(self.api.url + SECRETS_PATH, data=pack_fields(request)) as answer:
            refusal = None if answer.ok else await answer.json()
        await self.agent.accept(assign)
        if refusal is None:
            await self.agent.finish(assign)
        else:
            reason = f"{refusal['detail']} ({refusal['hint']})"
            result = Result(state=State.FAILED, failure=FailureClass.FAILURE, reason=reason)
            await self.agent.report(
                c.Finished(at=wire.now_ms(), attempt_id=assign.attempt_id, fence=assign.fence, result=result)
            )
        return run_id, refusal is None


@pytest.fixture
def shop(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Iterator[Shop]:
    @asynccontextmanager
    async def serving() -> AsyncIterator[Shop]:
        make_key_file(tmp_path / "key")
        async with (
            a_master(tmp_path / "master", cluster_key_file=tmp_path / "key", lease=600) as api,
            an_agent(api, **FEATURES) as (agent, _),
        ):
            await a_project(api, "shop")
            for name in (NAME, OTHER):
                await a_repository(api, name, project="shop", forks=ForkRule.RUN, url=f"{NOWHERE}/{name}")
            yield Shop(Served(api, asyncio.get_running_loop()), agent, capsys)

    with run_service_in_thread(serving(), when_failed=lambda _: None) as shop:
        monkeypatch.setenv("PISTAGE_SERVER", shop.api.url)
        yield shop


def test_the_hint_for_a_missing_role_grants_only_that_role(shop: Shop, tmp_path: Path) -> None:
    ada = shop.do(a_user(shop.api, "ada", shop="viewer")).token
    (tmp_path / "hello.yaml").write_text(HELLO_YAML)
    put = f"action put {tmp_path}/hello.yaml --project shop"
    shop.follow(shop.type(put, token=ada, is_refused=True))
    shop.type(put, token=ada)
    shop.type("member add ada --role admin --project shop", token=ada, is_refused=True)
    shop.type("ps --project default", token=ada, is_refused=True)


def test_the_hint_for_a_missing_secret_sets_it_in_the_project(shop: Shop, tmp_path: Path) -> None:
    (tmp_path / "value").write_text("the deploy key")
    shop.follow(shop.refusal_of(a_push()), f"--file {tmp_path}/value")
    assert not shop.refusal_of(a_push())
    assert shop.refusal_of(FORK)
    assert not shop.type("secret ls -o name")


def test_strict_dry_run_suggests_binding_a_secret_to_repositories_that_use_it(shop: Shop) -> None:
    shop.call("PUT", "secrets/key", value="the deploy key")
    assert not shop.refusal_of(a_push())
    shop.follow(shop.type("project set shop --strict --dry-run"))
    shop.type("project set shop --strict")
    assert not shop.refusal_of(a_push())
    assert shop.refusal_of(a_push(repository=OTHER))


@pytest.mark.parametrize("git", [a_push(), a_push("", event=GitEvent.TAG, tag="v1")], ids=["branch", "tag"])
def test_the_hint_of_a_strict_project_allows_only_the_ref_of_the_run(shop: Shop, git: GitFacts) -> None:
    shop.type("project set shop --strict")
    shop.call("PUT", "secrets/key", value="the deploy key")
    assert "pistage secret set" not in shop.refusal_of(FORK)
    shop.follow(shop.refusal_of(git))
    assert not shop.refusal_of(git)
    assert shop.refusal_of(a_push("topic"))
    assert shop.refusal_of(a_push(repository=OTHER))


def test_the_hint_for_a_pull_request_of_a_strict_project_allows_only_its_repository(shop: Shop) -> None:
    shop.type("project set shop --strict")
    shop.call("PUT", "secrets/key", value="the deploy key")
    refusal = shop.refusal_of(a_pull_request(2))
    assert "for all branches" in refusal
    shop.follow(refusal)
    assert not shop.refusal_of(a_pull_request(2))
    assert shop.refusal_of(FORK)
    assert shop.refusal_of(a_push(repository=OTHER))


def test_the_hint_for_another_repository_adds_a_value_that_is_as_narrow(shop: Shop, tmp_path: Path) -> None:
    (tmp_path / "value").write_text("its own key")
    shop.call("PUT", "secrets/key", value="the deploy key", repositories=[NAME], branches=["main"])
    shop.follow(shop.refusal_of(a_push(repository=OTHER)), f"--file {tmp_path}/value")
    assert [one["repositories"] for one in shop.call("GET", "secrets")["items"]] == [[NAME], [OTHER]]
    assert not shop.refusal_of(a_push(repository=OTHER)) + shop.refusal_of(a_push())
    assert shop.refusal_of(a_push("topic", repository=OTHER))
    assert "select one with --repo" in shop.type("secret rm key --project shop", is_refused=True)
    shop.type(f"secret rm key --repo {OTHER} --project shop")
    assert shop.refusal_of(a_push(repository=OTHER)) and not shop.refusal_of(a_push())


def test_hint_never_suggests_giving_a_secret_to_untrusted_runs(shop: Shop) -> None:
    shop.call("PUT", "secrets/key", value="the deploy key")
    manual = shop.refusal_of(a_push(event=GitEvent.MANUAL, is_marked_untrusted=True))
    fork = shop.refusal_of(FORK)
    assert "push a tag" in manual and "merge it" in fork
    local_run = "--only main --untrusted"  # reproduces the failure without secrets
    assert "--untrusted" not in (manual + fork).replace(local_run, "")
    assert not shop.refusal_of(a_push("", event=GitEvent.MANUAL, tag="v1"))


def test_hint_for_a_queue_closed_to_untrusted_runs_opens_only_that_queue(shop: Shop, tmp_path: Path) -> None:
    def run_in(queue: str) -> Any:
        return shop.call("POST", "runs", definition=f"{HELLO_YAML}queue: {queue}\n", untrusted=True)

    for queue in ("gpu", "deploys"):
        shop.type(f"queue set {queue} --limit 5")
    shop.follow(shop.type(f"show {run_in('gpu')['id']} --project shop"))
    assert [run_in(queue)["queue"] for queue in ("gpu", "deploys")] == ["gpu", "default"]
