"""Tests of `pistage run --remote` against real masters: the upload, following the runs, and the commands after it."""

import asyncio
import json
import random
import re
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from pistage.core import limits
from pistage.master.files.uploaded_trees import UploadedTrees
from tests.support.cli.remote_runs import ON, Clone, a_clone, an_agent_for_remote_runs
from tests.support.git.server import GitServer, a_git_server
from tests.support.macos.laptop import SITE
from tests.support.master.fakes import Api, a_master
from tests.support.master.three_masters import three_masters
from tests.support.master.users import a_user
from tests.support.windows import MAIN, SIMULATION

CI = f"""{ON}name: CI
tasks:
  test:
    run: cat note new && cp note seen && grep -q fixed note
    artifacts: {{seen: {{paths: [seen], when: always}}}}
  deploy: {{secrets: {{KEY: deploy-key}}, run: deploy}}
"""
SHOWS = f"{ON}name: CI\nrun: cat note"
PATIENT = {"lease": 600.0}


@pytest.fixture
async def git(tmp_path: Path) -> AsyncIterator[GitServer]:
    async with a_git_server(tmp_path / "git") as server:
        yield server


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with a_master(tmp_path / "master", run_artifacts_max=16 * limits.MIB, **PATIENT) as api:
        yield api


class Puts:
    """Counts the blocks that the masters receive. After `allowed` of them, the others wait for `resumed`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, allowed: float = float("inf")) -> None:
        self.sizes: list[int] = []
        self.paused = asyncio.Event()
        self.resumed = asyncio.Event()
        put = UploadedTrees.put

        async def counted(trees: UploadedTrees, project: str, user: str, digest: bytes, data: bytes) -> None:
            if len(self.sizes) >= allowed:
                self.paused.set()
                await self.resumed.wait()
            await put(trees, project, user, digest, data)
            self.sizes.append(len(data))

        monkeypatch.setattr(UploadedTrees, "put", counted)


def large_files(count: int) -> dict[str, bytes]:
    return {f"data/{number}": random.Random(number).randbytes(200_000) for number in range(count)}


async def runs_of(api: Api) -> list[Any]:
    return list((await api.call("GET", "/api/v1/runs"))[1]["items"])


async def log_in(clone: Clone, api: Api, name: str, role: str = "editor") -> None:
    clone.environ["PISTAGE_TOKEN"] = (await a_user(api, name, default=role)).token


async def test_edit_run_why_and_fix(api: Api, git: GitServer, tmp_path: Path) -> None:
    clone = await a_clone(api, git, tmp_path / "clone", {".pistage/ci.yaml": CI, "note": "", ".gitignore": ".env"})
    clone.git("switch", "-qc", "topic")
    clone.git("config", f"url.{git.url}/.insteadOf", "team:")
    clone.git("remote", "set-url", "origin", "team:shop/prices.git")
    clone.write("note", "edited\n")
    clone.write("new", "untracked\n")
    clone.write(".env", "ignored")
    await log_in(clone, api, "ada")
    title = "remote/shop/prices/CI#1"
    async with an_agent_for_remote_runs(tmp_path / "agent", api.url):
        code, out, err = await clone.pistage("run --remote")
        assert code == 1 and "edited" in out and "untracked" in out, err
        assert "sending 1 untracked file (10 B): new" in err
        assert "for shop/prices; conditions see .git.branch == 'topic' and .git.event == 'local'" in err
        assert err.splitlines()[-1] == "skipped in a remote run: deploy (needs the secret deploy-key)"
        _, explained, _ = await clone.pistage("why")
        assert explained.startswith(f"{title}  failed")
        assert re.search(rf"{title} +failed .* ada: topic", (await clone.pistage("ps"))[1])
        assert "ada's working tree of shop/prices" in (await clone.pistage(f"show {title}"))[1]

        clone.write("note", "fixed\n")
        code, out, err = await clone.pistage(f"retry {title}")
        assert code == 1 and "edited" in out, err  # a retry repeats the uploaded tree
        assert err.splitlines()[-1] == "skipped in a remote run: deploy (needs the secret deploy-key)"
        code, out, err = await clone.pistage("run --remote --only test -o json")
        assert code == 0 and [run["state"] for run in json.loads(out)] == ["succeeded"], err
        assert (await clone.pistage("why"))[1].startswith("remote/shop/prices/CI#3  succeeded")

    await log_in(clone, api, "bob")
    assert "there is no run for the commit" in (await clone.pistage("why"))[2]


async def test_several_files_end_with_one_line_of_skips_and_show_what_passed_without_work(
    api: Api, git: GitServer, tmp_path: Path
) -> None:
    files = {
        ".pistage/a.yaml": f"{ON}tasks: {{soft: {{may_fail: true, run: exit 1}}, ship: {{deploys: live, run: x}}}}",
        ".pistage/b.yaml": f"{ON}tasks: {{never: {{when: 1 == 2, run: x}}}}",
    }
    clone = await a_clone(api, git, tmp_path / "clone", files)
    async with an_agent_for_remote_runs(tmp_path / "agent", api.url):
        code, _, err = await clone.pistage("run --remote --wait --event pull_request:release")
    assert code == 0, err
    assert "conditions see the event pull_request" in err
    assert "\nsoft    failed (allowed): step 1" in err
    assert "\nnothing ran: every step was skipped\ndetails: pistage why 'remote/shop/prices/b#1'" in err
    assert err.count("skipped in a remote run") == 1
    assert err.splitlines()[-1] == "skipped in a remote run: remote/shop/prices/a#1/ship (deploys to live)"


async def test_the_command_fails_only_if_no_file_has_run_a_step(api: Api, git: GitServer, tmp_path: Path) -> None:
    files = {
        ".pistage/preview.yaml": f"{ON}tasks: {{ship: {{deploys: staging, run: x}}}}",
        ".pistage/scan.yaml": f"{ON}tasks: {{scan: {{secrets: {{A: key}}, run: x}}, db: {{changed: db, run: x}}}}",
        ".pistage/test.yaml": f"{ON}tasks: {{web: {{changed: web, run: 'true'}}}}",
    }
    clone = await a_clone(api, git, tmp_path / "clone", files | {"db": "", "web": ""})
    async with an_agent_for_remote_runs(tmp_path / "agent", api.url):
        code, _, err = await clone.pistage("run --remote .pistage/preview.yaml")
        assert (code, await runs_of(api)) == (1, []), err
        assert "no task would run (ship: a remote run does not deploy to 'staging')" in err
        code, _, err = await clone.pistage("run --remote")
        assert code == 1 and "failed: no step of any file ran" in err, err
        clone.write("web", "edited")
        code, _, err = await clone.pistage("run --remote")
    assert code == 0 and err.endswith(".pistage/preview.yaml: ship (deploys to staging)\n"), err
    assert [run["state"] for run in await runs_of(api)] == ["succeeded"] * 4


async def test_a_second_run_sends_little_but_another_user_sends_all(
    api: Api, git: GitServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clone = await a_clone(api, git, tmp_path / "clone", {".pistage/ci.yaml": SHOWS, "note": "", **large_files(20)})
    puts = Puts(monkeypatch)

    async def sent_for(note: str) -> int:
        clone.write("note", note)
        puts.sizes.clear()
        code, _, err = await clone.pistage("run --remote --detach")
        assert code == 0, err
        return sum(puts.sizes)

    await log_in(clone, api, "ada")
    assert await sent_for("first") > 4_000_000
    periods = ("a day later", "the period before that")  # the first run's receipts have expired
    monkeypatch.setattr(UploadedTrees, "_holders", lambda _, uploader: [f"{one} {uploader.name}" for one in periods])
    assert await sent_for("second") < 100_000
    await log_in(clone, api, "bob")
    assert await sent_for("second") > 4_000_000


async def test_refusals_come_before_the_upload(
    api: Api, git: GitServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clone = await a_clone(api, git, tmp_path / "clone", {".pistage/ci.yaml": SHOWS, "note": ""})
    puts = Puts(monkeypatch)
    with (clone.directory / "huge.iso").open("wb") as file:
        file.truncate(1024 * limits.GIB)  # too large to be read in the test's time
    code, _, err = await clone.pistage("run --remote")
    assert code == 2 and "the limit is 16.0 MiB; the largest files are huge.iso (1.0 TiB), " in err, err
    (clone.directory / "huge.iso").unlink()
    clone.write(".pistage/other.yaml", f"{ON}tasks: {{a: {{needs: none, run: b}}}}")
    code, _, err = await clone.pistage("run --remote")
    assert code == 2 and "other.yaml" in err, err
    clone.git("remote", "set-url", "origin", "git@alias:shop/prices.git")
    code, _, err = await clone.pistage("run --remote .pistage/ci.yaml")
    assert code == 2 and "--repo: shop/prices" in err, err
    await log_in(clone, api, "rita", "runner")
    code, _, err = await clone.pistage("run --remote --repo shop/prices .pistage/ci.yaml")
    assert code == 4 and "needs the role editor" in err, err
    assert (puts.sizes, await runs_of(api)) == ([], [])
    await log_in(clone, api, "ada")
    assert (await clone.pistage("run --remote --repo shop/prices --detach .pistage/ci.yaml"))[0] == 0


async def test_ctrl_c_leaves_no_run_during_the_upload_and_all_runs_after_it(
    api: Api, git: GitServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = {".pistage/a.yaml": SHOWS.replace("CI", "A"), ".pistage/b.yaml": SHOWS.replace("CI", "B"), "note": ""}
    clone = await a_clone(api, git, tmp_path / "clone", files)
    puts = Puts(monkeypatch, allowed=1)
    async with asyncio.timeout(60), clone.started("run --remote") as process:
        await puts.paused.wait()
        process.send_signal(signal.SIGINT)
        output, _ = await process.communicate()
    assert process.returncode == 130
    assert output.decode().splitlines()[-2:] == ["the upload was stopped, and no run has started", "interrupted"]
    assert await runs_of(api) == []

    puts.resumed.set()
    async with asyncio.timeout(60), clone.started("run --remote") as process:
        assert process.stdout is not None
        while not (line := await process.stdout.readline()).startswith(b"task main: "):  # it waits for an agent
            assert line
        process.send_signal(signal.SIGINT)
        output, _ = await process.communicate()
    assert process.returncode == 130
    assert re.findall(r"pistage watch '(.*)'", output.decode()) == ["remote/shop/prices/A#1", "remote/shop/prices/B#1"]
    assert [run["state"] for run in await runs_of(api)] == ["queued", "queued"]


async def test_the_upload_survives_the_loss_of_the_leader(
    git: GitServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = {".pistage/ci.yaml": f"{ON}run: cat data/* | wc -c", **large_files(20)}
    async with three_masters(tmp_path, lease=60.0, election_timeout=1.0) as masters:
        leader = await masters.leader()
        clone = await a_clone(leader, git, tmp_path / "clone", files)
        others = [url for url in masters.urls if url != leader.url]
        clone.environ["PISTAGE_SERVER"] = ",".join([leader.url, *others])
        puts = Puts(monkeypatch, allowed=10)
        agent = an_agent_for_remote_runs(tmp_path / "agent", *others)
        async with agent, asyncio.timeout(200), clone.started("run --remote") as process:
            await puts.paused.wait()
            await masters.stop(leader.url)
            puts.resumed.set()
            output, _ = await process.communicate()
        assert process.returncode == 0 and b"4000000\n" in output, output.decode()
        assert len(await runs_of(await masters.leader())) == 1


@pytest.mark.parametrize("system", ["windows", "macos"])
async def test_a_remote_run_needs_no_linux(
    system: str, api: Api, git: GitServer, tmp_path: Path, mac_path: Path
) -> None:
    clone = await a_clone(api, git, mac_path / "Anaïs K", {".pistage/ci.yaml": SHOWS, "note": ""})
    clone.write("note", "edited\n")
    executable = [sys.executable, "-c", f"{SIMULATION}\n{MAIN}" if system == "windows" else MAIN]
    if system == "macos":
        clone.environ["PYTHONPATH"] += f":{SITE}"
    async with an_agent_for_remote_runs(tmp_path / "agent", api.url):
        code, out, err = await clone.pistage("run --remote", executable=executable)
    assert (code, out) == (0, "edited\n"), err
    if system == "windows":
        assert "pistage run --remote" in (await clone.pistage("run", executable=executable))[2]
