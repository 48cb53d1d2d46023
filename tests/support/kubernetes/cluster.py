"""The Kubernetes cluster that PISTAGE_TEST_KUBERNETES names.

Tests share it, so they break only spare nodes and API servers.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import secrets
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import yaml

from pistage.agent.runtimes.kubernetes.checks import RIGHTS
from tests.support.paths import ROOT
from tests.support.suite.needs import require

AGENT_RIGHTS: Final = RIGHTS
#: A registry that needs a login and has the same images as the others.
#: The registry, by its address in the cluster's network.
INNER_REGISTRY: Final = "10.213.0.1:5000"
PRIVATE_REGISTRY: Final = "private.example.org"
PRIVATE_LOGIN: Final = {"username": "puller", "password": "password"}
WAIT_S: Final = 400


def require_cluster() -> Cluster:
    return Cluster(Path(require("kubernetes")))


class Cluster:
    """The Kubernetes cluster, with administrator access."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.kubeconfig = directory / "kubeconfig"
        self.address = (directory / "address").read_text().strip()
        self.server = f"https://{self.address}:6443"
        #: The addresses at which this machine reaches the nodes' registry mirrors.
        self.mirrors = {
            **dict.fromkeys(("docker.io", "ghcr.io", "quay.io", "registry.example.org"), f"http://{self.address}:5000"),
            PRIVATE_REGISTRY: f"http://{self.address}:5001",
        }

    async def script(self, verb: str, *words: str) -> str:
        return await output_of(str(ROOT / "scripts/services/kubernetes"), verb, str(self.directory), *words)

    async def kubectl(self, *words: str, stdin: str = "") -> str:
        program, cache = self.directory / "programs/bin/kubectl", self.directory / "cache"
        return await output_of(
            str(program), f"--kubeconfig={self.kubeconfig}", f"--cache-dir={cache}", *words, stdin=stdin
        )

    async def helm(self, *words: str, values: dict[str, Any] | None = None) -> str:
        """Run Helm without the user's own settings, with `values` if given."""
        home = [f"HELM_{part}_HOME={self.directory}/cache/helm" for part in ("CACHE", "CONFIG", "DATA")]
        program = (str(self.directory / "programs/bin/helm"), f"--kubeconfig={self.kubeconfig}")
        more = () if values is None else ("--values=-",)
        return await output_of("env", *home, *program, *words, *more, stdin=json.dumps(values))

    @contextlib.asynccontextmanager
    async def namespace(self, files: Path, *, security: str = "restricted") -> AsyncIterator[Namespace]:
        """Create a namespace that enforces this Pod Security level, and write its kubeconfig into `files`."""
        name = f"test-{secrets.token_hex(5)}"
        space = Namespace(self, name, files / f"{name}.kubeconfig")
        try:
            await space.create(*_furniture(name, security))
            token = await space.kubectl("create", "token", "agent", "--duration=24h")
            space.token_file.write_text(token.strip())
            space.write_kubeconfig(space.kubeconfig, self.server)
            # Pods are rejected until a controller has created the `default` service account.
            await space.until("serviceaccounts", lambda accounts: len(accounts) == 2)
            yield space
        finally:
            await self.kubectl("delete", "namespace", name, "--wait=false", "--ignore-not-found")

    @contextlib.asynccontextmanager
    async def spare_node(self) -> AsyncIterator[SpareNode]:
        """Yield a ready node that runs only the pods that request it."""
        with self._free_number("node", range(2, 10)) as number:
            node = SpareNode(self, number)
            try:
                await node.kill()  # a killed test may have left this node running
                await node.start()
                yield node
            finally:
                await node.kill()
                await self.kubectl("delete", "node", node.name, "--ignore-not-found")

    @contextlib.asynccontextmanager
    async def spare_api_server(self) -> AsyncIterator[SpareApiServer]:
        """Yield an additional API server of the cluster that no other client uses."""
        with self._free_number("api", range(1, 10)) as number:
            server = SpareApiServer(self, number)
            try:
                await server.restart()
                yield server
            finally:
                await server.kill()

    @contextlib.contextmanager
    def _free_number(self, kind: str, numbers: range) -> Iterator[int]:
        for number in numbers:
            with (self.directory / f"{kind}{number}.lock").open("w") as lock:
                try:
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    continue
                yield number
                return
        raise AssertionError(f"every spare {kind} is taken")


@dataclass(frozen=True)
class Namespace:
    """A test's namespace. `kubeconfig` uses the account `agent` with `AGENT_RIGHTS`; the methods have full rights."""

    cluster: Cluster
    name: str
    kubeconfig: Path

    @property
    def token_file(self) -> Path:
        return self.kubeconfig.with_suffix(".token")

    def write_kubeconfig(self, path: Path, server: str) -> Path:
        config = yaml.safe_load(self.cluster.kubeconfig.read_text())
        config["clusters"][0]["cluster"]["server"] = server
        config["contexts"][0]["context"]["namespace"] = self.name
        config["users"][0]["user"] = {"tokenFile": str(self.token_file)}
        path.write_text(yaml.safe_dump(config))
        return path

    async def kubectl(self, *words: str, stdin: str = "") -> str:
        return await self.cluster.kubectl(f"--namespace={self.name}", *words, stdin=stdin)

    async def create(self, *objects: dict[str, Any]) -> None:
        listed = {"apiVersion": "v1", "kind": "List", "items": objects}
        await self.kubectl("create", "--validate=false", "--filename=-", stdin=json.dumps(listed))

    async def listed(self, kinds: str) -> list[dict[str, Any]]:
        """Return the objects of kinds such as `pods` or `pods,secrets`."""
        items: list[dict[str, Any]] = json.loads(await self.kubectl("get", kinds, "--output=json"))["items"]
        return items

    async def until(self, kinds: str, claim: Callable[[list[dict[str, Any]]], Any]) -> list[dict[str, Any]]:
        """Wait until `claim` is true for the objects of these kinds, and return them."""
        deadline = asyncio.get_running_loop().time() + WAIT_S
        while not claim(found := await self.listed(kinds)):
            assert asyncio.get_running_loop().time() < deadline, (
                f"still {json.dumps(found)[:20_000]}\n{await self.kubectl('get', 'events')}"
            )
            await asyncio.sleep(0.5)
        return found


@dataclass(frozen=True)
class SpareNode:
    """A node that a test may break. It becomes "not ready" after 20 seconds of silence."""

    cluster: Cluster
    number: int

    @property
    def name(self) -> str:
        return f"node{self.number}"

    @property
    def placement(self) -> dict[str, Any]:
        """Return the part of a pod's `spec` that prefers this node while it is ready, and otherwise node 1."""
        here = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [self.name]}]}
        preferred = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": here}]}
        return {"tolerations": [{"key": "spare", "value": self.name}], "affinity": {"nodeAffinity": preferred}}

    async def start(self) -> None:
        await self.cluster.script("node", str(self.number))

    async def kill(self) -> None:
        await self.cluster.script("kill", self.name)

    async def cut(self) -> None:
        await self.cluster.script("cut", str(self.number))

    async def mend(self) -> None:
        await self.cluster.script("mend", str(self.number))


@dataclass(frozen=True)
class SpareApiServer:
    """An API server that a test may break."""

    cluster: Cluster
    number: int

    @property
    def url(self) -> str:
        return f"https://{self.cluster.address}:{6443 + self.number}"

    async def kill(self) -> None:
        await self.cluster.script("kill", f"api{self.number}")

    async def restart(self) -> None:
        """Kill the server if it is running, start it and wait until it is ready."""
        await self.kill()
        await self.cluster.script("api", str(self.number))


async def output_of(*words: str, stdin: str = "") -> str:
    """Run a command that must succeed, and return its output."""
    process = await asyncio.create_subprocess_exec(
        *words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    try:
        async with asyncio.timeout(WAIT_S + 60):
            out, err = await process.communicate(stdin.encode())
    except BaseException:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()
        raise
    assert process.returncode == 0, f"{' '.join(words)}: {err.decode()}{out.decode()}"
    return out.decode()


def _furniture(name: str, security: str) -> list[dict[str, Any]]:
    rbac, agent = "rbac.authorization.k8s.io", {"name": "agent"}
    rules = [{"apiGroups": [group], "resources": [resource], "verbs": verbs} for group, resource, verbs in AGENT_RIGHTS]
    labels = {"pod-security.kubernetes.io/enforce": security}
    return [
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}},
        {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": agent},
        {"apiVersion": f"{rbac}/v1", "kind": "Role", "metadata": agent, "rules": rules},
        {
            "apiVersion": f"{rbac}/v1",
            "kind": "RoleBinding",
            "metadata": agent,
            "roleRef": {"apiGroup": rbac, "kind": "Role", **agent},
            "subjects": [{"kind": "ServiceAccount", "namespace": name, **agent}],
        },
    ]
