"""What the leader reports about the credentials of a (fake) Git provider."""

import re
import time
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pytest

from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.master.repositories import forge_monitor
from tests.support import nightly, program
from tests.support.chaos.cluster import until
from tests.support.forges.github import FakeGitHub, FakeGitHubForApp
from tests.support.forges.gitlab import FakeGitLab
from tests.support.forges.servers import a_forge, a_master_of, add_repository
from tests.support.forges.site import READER, TOKEN, FakeForge, Quota
from tests.support.master import fakes
from tests.support.master.fakes import Api
from tests.support.master.users import a_project, propose

PATH, FORGES = "shop/prices", "/api/v1/forges"


def midnight_in(days: int) -> datetime:
    return datetime.fromtimestamp((time.time() // 86_400 + days) * 86_400, UTC)


async def listed(api: Api) -> Any:
    return (await api.call("GET", FORGES))[1]["items"][0]


async def samples(api: Api, name: str) -> dict[str, float]:
    """Return the values of a metric of the provider `git`, by their last label."""
    pattern = rf'^{name}{{project="default",provider="git",\w+="(.*)"}} (.+)$'
    found = re.findall(pattern, (await api.call("GET", "/metrics"))[1], re.MULTILINE)
    return {label: float(value) for label, value in found}


async def test_projects_share_a_queue_only_if_they_have_the_same_credentials(tmp_path: Path) -> None:
    async with a_forge(FakeGitHub, tmp_path / "forge") as forge, a_master_of(forge, tmp_path) as api:
        for project, token in (("same", TOKEN), ("other", READER)):
            await a_project(api, project)
            assert (await api.call("PUT", f"{FORGES}/git?project={project}", json=forge.body | {"token": token}))[
                0
            ] == 201
        load = api.master.context.remotes.load_forge
        own, same, other = [(await load(one, "git")).api.queues[""] for one in ("default", "same", "other")]
        assert own is same and own is not other


@pytest.mark.parametrize(
    ("kind", "installation"), [(FakeGitHubForApp, "shop"), *nightly.only((FakeGitHub, ""), (FakeGitLab, ""))]
)
async def test_the_rate_limit_is_a_metric(tmp_path: Path, kind: type[FakeForge], installation: str) -> None:
    async with a_forge(kind, tmp_path / "forge") as forge, a_master_of(forge, tmp_path) as api:
        await forge.add_repository(PATH)
        await add_repository(api, PATH, poll_s=3600)
        assert await samples(api, "pistage_provider_requests_remaining") == {}
        forge.quota = Quota(5000, used=[1000])
        await (await api.master.context.remotes.load_forge("default", "git")).api.repository(PATH).fetch_location()
        assert await samples(api, "pistage_provider_requests_limit") == {installation: 5000}
        assert await samples(api, "pistage_provider_requests_remaining") == {installation: forge.quota.remaining}


@pytest.mark.parametrize("kind", [FakeGitLab, *nightly.only(FakeGitHub)])
async def test_commands_and_a_metric_announce_a_token_that_expires_soon(tmp_path: Path, kind: type[FakeForge]) -> None:
    async with a_forge(kind, tmp_path / "forge") as forge, a_master_of(forge, tmp_path) as api:
        forge.expiries = {TOKEN: midnight_in(16), READER: (soon := midnight_in(13))}
        (warning,) = (await api.call("PUT", f"{FORGES}/git", json=forge.body | {"clone_token": READER}))[1]["warnings"]
        assert warning.startswith(f"the clone token of the Git provider git expires on {soon.date()}")
        await forge.add_repository(PATH)
        assert warning in (await add_repository(api, PATH, poll_s=3600))["warnings"]
        environ = {"PISTAGE_SERVER": api.url, "PISTAGE_TOKEN": fakes.TOKEN}
        _, table, messages = await program.call(("forge", "ls"), environ)
        assert (table.decode().split()[-1], warning in messages.decode()) == (str(soon.date()), True)
        assert warning in (await program.call(("repo", "show", PATH), environ))[1].decode()
        left_s = {"token": midnight_in(16).timestamp() - time.time(), "clone token": soon.timestamp() - time.time()}
        assert await samples(api, "pistage_provider_token_expiry_seconds") == pytest.approx(left_s, abs=60)

        forge.expiries = {}
        assert (await api.call("PUT", f"{FORGES}/git", json=forge.body | {"clone_token": READER}))[1]["warnings"] == []
        assert await samples(api, "pistage_provider_token_expiry_seconds") == {}


@pytest.mark.parametrize("is_upgraded", [True, False])
async def test_the_leader_asks_for_a_missing_expiry_and_logs_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, is_upgraded: bool
) -> None:
    monkeypatch.setattr(forge_monitor, "_CHECK_EVERY_S", 1)
    monkeypatch.setattr(versions, "NEWEST", versions.NEWEST if is_upgraded else 6)
    async with a_forge(FakeGitHub, tmp_path / "forge") as forge, a_master_of(forge, tmp_path) as api:
        await forge.add_repository(PATH)
        await add_repository(api, PATH, poll_s=3600)
        forge.expiries[TOKEN] = (soon := midnight_in(2)).astimezone(timezone(timedelta(hours=5), "+0500"))
        await until(lambda: caplog.text.count(f"the token of the Git provider git expires on {soon.date()}") > 1, 5)
        assert (await listed(api))["token_expires_at"] == (f"{soon.date()}T00:00:00.000Z" if is_upgraded else None)
        assert len((await api.call("PUT", f"{FORGES}/git", json=forge.body))[1]["warnings"]) == 1


async def test_the_current_time_or_the_expiry_of_a_replaced_token_is_not_recorded(tmp_path: Path) -> None:
    async with a_forge(FakeGitHub, tmp_path / "forge") as forge, a_master_of(forge, tmp_path) as api:
        forge.expiries[TOKEN] = datetime.fromtimestamp(time.time(), UTC)
        assert (await api.call("PUT", f"{FORGES}/git", json=forge.body))[1]["warnings"] == []
        late = {"changed_at": 1, "token_expires_at": 1, "clone_token_expires_at": 0}
        await propose(api, c.NoteTokenExpiry(project="default", name="git", **late))
        assert (await listed(api))["token_expires_at"] is None
