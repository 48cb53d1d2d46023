"""Tests of the Kubernetes API client against a scripted server: kubeconfig files, credentials, retries and the pod
watch.
"""

import asyncio
import json
import ssl
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from pistage.agent.runtimes.kubernetes.api.client import REQUESTS_MAX, KubernetesApi
from pistage.agent.runtimes.kubernetes.api.credentials import ApiCredentials
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesError, KubernetesGoneError
from pistage.agent.runtimes.kubernetes.api.kubeconfig import ApiAccess, ServerEntry, UserEntry, find_access
from pistage.agent.runtimes.kubernetes.api.watch import PodWatch
from pistage.background import running
from pistage.config.services import AgentConfig
from pistage.errors import PistageError
from pistage.master.secrets.cluster_key import ClusterKey
from pistage.master.tls.authority import ClusterAuthority
from tests.support.e2e.processes import until

Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


def kubeconfig(file: Path, server: str = "https://kubernetes.invalid", **user: Any) -> Path:
    config = {
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "k", "user": "u", "namespace": "ci"}}],
        "clusters": [{"name": "k", "cluster": {"server": server}}],
        "users": [{"name": "u", "user": user}],
    }
    file.write_text(json.dumps(config))
    return file


@asynccontextmanager
async def api_of(handler: Handler, directory: Path, **user: Any) -> AsyncIterator[KubernetesApi]:
    async with RawTestServer(handler) as server:
        file = kubeconfig(directory / "config", str(server.make_url("/")), **user)
        api = KubernetesApi(find_access(AgentConfig(kubeconfig=file), {}))
        try:
            yield api
        finally:
            await api.close()


def accepting(tokens: set[str]) -> Handler:
    async def answer(request: web.BaseRequest) -> web.Response:
        token = request.headers.get("Authorization", "").removeprefix("Bearer ")
        return web.json_response({"token": token, "path": request.path}, status=200 if token in tokens else 401)

    return answer


async def test_token_file_is_reread_after_a_401(tmp_path: Path) -> None:
    tokens = {"first"}
    (tmp_path / "token").write_text("first\n")
    async with api_of(accepting(tokens), tmp_path, tokenFile="token") as api:
        assert await api.fetch("pods", "a") == {"token": "first", "path": "/api/v1/namespaces/ci/pods/a"}
        tokens ^= {"first", "second"}
        (tmp_path / "token").write_text("second\n")
        assert (await api.call("GET", "/"))["token"] == "second"


PLUGIN = """
import json, os, pathlib, sys
assert json.loads(os.environ["KUBERNETES_EXEC_INFO"])["spec"]["interactive"] is False
count = pathlib.Path(os.environ["COUNT"])
count.write_text(count.read_text() + "x")
print(json.dumps({"status": {"token": count.read_text(), "expirationTimestamp": sys.argv[1]}}))
"""


@pytest.mark.parametrize(
    ("expiry", "seen"), [("2999-01-01T00:00:00Z", ["x", "x"]), ("2000-01-01T00:00:00Z", ["x", "xx"])]
)
async def test_exec_plugin_reruns_when_its_token_expires_or_is_rejected(
    tmp_path: Path, expiry: str, seen: list[str]
) -> None:
    (tmp_path / "count").write_text("")
    env, tokens = [{"name": "COUNT", "value": str(tmp_path / "count")}], {"x", "xx"}
    plugin = {"apiVersion": "v1", "command": sys.executable, "args": ["-c", PLUGIN, expiry], "env": env}
    async with api_of(accepting(tokens), tmp_path, exec=plugin) as api:
        assert [(await api.call("GET", "/"))["token"] for _ in seen] == seen
        tokens ^= {"x", "xx", "xxx"}
        assert (await api.call("GET", "/"))["token"] == "xxx"


async def test_exec_plugin_failure_includes_its_stderr(tmp_path: Path) -> None:
    plugin = {"apiVersion": "v1", "command": "sh", "args": ["-c", "echo log in first >&2; exit 3"]}
    async with api_of(accepting(set()), tmp_path, exec=plugin) as api:
        with pytest.raises(KubernetesGoneError, match="sh ended with exit code 3: log in first"):
            await api.call("GET", "/")


async def test_429_and_conflicts_are_retried_but_rejections_are_not(tmp_path: Path) -> None:
    answers = [(429, ""), (409, "Conflict"), (201, ""), (409, "AlreadyExists"), (403, "Forbidden"), (404, "NotFound")]
    times = []

    async def answer(_: web.BaseRequest) -> web.Response:
        status, reason = answers.pop(0)
        times.append(asyncio.get_running_loop().time())
        return web.json_response({"reason": reason, "message": "said"}, status=status, headers={"Retry-After": "1"})

    async with api_of(answer, tmp_path) as api:
        assert await api.create("pods", {}) is not None
        assert times[1] - times[0] >= 1.0
        assert await api.create("pods", {}) is None
        with pytest.raises(KubernetesError, match="said"):
            await api.create("pods", {})
        await api.delete("pods", "a")
    assert answers == []


async def test_concurrent_requests_are_limited(tmp_path: Path) -> None:
    counts, is_full = [0], asyncio.Event()

    async def answer(_: web.BaseRequest) -> web.Response:
        counts.append(counts[-1] + 1)
        if counts[-1] == REQUESTS_MAX:
            is_full.set()
        await is_full.wait()
        counts.append(counts[-1] - 1)
        return web.json_response({})

    async with api_of(answer, tmp_path) as api:
        await asyncio.gather(*(api.call("GET", "/") for _ in range(3 * REQUESTS_MAX)))
    assert max(counts) == REQUESTS_MAX


async def test_expired_watch_relists_and_detects_deleted_pods(tmp_path: Path) -> None:
    def pod(name: str, version: str) -> dict[str, Any]:
        return {"metadata": {"name": name, "uid": name, "resourceVersion": version}}

    pages = [([pod("a", "1")], "2", "more"), ([pod("b", "2")], "2", ""), ([pod("b", "2"), pod("c", "3")], "9", "")]
    events = {
        "2": [{"type": "ADDED", "object": pod("c", "3")}, {"type": "BOOKMARK", "object": pod("", "4")}],
        "4": [{"type": "ERROR", "object": {"code": 410, "reason": "Expired"}}],
        "9": [{"type": "DELETED", "object": pod("b", "10")}],
    }

    async def answer(request: web.BaseRequest) -> web.Response:
        if "watch" in request.query:
            return web.Response(
                text="".join(f"{json.dumps(one)}\n" for one in events.get(request.query["resourceVersion"], ()))
            )
        items, version, rest = pages.pop(0)
        return web.json_response({"items": items, "metadata": {"resourceVersion": version, "continue": rest}})

    async with api_of(answer, tmp_path) as api:
        watch = PodWatch(api, "a=b")
        await watch.relist()
        gone = watch.follow("a")
        async with running(watch.serve()):
            await until(lambda: set(watch.pods) == {"c"})
    assert (gone.state.end, watch.trouble) == ("its pod is gone", "")


def test_first_kubeconfig_takes_precedence_over_in_cluster_access(tmp_path: Path) -> None:
    for name, text in {"token": "t", "namespace": "own\n"}.items():
        (tmp_path / name).write_text(text)
    in_pod = {"KUBERNETES_SERVICE_HOST": "2001:db8::1", "KUBERNETES_SERVICE_PORT": "6443"}
    access = find_access(AgentConfig(), in_pod, account=tmp_path, home=tmp_path)
    assert (access.server.server, access.namespace) == ("https://[2001:db8::1]:6443", "own")
    files = [tmp_path / "none", kubeconfig(tmp_path / "a", "https://a.invalid"), kubeconfig(tmp_path / "b")]
    named = in_pod | {"KUBECONFIG": ":".join(map(str, files))}
    access = find_access(AgentConfig(kubernetes_namespace="other"), named, account=tmp_path, home=tmp_path)
    assert (access.server.server, access.namespace) == ("https://a.invalid", "other")


@pytest.mark.parametrize(
    ("user", "settings", "said"),
    [
        ({}, {"kubernetes_context": "x"}, "has no context 'x'"),
        ({"auth-provider": {"name": "oidc"}}, {}, "has `auth-provider`"),
        ({"as": "admin"}, {}, "has `as`"),
        ({"client-key-data": "hush!x"}, {}, "client-key-data of the kubeconfig"),
    ],
)
def test_unusable_kubeconfig_is_rejected_without_showing_keys(
    tmp_path: Path, user: dict[str, Any], settings: dict[str, Any], said: str
) -> None:
    with pytest.raises(PistageError, match=said) as refusal:
        find_access(AgentConfig(kubeconfig=kubeconfig(tmp_path / "config", **user), **settings), {})
    assert "hush" not in str(refusal.value)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_kubeconfig_is_read_as_kubectl_reads_it(tmp_path: Path, encoding: str) -> None:
    file = kubeconfig(tmp_path / "config", token="2024-01-02")
    expected, config = find_access(AgentConfig(kubeconfig=file), {}), json.loads(file.read_text())
    text = yaml.safe_dump(config).replace("'2024-01-02'", "2024-01-02")
    forms = (f"---\n{text}---\n", f"{text}---\nusers: [", text.replace(": ", ":\t"), text.replace("\n", "\t\r\n"))
    for form in (json.dumps(config, indent="\t"), *forms):
        file.write_text(form, encoding=encoding)
        assert find_access(AgentConfig(kubeconfig=file), {}) == expected, form


async def test_token_and_ca_files_are_read_in_any_encoding(tmp_path: Path) -> None:
    pem = ssl.DER_cert_to_PEM_cert(ClusterAuthority(ClusterKey(bytes(32))).certificate)
    server = ServerEntry(server="https://kubernetes.invalid", certificate_authority=tmp_path / "ca")
    access = ApiAccess(server=server, user=UserEntry(token_file=tmp_path / "token"), namespace="ci")
    (tmp_path / "token").write_text("abc\r\n", encoding="utf-16")
    (tmp_path / "ca").write_text(f"# für den Cluster\n{pem}", encoding="latin-1")
    presented = await ApiCredentials(access).current()
    assert (presented.headers, presented.tls.cert_store_stats()["x509"]) == ({"Authorization": "Bearer abc"}, 1)
    (tmp_path / "ca").write_text(pem.replace("CERTIFICATE", "TRUSTED CERTIFICATE"))
    assert (await ApiCredentials(access).current()).tls.cert_store_stats()["x509"] == 1
    (tmp_path / "ca").write_text("# nothing but a comment")
    with pytest.raises(KubernetesGoneError, match="certificate-authority is not in PEM format"):
        await ApiCredentials(access).current()
