"""Reading secrets from HashiCorp Vault, and the errors when that fails.

Runs against a fake Vault and, at night, a real one.
"""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp.test_utils import TestServer

from pistage.background import running
from pistage.config.services import MasterConfig
from pistage.errors import Code, PistageError
from pistage.master.secrets.sources import SecretSources
from pistage.master.secrets.vault import VaultReader
from tests.support.fake_proxy import a_proxy
from tests.support.master.fakes import a_master
from tests.support.master.secrets.vaults import (
    AnyVault,
    InstalledVault,
    StandInVault,
    certified,
    running_vault,
)
from tests.support.suite.needs import require
from tests.support.waiting import until


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InstalledVault]:
    with running_vault(require("vault"), tmp_path_factory.mktemp("vault")) as vault:
        yield vault


@pytest.fixture(
    params=["stand-in", pytest.param("installed", marks=[pytest.mark.vault, pytest.mark.nightly(__file__)])]
)
async def vault(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[AnyVault]:
    if request.param == "installed":
        yield request.getfixturevalue("installed")
        return
    vault = StandInVault()
    vault.authority = certified(tmp_path)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(tmp_path / "certificate")
    server = TestServer(vault.app(), scheme="https")
    await server.start_server(ssl=tls)
    vault.url = str(server.make_url("/"))
    yield vault
    await server.close()


@pytest.fixture
def settings(tmp_path: Path, vault: AnyVault) -> dict[str, Any]:
    """Return the settings of a master whose Vault token can read the paths that the tests use."""
    places = ("team/app", "team/gone", "team/a b/ü", "group/kv/app", "old/app")
    (tmp_path / "token").write_text(vault.token(*places) + "\n")
    return {"vault": vault.url, "vault_token_file": tmp_path / "token", "vault_ca": vault.authority}


@pytest.fixture
def sources(settings: dict[str, Any]) -> SecretSources:
    return SecretSources(MasterConfig(**settings))


async def refusal(sources: SecretSources, place: str) -> PistageError:
    with pytest.raises(PistageError) as caught:
        await sources.read(place)
    return caught.value


async def test_secret_fields_are_read_as_strings(vault: AnyVault, sources: SecretSources) -> None:
    vault.put("team/app", {"password": "hunter2", "port": 5432, "tls": True, "hosts": ["a", "ü"], "none": None})
    names = {"password": "hunter2", "port": "5432", "tls": "true", "hosts": '["a","ü"]'}
    assert await sources.read_all({name: f"vault:team/app#{name}" for name in names}) == names
    assert "does not name an existing field" in (await refusal(sources, "vault:team/app#none")).message
    assert "it has hosts, none, password, port, tls" in str(await refusal(sources, "vault:team/app"))
    vault.put("team/app", {"only": "one"})
    assert await sources.read("vault:team/app") == "one"


async def test_path_may_have_a_nested_mount_or_special_characters(vault: AnyVault, sources: SecretSources) -> None:
    vault.put("group/kv/app", {"password": "hunter2"})
    vault.put("team/a b/ü", {"password": "hunter3"})
    for _ in range(2):
        assert await sources.read("vault:group/kv/app#password") == "hunter2"
    assert await sources.read("vault:team/a b/ü#password") == "hunter3"


async def test_missing_deleted_and_destroyed_secrets_have_distinct_errors(
    vault: AnyVault, sources: SecretSources
) -> None:
    assert "there is nothing in Vault at team/gone" in (await refusal(sources, "vault:team/gone#a")).message
    vault.put("team/gone", {"a": "b"})
    vault.delete("team/gone")
    deleted = await refusal(sources, "vault:team/gone#a")
    assert (deleted.code, deleted.message) == (Code.NOT_FOUND, "the newest version of team/gone in Vault was deleted")
    vault.destroy("team/gone")
    assert "was destroyed" in (await refusal(sources, "vault:team/gone#a")).message


async def test_denied_path_or_kv1_engine_is_reported(vault: AnyVault, sources: SecretSources) -> None:
    for place in ("team/other", "nowhere/app"):
        refused = await refusal(sources, f"vault:{place}#a")
        assert refused.code is Code.FORBIDDEN
        assert refused.message == f"Vault denies access to {place}: permission denied"
    vault.put("old/app", {"a": "b"})
    old = await refusal(sources, "vault:old/app#a")
    assert (old.code, old.message) == (Code.INVALID, "the engine old/ of Vault has the type KV, version 1")


async def test_revoked_token_fails_until_the_token_file_is_updated(
    tmp_path: Path, vault: AnyVault, sources: SecretSources
) -> None:
    vault.put("team/app", {"password": "hunter2"})
    vault.revoke((tmp_path / "token").read_text().strip())
    refused = await refusal(sources, "vault:team/app")
    assert (refused.code, refused.message) == (
        Code.FORBIDDEN,
        "Vault denies access to team/app: permission denied; invalid token",
    )
    (tmp_path / "token").write_text(vault.token("team/app"))
    assert await sources.read("vault:team/app") == "hunter2"


async def test_sealed_vault_is_reported_as_unavailable(vault: AnyVault, sources: SecretSources) -> None:
    vault.put("team/app", {"password": "hunter2"})
    vault.seal()
    try:
        sealed = await refusal(sources, "vault:team/app")
    finally:
        vault.unseal()
    assert (sealed.code, sealed.message) == (Code.UNAVAILABLE, "Vault cannot serve team/app now: Vault is sealed")


@pytest.mark.parametrize("vault", ["stand-in"], indirect=True)  # a real Vault needs a lot of data to stay in this state
async def test_engine_being_upgraded_is_reported_as_unavailable(vault: StandInVault, sources: SecretSources) -> None:
    vault.put("team/app", {"password": "hunter2"})
    vault.is_upgrading = True
    assert (await refusal(sources, "vault:team/app")).code is Code.UNAVAILABLE


async def test_certificate_from_an_unknown_ca_is_reported(settings: dict[str, Any]) -> None:
    distrusting = SecretSources(MasterConfig(**settings | {"vault_ca": None}))
    refused = await refusal(distrusting, "vault:team/app")
    assert refused.code is Code.UNAVAILABLE
    assert "certificate verify failed" in refused.message
    assert "vault_ca" in (refused.hint or "")


async def test_master_keeps_renewing_a_replaced_token(
    vault: AnyVault, settings: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.master.secrets.vault._LOOK_EVERY_S", 0.02)
    monkeypatch.setattr("pistage.master.secrets.vault._RENEW_EVERY_MAX_S", 0.1)
    async with a_master(tmp_path / "master", **settings):
        token = vault.token("team/app", period_s=3600)
        settings["vault_token_file"].write_text(token)
        await until(lambda: vault.renewed_at(token) is not None)
        first = vault.renewed_at(token)
        await until(lambda: vault.renewed_at(token) != first)


async def test_renewal_error_ends_when_the_token_file_is_back(
    settings: dict[str, Any], vault: AnyVault, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.master.secrets.vault._LOOK_EVERY_S", 0.02)
    monkeypatch.setattr("pistage.master.secrets.vault._RENEW_AGAIN_S", 0.02)
    reader, file = VaultReader(MasterConfig(**settings)), settings["vault_token_file"]
    file.write_text(token := vault.token("team/app", period_s=3600))
    async with running(reader.keep_token()):
        await until(lambda: vault.renewed_at(token) is not None)
        away = file.rename(tmp_path / "away")
        await until(lambda: reader.last_error)
        away.rename(file)
        await until(lambda: not reader.last_error)


async def test_token_renewal_returns_the_time_until_the_next_renewal_or_an_error(
    vault: AnyVault, settings: dict[str, Any]
) -> None:
    reader, token = VaultReader(MasterConfig(**settings)), vault.token("team/app", period_s=900)
    settings["vault_token_file"].write_text(token)
    assert await reader._renew() == (300, "")
    vault.revoke(token)
    assert "it has expired" in (await reader._renew())[1]


@pytest.mark.parametrize("kind", [{}, {"ttl_s": 3600}, {"is_renewable": False}])
async def test_the_lifetime_of_a_limited_token_is_known_until_it_is_replaced(
    vault: AnyVault, settings: dict[str, Any], kind: dict[str, Any]
) -> None:
    reader, file = VaultReader(MasterConfig(**settings)), settings["vault_token_file"]
    file.write_text(vault.limited_token(20 * 86_400, **kind))
    async with running(reader.keep_token()):
        await until(lambda: reader.token_lifetime)
        lifetime = reader.token_lifetime
        assert lifetime.ends_at - lifetime.begins_at == pytest.approx(20 * 86_400_000, abs=600_000)
        file.write_text(token := vault.token("team/app", period_s=3600))
        await until(lambda: vault.renewed_at(token) is not None)
        assert reader.token_lifetime is None


@pytest.mark.parametrize("vault", ["stand-in"], indirect=True)
async def test_standby_redirect_to_the_active_node_is_followed(vault: StandInVault, settings: dict[str, Any]) -> None:
    vault.put("team/app", {"password": "hunter2"})
    sources = SecretSources(MasterConfig(**settings | {"vault": f"{vault.url}standby"}))
    assert await sources.read("vault:team/app") == "hunter2"


async def test_vault_requests_use_the_http_proxy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    vault = StandInVault()
    vault.put("team/app", {"password": "hunter2"})
    (tmp_path / "token").write_text(vault.token("team/app"))
    async with TestServer(vault.app()) as server, a_proxy(monkeypatch) as proxy:
        settings = MasterConfig(vault=f"http://vault.test:{server.port}", vault_token_file=tmp_path / "token")
        assert await SecretSources(settings).read("vault:team/app") == "hunter2"
    assert proxy.heads[0].startswith("GET http://vault.test:")
