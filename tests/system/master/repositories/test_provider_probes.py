"""What a real Gitea tells about accounts and about a login's client secret."""

from pathlib import Path

import pytest

from pistage.core.repositories.settings import Forge, ForgeKind
from pistage.master.repositories.forges.gitea import GiteaApi
from pistage.master.repositories.forges.http import ForgeRefusalError, forge_session
from pistage.master.repositories.forges.interface import ForgeCredentials
from pistage.master.repositories.forges.login_probe import LoginProbe
from tests.support.gitea.server import a_gitea


@pytest.mark.gitea
async def test_gitea_names_accounts_by_id_and_recognizes_a_wrong_client_secret(tmp_path: Path) -> None:
    async with a_gitea(tmp_path / "gitea") as gitea, forge_session() as session:
        forge = Forge(kind=ForgeKind.GITEA, url=gitea.url)

        async def api_with(scope: str) -> GiteaApi:
            made = await gitea.call("POST", "/users/bot/tokens", {"name": scope, "scopes": [scope]})
            return GiteaApi(session, forge, ForgeCredentials(token=made["sha1"]))

        for name in ("bot", "ada"):
            await gitea.add_user(name)
        assert await (await api_with("read:user")).fetch_logins(["3", "99", "text"]) == {"3": "ada"}
        with pytest.raises(ForgeRefusalError):
            await (await api_with("write:repository")).fetch_logins(["3"])

        client_id, secret = await gitea.add_application("http://127.0.0.1/callback")
        probe = LoginProbe(session, forge)
        assert await probe.fetch_accepts(client_id, secret) is True
        assert await probe.fetch_accepts(client_id, "wrong") is False
