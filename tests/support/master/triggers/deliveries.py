"""Helpers that create a webhook trigger and send signed deliveries to it."""

import hashlib
import hmac
import io
import json
from collections.abc import Mapping
from typing import Any

from tests.support.master.fakes import Api

SECRET = "sixteen letters!"
BUILD = """
name: Build
image: busybox
inputs:
  ref: {required: true}
  count: {type: integer, default: 1}
  note: {}
run: |
  echo {{ .ref | q }} {{ .count }}
"""
INPUTS = {"ref": "head.ref", "count": "commits[0].count ?? 1", "note": "note ?? null"}
PUSH = {"head": {"ref": "refs/heads/main"}, "commits": [{"count": 3}], "sender": {"login": "x"}}


def signed(body: bytes, secret: str = SECRET) -> dict[str, str]:
    """Return a signature header in GitHub's format."""
    return {"X-Hub-Signature-256": "sha256=" + hmac.new(secret.encode(), body, hashlib.sha256).hexdigest()}


async def put(api: Api, name: str = "build", **said: Any) -> dict[str, Any]:
    body = {"definition": BUILD, "inputs": INPUTS, "secret": SECRET} | said
    status, made = await api.call("PUT", f"/api/v1/webhooks/{name}", json=body)
    assert status in {200, 201}, made
    return dict(made)


async def send(
    api: Api, payload: Any = PUSH, *, name: str = "build", headers: Mapping[str, str] | None = None, **more: str
) -> tuple[int, Any]:
    """Send a delivery without an API token, as an external sender would."""
    body = payload if isinstance(payload, bytes) else json.dumps(payload).encode()
    given = {"Authorization": "", "Content-Type": "application/json"}
    given |= dict(signed(body) if headers is None else headers) | more
    return await api.call("POST", f"/hooks/{name}", data=io.BytesIO(body), headers=given)


async def runs(api: Api) -> int:
    return len((await api.call("GET", "/api/v1/runs"))[1]["items"])
