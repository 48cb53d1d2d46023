"""Test of the CLI commands that connect Git providers (`forge`) and repositories (`repo add`, `repo rm`).

The commands run as real processes, against a real master and a fake GitHub.
"""

import os
from pathlib import Path

import pytest

from tests.support import program
from tests.support.forges.github import FakeGitHub
from tests.support.forges.servers import CI, a_forge, a_master_of, be_patient
from tests.support.forges.site import TOKEN
from tests.support.master import fakes


async def test_commands_add_and_remove_providers_and_repositories(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    be_patient(monkeypatch)
    (tmp_path / "cluster.token").write_text(fakes.TOKEN)
    (tmp_path / "bot.token").write_text(f"{TOKEN}\n")
    async with a_forge(FakeGitHub, tmp_path / "forge") as forge, a_master_of(forge, tmp_path) as api:
        await forge.add_repository("shop/prices")
        await forge.push("shop/prices", {".pistage/ci.yaml": CI, ".pistage/docs.yaml": CI + "retyr: 1\n"})
        environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "PISTAGE_SERVER": api.url}

        async def said(line: str, code: int = 0) -> str:
            found, output, errors = await program.call(line.split(), environment)
            text = (output + errors).decode()
            assert (found, TOKEN in text) == (code, False), text
            return text

        assert "expected one of --gitea" in await said("forge add hub", 2)
        assert "expected --token-file" in await said(f"forge add hub --github {forge.url}", 2)
        tokens = f"--token-file {tmp_path}/bot.token --cluster-token-file {tmp_path}/cluster.token"
        assert "Git provider hub: added" in await said(f"forge add hub --github {forge.url}/ {tokens}")
        environment["PISTAGE_TOKEN"] = fakes.TOKEN

        assert "expected FORGE/OWNER/REPOSITORY" in await said("repo add shop/prices", 2)
        text = await said("repo add hub/shop/prices.git --name prices --forks ignore")
        assert f"hook {api.url}/hooks/repositories/prices: a test delivery has arrived" in text
        assert "with several masters, set public_url" in text
        assert ".pistage/ci.yaml: ok" in text
        assert ".pistage/docs.yaml:5:1: error" in text
        assert (await said("forge ls")).splitlines()[2].split()[:5] == ["hub", "github", forge.url, "token", "1"]
        assert "has repositories: prices" in await said("forge rm hub", 2)

        by_url = f"repo add tools --url {forge.url}/shop/prices.git --poll 2m"
        assert "could not be read" in await said(by_url, 2)
        text = await said(f"{by_url} --username ada --password-file {tmp_path}/bot.token")
        assert "every 120 s\n.pistage/ci.yaml: ok" in text

        assert await said("repo rm prices") == "prices: removed\n"
        assert await said("forge rm hub") == "hub: removed\n"
