"""OIDC identity tokens from a real master: a step gets a signed token that identifies it and can be verified with the
published keys.
"""

import asyncio
import base64
import json
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa, utils

from pistage import wire
from pistage.core.definition import lint_pipeline
from pistage.errors import Code, PistageError
from pistage.master.secrets.cluster_key import ClusterKey, make_key_file, replace_key
from pistage.master.secrets.id_tokens import DISCOVERY_PATH, KEYS_PATH, VALID_S, IdTokenSigner
from tests.support.master.fakes import Api, a_master, an_agent
from tests.support.master.secrets.secret_requests import FEATURES, asked

DEPLOY = """\
name: Deploy
image: busybox
run: x
retry: 0
id_tokens:
  AWS_WEB_IDENTITY_TOKEN_FILE: {audience: sts.amazonaws.com, as: file}
"""
ISSUER = "https://ci.example.org"


def decoded(text: str) -> bytes:
    return base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))


def checked(token: str, keys: dict[str, Any]) -> dict[str, Any]:
    """Verify the signature of `token` with the matching key in `keys`, and return its claims."""
    head, body, signature = token.split(".")
    told = json.loads(decoded(head))
    (key,) = (one for one in keys["keys"] if one["kid"] == told["kid"])
    assert key["alg"] == told["alg"]
    if told["alg"] == "RS256":
        e, n = (int.from_bytes(decoded(key[name]), "big") for name in "en")
        verify = rsa.RSAPublicNumbers(e, n).public_key().verify
        verify(decoded(signature), f"{head}.{body}".encode(), padding.PKCS1v15(), hashes.SHA256())
        return dict(json.loads(decoded(body)))
    x, y = (int.from_bytes(decoded(key[name]), "big") for name in "xy")
    r, s = (int.from_bytes(half, "big") for half in (decoded(signature)[:32], decoded(signature)[32:]))
    public = ec.EllipticCurvePublicNumbers(x, y, ec.SECP256R1()).public_key()
    public.verify(utils.encode_dss_signature(r, s), f"{head}.{body}".encode(), ec.ECDSA(hashes.SHA256()))
    return dict(json.loads(decoded(body)))


async def published(api: Api, path: str = KEYS_PATH) -> dict[str, Any]:
    async with api.session.get(api.url + path, headers={"Authorization": ""}) as answer:
        return dict(await answer.json())


async def rsa_keys(api: Api, count: int) -> list[dict[str, Any]]:
    """Wait until at least `count` RSA keys are published, and return them."""
    async with asyncio.timeout(120):
        while True:
            if len(keys := [key for key in (await published(api))["keys"] if key["kty"] == "RSA"]) >= count:
                return keys
            await asyncio.sleep(0.01)


@pytest.mark.parametrize(("chosen", "algorithm"), [({}, "ES256"), ({"issuer_algorithm": "RS256"}, "RS256")])
async def test_a_step_gets_a_token_that_names_the_registered_action(
    tmp_path: Path, chosen: dict[str, str], algorithm: str
) -> None:
    make_key_file(tmp_path / "key")
    async with a_master(tmp_path / "m", cluster_key_file=tmp_path / "key", issuer=ISSUER, **chosen) as api:
        await rsa_keys(api, 1)
        offered = await published(api, DISCOVERY_PATH)
        assert algorithm in offered["id_token_signing_alg_values_supported"]
        await api.call("PUT", "/api/v1/actions/Deploy", data=DEPLOY.encode())
        async with an_agent(api, **FEATURES) as (agent, _):
            for text, action in ((DEPLOY, "Deploy"), (DEPLOY + "# another\n", "")):
                await api.submit(text)
                assign = await agent.receive(wire.Assign)
                given = await asked(api, assign)
                assert isinstance(given, dict), given
                token = given["id_token:sts.amazonaws.com"]
                said = checked(token, await published(api))
                assert json.loads(decoded(token.partition(".")[0]))["alg"] == algorithm
                assert sorted(said) == sorted(offered["claims_supported"])
                assert (said["iss"], said["aud"], said["action"]) == (ISSUER, "sts.amazonaws.com", action)
                assert said["run_id"] == assign.run_id and said["exp"] == said["iat"] + VALID_S
                await agent.accept(assign)
                await agent.finish(assign)


async def test_token_request_without_an_issuer_is_rejected(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, **FEATURES) as (agent, _):
        await api.submit(DEPLOY)
        assert await asked(api, await agent.receive(wire.Assign)) == "conflict"


def test_both_keys_are_published_during_rotation() -> None:
    new, old = ClusterKey(b"n" * 32), ClusterKey(b"o" * 32)
    before, between = IdTokenSigner([old], ISSUER), IdTokenSigner([new, old], ISSUER)
    assert checked(before.sign("a", {"x": 1}, 5), between.public_keys())["x"] == 1
    assert checked(between.sign("a", {"x": 2}, 5), between.public_keys())["x"] == 2


async def test_encrypted_rsa_key_is_rotated_with_the_cluster_key(tmp_path: Path) -> None:
    file = tmp_path / "key"
    start = partial(a_master, tmp_path / "m", cluster_key_file=file, issuer=ISSUER)
    first = make_key_file(file)
    async with start() as api:
        (old,) = await rsa_keys(api, 1)
        assert (await api.call("GET", "/api/v1/secrets"))[1]["items"] == []
        assert (await api.call("DELETE", f"/api/v1/secrets/issuer:{first.fingerprint}"))[0] in {400, 404, 422}
    assert not any(b"PRIVATE KEY" in one.read_bytes() for one in (tmp_path / "m").glob("*.db*"))
    replace_key(file)
    async with start() as api:
        new, kept = await rsa_keys(api, 2)
        assert kept == old and new["kid"] != old["kid"]
        assert (await api.call("POST", "/api/v1/secrets/rotate"))[0] == 200
    file.write_text(file.read_text().split()[0])
    async with start() as api:
        assert await rsa_keys(api, 1) == [new]


def test_rs256_signing_is_unavailable_until_the_rsa_key_exists() -> None:
    with pytest.raises(PistageError) as caught:
        IdTokenSigner([ClusterKey(b"k" * 32)], ISSUER, algorithm="RS256").sign("a", {}, 5)
    assert caught.value.code is Code.UNAVAILABLE


@pytest.mark.parametrize(
    ("written", "code"),
    [
        ("{A: {}}", "no-audience"),
        ("{A: {audience: a b}}", "bad-audience"),
        ("{A: sts}", "wrong-kind"),
        ("{1A: {audience: a}}", "bad-variable"),
    ],
)
def test_lint_rejects_invalid_id_tokens(written: str, code: str) -> None:
    found = lint_pipeline(f"name: a\nimage: b\nrun: c\nid_tokens: {written}\n", actions=None)
    assert code in [finding.code for finding in found.findings], found.findings
