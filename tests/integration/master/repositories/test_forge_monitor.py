"""What the leader reports about the credentials of a (fake) Git provider."""

import re
from pathlib import Path

import pytest

from tests.support.forges.github import FakeGitHub, FakeGitHubForApp
from tests.support.forges.gitlab import FakeGitLab
from tests.support.forges.servers import a_forge, a_master_of, add_repository
from tests.support.forges.site import FakeForge, Quota
from tests.support.master.fakes import Api

PATH = "shop/prices"


async def samples(api: Api, name: str) -> dict[str, float]:
    """Return the values of a metric of the provider `git`, by their last label."""
    pattern = rf'^{name}{{project="default",provider="git",\w+="(.*)"}} (.+)$'
    found = re.findall(pattern, (await api.call("GET", "/metrics"))[1], re.MULTILINE)
    return {label: float(value) for label, value in found}


@pytest.mark.parametrize(("kind", "installation"), [(FakeGitHub, ""), (FakeGitHubForApp, "shop"), (FakeGitLab, "")])
async def test_the_rate_limit_is_a_metric(tmp_path: Path, kind: type[FakeForge], installation: str) -> None:
    async with a_forge(kind, tmp_path / "forge") as forge, a_master_of(forge, tmp_path) as api:
        await forge.add_repository(PATH)
        await add_repository(api, PATH, poll_s=3600)
        assert await samples(api, "pistage_provider_requests_remaining") == {}
        forge.quota = Quota(5000, used=[1000])
        await (await api.master.context.remotes.load_forge("default", "git")).api.repository(PATH).fetch_location()
        assert await samples(api, "pistage_provider_requests_limit") == {installation: 5000}
        assert await samples(api, "pistage_provider_requests_remaining") == {installation: forge.quota.remaining}
