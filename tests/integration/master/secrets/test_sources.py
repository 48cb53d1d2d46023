"""External secret sources: files, the master's environment variables and a fake Vault.

The value is read when a step needs it.
"""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp.test_utils import TestServer

from pistage import wire
from pistage.config.services import MasterConfig
from pistage.errors import Code, PistageError
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.secrets.sources import SecretSources
from tests.support.master.fakes import a_master, an_agent
from tests.support.master.secrets.secret_requests import FEATURES, RELEASE, asked
from tests.support.master.secrets.vaults import StandInVault

VALUE = "correct horse battery staple"


@pytest.fixture
def vault() -> StandInVault:
    vault = StandInVault()
    vault.put("team/app", {"password": VALUE, "port": 5432})
    return vault


@pytest.fixture
async def settings(tmp_path: Path, vault: StandInVault) -> AsyncIterator[dict[str, Any]]:
    make_key_file(tmp_path / "key")
    (tmp_path / "vault-token").write_text(vault.token("team/app", "team/none") + "\n")
    (tmp_path / "kept").mkdir()
    async with TestServer(vault.app()) as server:
        yield {
            "cluster_key_file": tmp_path / "key",
            "secret_files": tmp_path / "kept",
            "secret_variables": ("DB_PASSWORD",),
            "vault": str(server.make_url("/")),
            "vault_token_file": tmp_path / "vault-token",
        }


@pytest.fixture
def sources(settings: dict[str, Any]) -> SecretSources:
    return SecretSources(MasterConfig(**settings))


async def refusal(sources: SecretSources, place: str) -> PistageError:
    with pytest.raises(PistageError) as caught:
        await sources.read(place)
    return caught.value


async def test_step_gets_the_current_value_from_vault(
    tmp_path: Path, settings: dict[str, Any], vault: StandInVault
) -> None:
    async with a_master(tmp_path / "m", **settings) as api, an_agent(api, **FEATURES) as (agent, _):
        body = {"source": "vault:team/app#password"}
        status, shown = await api.call("PUT", "/api/v1/secrets/token", json=body)
        assert (status, shown["source"]) == (200, "vault:team/app#password")
        vault.put("team/app", {"password": "a newer one"})
        await api.submit(RELEASE)
        assign = await agent.receive(wire.Assign)
        assert await asked(api, assign) == {"token": "a newer one"}
        vault.seal()
        assert await asked(api, assign) == "unavailable"
        vault.unseal()
        vault.delete("team/app")
        assert await asked(api, assign) == "not_found"
        vault.put("team/app", {"password": VALUE})
        assert await asked(api, assign) == {"token": VALUE}
        _, shown = await api.call("PUT", "/api/v1/secrets/token", json={"value": "now in the state"})
        assert shown["source"] == ""
        assert await asked(api, assign) == {"token": "now in the state"}
    for file in (tmp_path / "m").rglob("*"):
        assert file.is_dir() or VALUE.encode() not in file.read_bytes(), file


async def test_unreadable_source_is_rejected_when_the_secret_is_set(tmp_path: Path, settings: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **settings) as api:
        for body, status in [
            ({"source": "vault:team/none#password"}, 404),
            ({"source": "team/app"}, 422),
            ({"source": "env:HOME"}, 409),
            ({"source": "vault:team/app#password", "value": "x"}, 422),
        ]:
            assert (await api.call("PUT", "/api/v1/secrets/token", json=body))[0] == status, body
        assert (await api.call("GET", "/api/v1/secrets/token"))[0] == 404


async def test_fields_of_one_vault_secret_are_read_in_one_request(sources: SecretSources, vault: StandInVault) -> None:
    places = {"one": "vault:team/app#password", "two": "vault:team/app#password", "port": "vault:team/app#port"}
    assert await sources.read_all(places) == {"one": VALUE, "two": VALUE, "port": "5432"}
    assert vault.requests == 1


async def test_secrets_are_read_from_files_and_environment_variables(
    tmp_path: Path, sources: SecretSources, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "kept" / "db").write_bytes(b"\xef\xbb\xbfhunter2\r\n")
    (tmp_path / "kept" / "key").write_text("two\nlines\n")
    monkeypatch.setenv("DB_PASSWORD", "hunter3")
    assert await sources.read("file:db") == "hunter2"
    assert await sources.read("file:key") == "two\nlines\n"
    assert await sources.read("env:DB_PASSWORD") == "hunter3"
    monkeypatch.delenv("DB_PASSWORD")
    assert (await refusal(sources, "env:DB_PASSWORD")).code is Code.NOT_FOUND


async def test_a_loop_of_links_does_not_hide_a_link_that_leads_outside(tmp_path: Path, sources: SecretSources) -> None:
    (tmp_path / "private").write_text("hunter2")
    (tmp_path / "kept/loop").symlink_to("loop")
    (tmp_path / "kept/out").symlink_to("../private")
    assert (await refusal(sources, "file:loop/../out")).code is Code.FORBIDDEN


@pytest.mark.parametrize(
    ("place", "code", "words"),
    [
        ("file:../key", Code.FORBIDDEN, "outside of secret_files"),
        ("file:/etc/hostname", Code.FORBIDDEN, "outside of secret_files"),
        ("file:none", Code.NOT_FOUND, "No such file"),
        ("env:PATH", Code.CONFLICT, "may not read"),
        ("vault:team/app", Code.NOT_FOUND, "does not name an existing field"),
        ("vault:team/app#pasword", Code.NOT_FOUND, "does not name an existing field"),
        ("vault:team/none#password", Code.NOT_FOUND, "nothing in Vault"),
        ("vault:team/../sys/seal#x", Code.INVALID, "not a valid Vault path"),
        ("vault:team", Code.INVALID, "not a valid Vault path"),
        ("password", Code.INVALID, "not a valid source of a secret"),
    ],
)
async def test_invalid_source_error_states_the_cause(
    sources: SecretSources, place: str, code: Code, words: str
) -> None:
    problem = await refusal(sources, place)
    assert problem.code is code
    assert words in problem.message
