"""A mutating admission webhook for the pods of one namespace, served by the test's own event loop."""

from __future__ import annotations

import asyncio
import base64
import json
import socket
import ssl
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import trustme
from aiohttp import web

from pistage.agent.runtimes.kubernetes.specs import RESTRICTED
from tests.support.kubernetes.cluster import WAIT_S, Cluster, Namespace
from tests.support.paths import ROOT

_SEND_SOCKET = "from socket import *; made = socket(); send_fds(socket(fileno=0), [b'x'], [made.fileno()])"


def a_container(name: str, text: str, **more: Any) -> dict[str, Any]:
    """Return a container that runs a script and satisfies restricted Pod Security."""
    security = RESTRICTED | {"runAsUser": 1}
    return {"name": name, "image": "alpine:3", "command": ["sh", "-c", text], "securityContext": security, **more}


@asynccontextmanager
async def a_webhook(namespace: Namespace, change: Callable[[str, dict[str, Any]], str | None]) -> AsyncIterator[None]:
    """Serve a webhook that calls `change` with a task's name and pod `spec`.

    It edits the spec or returns a rejection message.
    """
    is_asked = asyncio.Event()

    async def answer(request: web.BaseRequest) -> web.Response:
        review = await request.json()
        asked = review.pop("request")
        is_asked.set()
        spec, task = asked["object"]["spec"], asked["object"]["metadata"].get("annotations", {}).get("pistage/task")
        if refusal := task and change(task, spec):
            verdict = {"allowed": False, "status": {"code": 403, "message": refusal}}
        else:
            patch = json.dumps([{"op": "replace", "path": "/spec", "value": spec}]).encode()
            verdict = {"allowed": True, "patchType": "JSONPatch", "patch": base64.b64encode(patch).decode()}
        return web.json_response(review | {"response": {"uid": asked["uid"], **verdict}})

    authority, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(tls)
    runner = web.ServerRunner(web.Server(answer), shutdown_timeout=0.1)
    await runner.setup()
    try:
        await web.SockSite(runner, await _socket_beside_api_server(namespace.cluster), ssl_context=tls).start()
        await namespace.create(_configuration(namespace.name, runner.addresses[0][1], authority))
        probe = json.dumps({"spec": {"containers": [a_container("probe", "true")]}})
        async with asyncio.timeout(WAIT_S):
            while not is_asked.is_set():
                await namespace.kubectl("run", "probe", "--image=none", "--dry-run=server", f"--overrides={probe}")
        yield
    finally:
        await runner.cleanup()
        await namespace.cluster.kubectl("delete", "mutatingwebhookconfiguration", namespace.name, "--ignore-not-found")


async def _socket_beside_api_server(cluster: Cluster) -> socket.socket:
    """Create a socket in the API server's network namespace. A socket stays in the namespace where it was created."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        words = (ROOT / "scripts/services/kubernetes", "run", cluster.directory, sys.executable, "-c", _SEND_SOCKET)
        assert await (await asyncio.create_subprocess_exec(*words, stdin=theirs)).wait() == 0
        made = socket.socket(fileno=socket.recv_fds(ours, 1, 1)[1][0])
    made.bind(("127.0.0.1", 0))
    return made


def _configuration(namespace: str, port: int, authority: trustme.CA) -> dict[str, Any]:
    trusted = base64.b64encode(authority.cert_pem.bytes()).decode()
    webhook = {
        "name": "test.example.org",
        "clientConfig": {"url": f"https://127.0.0.1:{port}", "caBundle": trusted},
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
        "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}],
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        "timeoutSeconds": 30,
    }
    kind = {"apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration"}
    return kind | {"metadata": {"name": namespace}, "webhooks": [webhook]}
