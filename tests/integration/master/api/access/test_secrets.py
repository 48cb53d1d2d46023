"""Tests of the secrets API of a real master: setting, listing, removing and re-encrypting secrets.

Values are never returned. They are encrypted with a key that is derived from the cluster key, a file on the masters.
"""

import asyncio
from pathlib import Path

import pytest

from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.master.secrets.cluster_key import make_key_file, replace_key
from tests.support.master.fakes import Api, a_master

VALUE = "correct horse battery staple"


@pytest.fixture
def key(tmp_path: Path) -> Path:
    make_key_file(tmp_path / "key")
    return tmp_path / "key"


async def value_of(api: Api, name: str) -> str:
    store = api.master.context.secrets
    async with store._replica.reader.snapshot() as snapshot:
        found = await store.read(snapshot, "default", name)
    assert found is not None
    return found.value.decode()


async def test_secret_value_is_encrypted_and_never_returned(tmp_path: Path, key: Path) -> None:
    async with a_master(tmp_path / "m", cluster_key_file=key) as api:
        body = {"value": VALUE, "actions": ["Release"], "agents": ["zone=prod"]}
        status, shown = await api.call("PUT", "/api/v1/secrets/db", json=body)
        assert (status, shown["version"], shown["actions"], shown["agents"]) == (200, 1, ["Release"], ["zone=prod"])
        _, listed = await api.call("GET", "/api/v1/secrets")
        assert [one["name"] for one in listed["items"]] == ["db"]
        assert VALUE not in str([shown, listed])
        assert await value_of(api, "db") == VALUE
    for file in (tmp_path / "m").rglob("*"):
        assert file.is_dir() or VALUE.encode() not in file.read_bytes(), file


async def test_secret_update_keeps_omitted_fields(tmp_path: Path, key: Path) -> None:
    async with a_master(tmp_path / "m", cluster_key_file=key) as api:
        await api.call("PUT", "/api/v1/secrets/db", json={"value": VALUE, "actions": ["Release"]})
        _, shown = await api.call("PUT", "/api/v1/secrets/db", json={"value": "another"})
        assert (shown["version"], shown["actions"]) == (2, ["Release"])
        _, shown = await api.call("PUT", "/api/v1/secrets/db", json={"actions": [], "untrusted": True})
        assert (shown["version"], shown["actions"], shown["untrusted"]) == (3, [], True)
        assert await value_of(api, "db") == "another"
        status, _ = await api.call("PUT", "/api/v1/secrets/new", json={"actions": []})
        assert status == 404
        assert (await api.call("DELETE", "/api/v1/secrets/db"))[0] == 204
        assert (await api.call("GET", "/api/v1/secrets/db"))[0] == 404


@pytest.mark.parametrize(
    "body",
    [
        {"value": ""},
        {"value": "a\0b"},
        {"value": "ä" * (limits.SECRET_BYTES_MAX // 2 + 1)},
        {"value": "a", "agents": ["?"]},
        {"value": 1},
        {"valeu": "a"},
    ],
    ids=lambda body: str(body)[:20],
)
async def test_a_wrong_body_is_refused(tmp_path: Path, key: Path, body: dict[str, object]) -> None:
    async with a_master(tmp_path / "m", cluster_key_file=key) as api:
        status, problem = await api.call("PUT", "/api/v1/secrets/db", json=body)
        assert (status, problem["code"]) == (422, "invalid")


async def test_master_without_a_cluster_key_explains_how_to_create_one(tmp_path: Path) -> None:
    async with a_master(tmp_path / "m") as api:
        status, problem = await api.call("PUT", "/api/v1/secrets/db", json={"value": VALUE})
        assert (status, problem["code"]) == (409, "conflict")
        assert "pistage cluster key" in problem["hint"]


async def test_rotation_moves_all_secrets_to_the_new_cluster_key(
    tmp_path: Path, key: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "SECRETS_SEALED_AT_ONCE", 4)
    async with a_master(tmp_path / "m", cluster_key_file=key) as api:
        for number in range(10):
            await api.call("PUT", f"/api/v1/secrets/s{number}", json={"value": f"{VALUE} {number}"})
    replace_key(key)
    async with a_master(tmp_path / "m", cluster_key_file=key) as api:
        assert await value_of(api, "s3") == f"{VALUE} 3"
        assert await api.call("POST", "/api/v1/secrets/rotate") == (200, {"sealed": 10})
    key.write_text(key.read_text().splitlines()[0])  # drop the old key
    async with a_master(tmp_path / "m", cluster_key_file=key) as api:
        assert [await value_of(api, f"s{number}") for number in range(10)] == [f"{VALUE} {n}" for n in range(10)]


async def test_concurrently_set_secrets_can_all_be_decrypted(tmp_path: Path, key: Path) -> None:
    async with a_master(tmp_path / "m", cluster_key_file=key) as api:
        calls = [api.call("PUT", f"/api/v1/secrets/s{n % 5}", json={"value": f"{VALUE} {n % 5}"}) for n in range(20)]
        assert {status for status, _ in await asyncio.gather(*calls)} == {200}
        assert [await value_of(api, f"s{n}") for n in range(5)] == [f"{VALUE} {n}" for n in range(5)]


async def test_master_with_the_wrong_cluster_key_does_not_start(tmp_path: Path, key: Path) -> None:
    async with a_master(tmp_path / "m", cluster_key_file=key) as api:
        await api.call("PUT", "/api/v1/secrets/db", json={"value": VALUE})
        needed = next(iter(api.master.context.secrets._keys))
    make_key_file(tmp_path / "other")
    with pytest.raises(PistageError, match=needed) as refusal:
        async with a_master(tmp_path / "m", cluster_key_file=tmp_path / "other"):
            pass
    assert refusal.value.code is Code.USAGE


async def test_lost_cluster_key_can_be_replaced_after_removing_secrets(tmp_path: Path, key: Path) -> None:
    async with a_master(tmp_path / "m", cluster_key_file=key) as api:
        await api.call("PUT", "/api/v1/secrets/db", json={"value": VALUE})
    async with a_master(tmp_path / "m") as api:
        assert (await api.submit())["state"] == "queued"
        assert [one["name"] for one in (await api.call("GET", "/api/v1/secrets"))[1]["items"]] == ["db"]
        assert (await api.call("DELETE", "/api/v1/secrets/db"))[0] == 204
    make_key_file(tmp_path / "new")
    async with a_master(tmp_path / "m", cluster_key_file=tmp_path / "new") as api:
        assert (await api.call("PUT", "/api/v1/secrets/db", json={"value": VALUE}))[0] == 200
        assert await value_of(api, "db") == VALUE
