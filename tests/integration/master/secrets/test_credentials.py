"""Tests that a real master stores the credentials of webhooks and notification channels encrypted.

They are encrypted like secrets, with the cluster's key, and must work as they do without encryption.
"""

import hashlib
import hmac
from pathlib import Path
from typing import Any

import pytest

from pistage.master.secrets.cluster_key import make_key_file
from tests.support.e2e.processes import until
from tests.support.live_files import contents_in
from tests.support.master.fake_receiver import a_receiver
from tests.support.master.fakes import HELLO_YAML, Api, a_master

SECRET = "hunter2hunter2hunter2"
HIDDEN = (b"hunter2", b"token-in-the-path", b"Bearer of-a-chat")
BODY = b'{"ref": "main"}'


@pytest.fixture
def key(tmp_path: Path) -> dict[str, Any]:
    make_key_file(tmp_path / "key")
    return {"cluster_key_file": tmp_path / "key"}


async def deliver(api: Api, secret: str) -> int:
    signature = hmac.new(secret.encode(), BODY, hashlib.sha256).hexdigest()
    headers = {"X-Hub-Signature-256": f"sha256={signature}", "X-GitHub-Delivery": secret[-4:]}
    status, _ = await api.call("POST", "/hooks/push", data=BODY, headers=headers)
    return status


async def set_all(api: Api, url: str = "https://chat.example.org") -> None:
    webhook = {"definition": HELLO_YAML, "secret": SECRET}
    receiver = {"url": f"{url}/token-in-the-path", "headers": {"Authorization": "Bearer of-a-chat"}, "secret": SECRET}
    assert (await api.call("PUT", "/api/v1/webhooks/push", json=webhook))[0] in {200, 201}
    status, shown = await api.call("PUT", "/api/v1/notices/chat", json=receiver)
    assert (status, shown["url"], shown["headers"], shown["has_secret"]) == (200, f"{url}/…", ["Authorization"], True)


def found(directory: Path) -> list[str]:
    """Return each file in `directory` that contains a credential in plain text, with that credential."""
    return [f"{path.name}: {one!r}" for path, content in contents_in(directory) for one in HIDDEN if one in content]


async def test_encrypted_webhook_secret_still_verifies_deliveries(tmp_path: Path, key: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **key) as api:
        await set_all(api)
        assert found(tmp_path / "m") == []
        assert await deliver(api, SECRET) == 201
        assert await deliver(api, "another secret") == 403
        assert await deliver(api, "") == 403
        assert (await api.call("GET", "/api/v1/secrets"))[1]["items"] == []
    async with a_master(tmp_path / "m", **key) as api:
        _, changed = await api.call("PUT", "/api/v1/webhooks/push", json={"definition": HELLO_YAML, "events": ["push"]})
        assert "secret" not in changed
        # The webhook still has its secret, and recognizes the repeated delivery.
        assert await deliver(api, SECRET) == 200
        _, made = await api.call("PUT", "/api/v1/webhooks/new", json={"definition": HELLO_YAML})
        assert made["secret"].encode() not in b"".join(one.read_bytes() for one in (tmp_path / "m").glob("raft.db*"))
    assert found(tmp_path / "m") == []


async def test_notification_uses_the_decrypted_url_headers_and_secret(tmp_path: Path, key: dict[str, Any]) -> None:
    async with a_receiver() as receiver, a_master(tmp_path / "m", notice_allow=("127.0.0.0/8",), **key) as api:
        await set_all(api, receiver.url)
        _, tried = await api.call("POST", "/api/v1/notices/chat/test")
        assert tried["is_delivered"], tried
        (got,) = receiver.got
        assert got.headers["Authorization"] == "Bearer of-a-chat"
        assert got.is_signed_with(SECRET)


async def test_plain_text_credentials_are_encrypted_once_a_key_is_set(tmp_path: Path, key: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m") as api:
        await set_all(api)
        assert found(tmp_path / "m") != []
    async with a_master(tmp_path / "m", **key) as api:
        await until(lambda: both_sealed(api))
        assert await sealed(api) == ["notice:chat", "webhook:push"]
        async with api.session.get(api.url + "/api/v1/cluster/snapshot") as backup:
            saved = await backup.read()
        assert [one for one in HIDDEN if one in saved] == []
        assert await deliver(api, SECRET) == 201
        assert (await api.call("DELETE", "/api/v1/webhooks/push"))[0] == 204
        assert (await api.call("DELETE", "/api/v1/notices/chat"))[0] == 204
        assert await sealed(api) == []


async def both_sealed(api: Api) -> bool:
    return len(await sealed(api)) == 2


async def sealed(api: Api) -> list[str]:
    async with api.master.context.replica.reader.single() as snapshot:
        return [row["name"] for row in await snapshot.rows("SELECT name FROM secret ORDER BY name")]


async def test_webhook_returns_503_without_the_key_until_it_is_set_again(tmp_path: Path, key: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **key) as api:
        await set_all(api)
    async with a_master(tmp_path / "m") as api:
        assert await deliver(api, SECRET) == 503
        await set_all(api)
        assert await deliver(api, SECRET) == 201
        assert await sealed(api) == []
