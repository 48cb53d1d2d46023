"""Runs a case in three ways with the real command and real agents, and compares what users can observe."""

from __future__ import annotations

import asyncio
import json
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import aiohttp

from tests.support import program
from tests.support.agent.runtimes.oci import oci_settings
from tests.support.engine import require_engine
from tests.support.git.server import WorkingTree
from tests.support.git.watched import FILE
from tests.support.master.fakes import TOKEN, Api
from tests.support.master.reuse import Ended, Site, a_site, put
from tests.support.ports import no_registry
from tests.support.remote_runs import edits
from tests.support.remote_runs.pipelines import SECRETS, Case

_TIMEOUT_S = 240


@dataclass(frozen=True)
class Habits:
    """How a developer works."""

    commits: bool = False  # the edits are committed
    has_autocrlf: bool = False  # Git converts line endings, as on Windows
    is_sparse: bool = False  # the directory `web` is not checked out
    # The clone is of a fork, with `upstream` for the team's repository. Its copies of the default branch are outdated,
    # and its `origin/HEAD` names another branch.
    has_stale_fork: bool = False


@dataclass(frozen=True)
class Outcome:
    """What users can observe of a run. `tasks` has the state, outputs, artifacts and test counts of each task."""

    state: str
    tasks: dict[str, dict[str, Any]]
    logs: dict[str, str]  # of the tasks that were not reused
    hits: list[str]
    unchanged: set[str]  # the tasks that `paths` has skipped, entirely or in some matrix jobs


@dataclass(frozen=True)
class Laptop:
    """A developer's machine, on which `pistage dev` runs. The team's agent has the same `agent_settings`."""

    environ: dict[str, str]
    agent_settings: dict[str, Any]
    url: str
    token: str


@contextmanager
def a_laptop(home: Path, runtime: str) -> Iterator[Laptop]:
    environ = {"PATH": os.environ["PATH"], "HOME": str(home), "PISTAGE_DATA_DIR": str(home / "data")}
    environ |= no_registry() | {"DOCKER_HOST": f"unix://{home}/no-engine.sock", "PISTAGE_PULL": "never"}
    settings: dict[str, Any] = {"runtime": runtime, "ignore_images": runtime == "sandbox", "pull": "never"}
    if runtime == "docker":
        settings["engine"] = environ["DOCKER_HOST"] = require_engine()
    if runtime == "oci":
        settings |= oci_settings()
        environ["PISTAGE_OCI_OUTBOUND"] = "false"
        environ["PISTAGE_IMAGES_DIR"] = settings["images_dir"]
        environ["PISTAGE_IMAGE_ARCHIVES"] = ",".join(settings["image_archives"])
    with (home / "dev.log").open("wb") as log:
        process = program.start(["dev", "--listen", "127.0.0.1:0", "--runtime", runtime], environ, log)
    try:
        deadline = time.monotonic() + _TIMEOUT_S
        while not (home / "data/endpoint.json").exists():
            assert process.poll() is None and time.monotonic() < deadline, (home / "dev.log").read_text()
            time.sleep(0.05)
        endpoint = json.loads((home / "data/endpoint.json").read_text())
        yield Laptop(environ, settings, endpoint["url"], Path(endpoint["token_file"]).read_text().strip())
    finally:
        process.terminate()
        process.wait(_TIMEOUT_S)


async def compare(case: Case, habits: Habits, laptop: Laptop, directory: Path) -> Outcome:
    """Assert that a remote run and a local run equal the run of a push, and return the outcome of the push."""
    async with (
        a_site(directory, "on: manual\nrun: 'true'\n", **laptop.agent_settings) as site,
        aiohttp.ClientSession(headers={"Authorization": f"Bearer {laptop.token}"}) as session,
    ):
        team, own = site.watched.api, Api(session, laptop.url)
        for name in SECRETS:
            await put(team, f"secrets/{name}", value="open sesame")
            await put(own, f"secrets/{name}", value="open sesame")
        await _push_base(site, case)
        tree = _edited_clone(site, case, habits, directory / "clone")
        cluster = {"PISTAGE_SERVER": team.url, "PISTAGE_TOKEN": TOKEN}
        remote = await _run(team, tree, laptop.environ | cluster, "--event", case.event, "--remote")
        is_comparable = not habits.has_stale_fork  # a local run has only this clone from which to take the branches
        local = await _run(own, tree, laptop.environ, "--event", case.event, "--yes") if is_comparable else None
        pushed = await _outcome_of(await _push(site, tree, case.event))
    if local is not None:
        _assert_same(local, pushed, case, others=pushed.unchanged)  # a local run ignores `paths`
    if remote is None:  # no run was started, which is right only if the push has run nothing but restricted work
        restricted = _jobs_of(pushed, case.downstream_of(case.restricted_tasks))
        assert {name for name, task in pushed.tasks.items() if task["state"] != "skipped"} <= restricted
        return pushed
    for name in _jobs_of(remote, case.restricted_tasks):
        assert not remote.logs.get(name), f"{name} has run"
    expected = replace(pushed, state="failed") if _has_skipped_all_work(remote, case) else pushed
    _assert_same(remote, expected, case, others=case.restricted_tasks)
    compared = set(pushed.tasks) - _jobs_of(pushed, case.downstream_of(case.restricted_tasks))
    assert compared.intersection(remote.hits) == compared.intersection(pushed.hits)
    return pushed


def _assert_same(outcome: Outcome, pushed: Outcome, case: Case, *, others: set[str]) -> None:
    """Compare all tasks except the `others`, for which the manual documents a difference, and those that need them."""
    different = _jobs_of(pushed, case.downstream_of(others)) | _jobs_of(outcome, case.downstream_of(others))
    assert set(outcome.tasks) - different == set(pushed.tasks) - different
    for name in sorted(set(pushed.tasks) - different):
        if name in outcome.logs and name in pushed.logs:
            assert outcome.logs[name].splitlines() == pushed.logs[name].splitlines(), name
        assert outcome.tasks[name] == pushed.tasks[name], name
    states = {one.tasks[name]["state"] for one in (outcome, pushed) for name in different & set(one.tasks)}
    if "failed" not in states:
        assert outcome.state == pushed.state


def _has_skipped_all_work(remote: Outcome, case: Case) -> bool:
    """Return whether a remote run has checked nothing because of its restrictions. Such a run must fail."""
    has_checked = any(remote.logs.values()) or remote.hits or remote.unchanged
    return bool(case.restricted_tasks) and not has_checked


def _jobs_of(outcome: Outcome, tasks: set[str]) -> set[str]:
    return {name for name in outcome.tasks if name.partition(":")[0] in tasks}


async def _push_base(site: Site, case: Case) -> None:
    top = site.watched.tree.directory
    (top / FILE).unlink()
    edits.prepare(top)
    edits.write(top, case.base)
    if case.has_history:
        site.watched.tree.commit()
        edits.write(top, {"of-a-colleague": "1\n"})
    if case.is_warm:
        await site.push()
    else:
        site.watched.tree.commit()
        await site.watched.look()


def _edited_clone(site: Site, case: Case, habits: Habits, directory: Path) -> WorkingTree:
    served = site.watched.server.root / "prices"
    site.watched.tree.git("clone", "-q", "-c", f"core.autocrlf={habits.has_autocrlf}", str(served), str(directory))
    tree = WorkingTree(directory)
    tree.git("remote", "set-url", "origin", f"{site.watched.server.url}/prices")
    if case.event == "pull_request":
        tree.git("switch", "-qc", "topic")
    if habits.is_sparse:
        tree.git("sparse-checkout", "set", "--no-cone", "/*", f"!/{edits.DIRECTORIES[1]}/")
    if habits.has_stale_fork:
        tree.git("remote", "rename", "origin", "upstream")
        tree.git("remote", "add", "origin", "https://git.example.org/fork/prices")
        for ref in ("heads/main", "remotes/upstream/main", "remotes/origin/main", "remotes/origin/old"):
            tree.git("update-ref", f"refs/{ref}", "HEAD~")
        tree.git("symbolic-ref", "refs/remotes/origin/HEAD", "refs/remotes/origin/old")
    for name in case.base.keys() - case.edited.keys():
        (directory / name).unlink()
    changed = {name: text for name, text in case.edited.items() if case.base.get(name) != text}
    if habits.has_autocrlf:
        changed = {name: text.replace("\n", "\r\n") for name, text in changed.items()}
    edits.write(directory, changed)
    for edit in edits.EDITS:  # only in one directory, so that the results for the others can be reused
        edit(tree, directory / edits.DIRECTORIES[0])
    if habits.commits:
        tree.commit()
    return tree


async def _run(api: Api, tree: WorkingTree, environ: dict[str, str], *words: str) -> Outcome | None:
    """Return the outcome of the command's run, or None if it has failed because the file needs no run."""
    async with asyncio.timeout(_TIMEOUT_S):
        code, out, err = await program.call(["run", FILE, "--json", *words], environ, directory=tree.directory)
    if code == 1 and b"no task would run" in err:
        return None
    assert out and code in {0, 1}, (out + err).decode()
    outcome = await _outcome_of(Ended(api, await api.run(json.loads(out)["id"])))
    assert (code == 0) == (outcome.state == "succeeded"), err.decode()
    return outcome


async def _push(site: Site, tree: WorkingTree, event: str) -> Ended:
    commit = tree.commit()
    ref = {"push:main": "heads/main", "tag:v1.0": "tags/v1.0", "pull_request": "pull/1/head"}[event]
    site.watched.tree.git("fetch", "-q", "--update-head-ok", str(tree.directory), f"HEAD:refs/{ref}")
    if event == "pull_request":
        site.watched.tree.git("branch", "topic", commit)
        site.watched.forge.open(1, "topic", commit)
    await site.watched.look()
    [(run_id,)] = await site.watched.rows(f"SELECT id FROM run WHERE git_commit = '{commit}' AND git_ref NOT NULL")
    return Ended(site.watched.api, await site.watched.api.ended(run_id))


async def _outcome_of(run: Ended) -> Outcome:
    print(run.shown["name"], run.shown["state"], run.shown["reason"])  # for a failure, as are the tasks' reasons
    artifacts = (await run.get("artifacts"))["items"]
    tasks, logs = {}, {}
    for name, task in run.tasks.items():
        print(" ", name, task["state"], task["reason"])
        tasks[name] = {
            "state": task["state"],
            "outputs": task.get("outputs"),
            "artifacts": {one["name"]: await _files_of(run, one) for one in artifacts if one["task"] == name},
            "tests": {kind: (task.get("tests") or {}).get(kind) for kind in ("total", "failed")},
        }
        if name not in run.hits:
            logs[name] = await run.get(f"logs?task={name}&stream=stdout") if task["attempts"] else ""
    causes = {name: (task.get("cause") or {}).get("code") for name, task in run.tasks.items()}
    unchanged = {name.partition(":")[0] for name, code in causes.items() if code == "unchanged"}
    return Outcome(run.shown["state"], tasks, logs, run.hits, unchanged)


async def _files_of(run: Ended, artifact: dict[str, Any]) -> tuple[object, str]:
    """Return the entries of an artifact without their times, and the contents of its files."""
    path = f"{artifact['task']}/{artifact['name']}"
    entries = [one | {"modified_at": None} for one in (await run.get(f"artifacts/{path}"))["items"]]
    return entries, await run.file(f"{path}?as=content")
