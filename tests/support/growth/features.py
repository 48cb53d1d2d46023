"""Uses every feature of a cluster, with a real agent, so that every kind of history exists."""

import hashlib
import hmac
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from aiohttp import web

from pistage.master.secrets.cluster_key import make_key_file
from tests.support.chaos.cluster import until
from tests.support.forges.github import FakeGitHub
from tests.support.forges.servers import a_forge, add_repository
from tests.support.master.approvals import waiting
from tests.support.master.fake_receiver import a_receiver
from tests.support.master.fakes import Api
from tests.support.master.reuse import a_real_agent
from tests.support.master.uploaded_trees import submit_tree
from tests.support.master.users import a_user

REPOSITORY = "shop/prices"
_WAIT_S = 300
_CI = """
name: CI
on: {push: [main], pull_request: true}
image: none
notify: ops
tasks:
  build:
    reuse: {paths: [src], for: forever}
    outputs: [version]
    artifacts: {program: out}
    run: mkdir out; echo 1 >out/version; echo 1.0 >"$PISTAGE_OUTPUTS/version"; echo built | tee "$PISTAGE_SUMMARY"
  docs: {paths: [docs], run: ls docs}
  test:
    needs: build
    matrix: {part: [one, two]}
    env: {VERSION: '{{ .needs.build.outputs.version }}'}
    reports: {junit: tests.xml}
    steps:
      - run: mkdir -p packages; echo 1 >packages/one; echo "tests $VERSION"; echo a warning >&2
        cache: {paths: [packages], key: packages}
      - run: echo '<testsuite><testcase name="adds"/></testsuite>' >tests.xml
  ship:
    needs: [build, test]
    when: .git.event == 'push'
    deploys: production
    secrets: {KEY: deploy}
    files: {in/: build.program}
    run: ls -R in
"""
_FLAKY = """
name: Flaky
image: none
inputs: {token: {secret: true}}
concurrency: flaky
tasks:
  first: {run: echo first | tee notes, artifacts: {notes: {paths: notes, keep: 365d}}}
  second:
    needs: first
    retry: {limit: 1, backoff: {initial: 1ms}}
    reports: {junit: tests.xml}
    run: echo '<testsuite><testcase name="adds"><failure/></testcase></testsuite>' >tests.xml; echo ::error::x; exit 3
  clean: {needs: second, when: always, run: echo clean}
"""
_APPROVED = "name: Approved\nimage: none\napprove: {message: Go?, inputs: {ticket: }}\nrun: echo approved\n"
_GREET = "name: Greet\nimage: none\nrun: echo hello\n"
_REPORT = "name: Report\nimage: none\nschedule: '0 3 1 1 *'\nrun: echo report\n"
_FOLLOWS = "name: Follows\nimage: none\nafter: [Report]\nrun: echo follows\n"
_WAITS = """
name: Waits
schedule: {cron: '0 4 1 1 *', enabled: false}
tasks: {inputs: {wait: {runs: [Follows], timeout: 1h}}}
"""


@dataclass
class Surroundings:
    """The servers that a cluster talks to, and the master settings that refer to them."""

    forge: FakeGitHub
    receiver_url: str
    settings: dict[str, Any]


@asynccontextmanager
async def surroundings(directory: Path) -> AsyncIterator[Surroundings]:
    """Start a Git provider and a receiver of notifications and traces, and create a cluster key and an archive."""

    async def accept(_: web.Request) -> web.Response:
        return web.json_response({})

    (directory / "archive").mkdir(parents=True)
    make_key_file(directory / "key")
    async with a_forge(FakeGitHub, directory / "forge") as forge, a_receiver(answer=accept) as receiver:
        settings = {
            "cluster_key_file": directory / "key",
            "archive": (directory / "archive").as_uri(),
            "archive_after": "1h",
            "issuer": "https://ci.example.org",
            "lease": "365d",
            "notice_allow": ("127.0.0.0/8",),
            "traces_url": f"{receiver.url}/v1/traces",
        }
        yield Surroundings(forge, receiver.url, settings)


async def use_every_feature(api: Api, around: Surroundings, directory: Path) -> None:
    """Create runs of every kind, and return when all have finished. `directory` is for the agent's data."""
    await _configure(api, around)
    async with a_real_agent([api.url], directory, disk_free_min=1):
        await _use_a_repository(api, around.forge)
        await _run_a_working_tree(api)
        await _fail_and_retry(api)
        await _wait_for_people(api)
        await _use_triggers(api)
        await until(lambda: _call(api, "GET", "runs?state=queued,running"), _WAIT_S, is_there=_is_empty)


async def _configure(api: Api, around: Surroundings) -> None:
    for path, body in {
        "forges/git": around.forge.body,
        "notices/ops": {"url": f"{around.receiver_url}/ops", "on": ["failed"]},
        "projects/spare": {},
        "queues/fast": {"priority": 5},
        "registries/registry.example": {"username": "ada", "password": "a registry password"},
        "retention/Flaky": {"runs_max": 100_000, "history_runs_max": 100_000},
    }.items():
        await _call(api, "PUT", path, json=body)
    await _call(api, "POST", "agents/invitations", json={"agents": 1})
    await _call(api, "PUT", "actions/Greet", data=_GREET)


async def _use_a_repository(api: Api, forge: FakeGitHub) -> None:
    """Deploy two pushes, of which the second reuses one task and skips another. Then roll back, and test a change."""

    async def run_of(commit: str) -> str:
        page = await until(lambda: _call(api, "GET", f"runs?commit={commit}"), _WAIT_S, is_there=_has_items)
        return await _ends(api, page["items"][0]["id"], "succeeded")

    await forge.add_repository(REPOSITORY)
    await forge.push(REPOSITORY, {".pistage/ci.yaml": _CI, "src/a": "1", "docs/a": "1"})
    await add_repository(api, REPOSITORY, comments=True)
    rule = {"repositories": [REPOSITORY], "branches": ["main"]}
    await _call(api, "PUT", "secrets/deploy", json={"value": "the deploy key"} | rule)
    first = await run_of(await forge.push(REPOSITORY, {"docs/a": "2"}))
    await run_of(await forge.push(REPOSITORY, {"notes": "1"}))
    rollback = await _call(api, "POST", "environments/production/rollback", json={"to": first})
    await _ends(api, rollback["id"], "succeeded")
    await run_of((await forge.open_pull_request(REPOSITORY, "topic"))[1])


async def _run_a_working_tree(api: Api) -> None:
    """Start a remote run that reuses a result of the repository, saves a cache and skips the deployment."""
    texts = {".pistage/ci.yaml": _CI, "src/a": "1", "docs/a": "edited", "untracked": "a new file"}
    run = await submit_tree(api, texts, REPOSITORY, branch="main", simulated='{"event": "push", "branch": "main"}')
    await _ends(api, run["id"], "succeeded")


async def _fail_and_retry(api: Api) -> None:
    body = {"definition": _FLAKY, "with": {"token": "a secret input"}}
    run = await _call(api, "POST", "runs", json=body, headers={"Idempotency-Key": "flaky"})
    await _ends(api, run["id"], "failed")
    retry = await _call(api, "POST", f"runs/{run['id']}/retry", json={"failed": True})
    await _ends(api, retry["id"], "failed")
    await _call(api, "POST", f"runs/{run['id']}/pin")


async def _wait_for_people(api: Api) -> None:
    """Approve one run, end the debug hold of a second, and cancel a third."""
    run = await api.submit(_APPROVED)
    await waiting(api, run["id"])
    ada = await a_user(api, "ada", default="admin")
    await _call(ada, "POST", f"runs/{run['id']}/approve", json={"task": "main", "with": {"ticket": "7"}})
    await _ends(api, run["id"], "succeeded")
    run = await _call(
        api, "POST", "runs", json={"definition": "name: Held\nimage: none\nretry: 0\nrun: exit 1\n", "hold_s": 600}
    )
    await until(lambda: _call(api, "GET", "runs?waiting=1"), _WAIT_S, is_there=_has_items)
    await _call(api, "POST", f"runs/{run['id']}/resume", json={"task": "main", "fail": True})
    await _ends(api, run["id"], "failed")
    run = await api.submit("name: Cancelled\nimage: none\nagent: {zone: nowhere}\nrun: echo never\n")
    await _call(api, "POST", f"runs/{run['id']}/cancel")
    await _ends(api, run["id"], "cancelled")


async def _use_triggers(api: Api) -> None:
    """Start runs from a webhook, a backfill and an `after` trigger, and wait for the last one."""
    secret = (await _call(api, "PUT", "webhooks/greet", json={"action": "Greet"}))["secret"]
    signature = "sha256=" + hmac.new(secret.encode(), b"{}", hashlib.sha256).hexdigest()
    status, answer = await api.call("POST", "/hooks/greet", data=b"{}", headers={"X-Hub-Signature-256": signature})
    assert status < 300, answer
    for text in (_REPORT, _FOLLOWS, _WAITS):
        await _call(api, "POST", "runs", data=text)
    await _call(api, "POST", "schedules/Report/backfill", json={"from": "2024-01-01", "to": "2024-01-01"})
    for name in ("Greet", "Follows"):
        await until(lambda name=name: _call(api, "GET", f"runs?name={name}"), _WAIT_S, is_there=_has_items)
    waiting_run = await _call(api, "POST", "schedules/Waits/run", json={"at": "2024-01-01"})
    await _ends(api, waiting_run["id"], "succeeded")
    # No schedule may fire while a test runs, whatever the date.
    await _call(api, "POST", "schedules/Report/pause")
    await _call(api, "PUT", "schedules/later", json={"action": "Greet", "schedule": {"cron": "0 0 3 1 1 ? 2150"}})


async def _call(api: Api, method: str, path: str, **given: Any) -> Any:
    status, answer = await api.call(method, f"/api/v1/{path}", **given)
    assert status < 300, (method, path, answer)
    return answer


async def _ends(api: Api, run_id: str, state: str) -> str:
    run = await until(lambda: api.run(run_id), _WAIT_S, is_there=lambda run: run["finished_at"])
    assert run["state"] == state, [(task["name"], task["state"], task["reason"]) for task in run["tasks"]] or run
    return run_id


def _has_items(page: Any) -> bool:
    return bool(page["items"])


def _is_empty(page: Any) -> bool:
    return not page["items"]
