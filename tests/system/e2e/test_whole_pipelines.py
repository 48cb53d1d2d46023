"""End-to-end tests of realistic pipelines through the CLI: outputs, artifacts, caches, secrets and retries.

The steps run in stand-in images with the requested names, which contain the programs in tests/support/e2e/pipelines.
"""

import json
import re
import subprocess
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from pistage.master.secrets.cluster_key import make_key_file
from tests.support.e2e.fleets import Fleet, a_fleet, all_ended, attempts_of, connected
from tests.support.e2e.leaks import stored
from tests.support.e2e.processes import output_of, until
from tests.support.engine import require_engine
from tests.support.kubernetes.agents import claimed_resource, flags_in, template_file, with_directory
from tests.support.kubernetes.cluster import Cluster, Namespace, require_cluster
from tests.support.master.fakes import Api
from tests.support.paths import ROOT

PIPELINES = ROOT / "tests/support/e2e/pipelines"
SECRETS = {
    "warehouse-password": "pa55word-of-the-warehouse",
    "registry-password": "pa55word-of-the-registry",
    "production-kubeconfig": "apiVersion: v1, token: 0123456789",
    "datasets-key": "k3y-of-the-datasets",
}

IN_IMAGES = pytest.mark.parametrize(
    "user",
    [pytest.param("docker", marks=pytest.mark.engine), pytest.param("kubernetes", marks=pytest.mark.kubernetes)],
    indirect=True,
)


class User:
    """A user with a cluster, its secrets, and a repository that steps find at /src."""

    def __init__(self, fleet: Fleet, api: Api) -> None:
        self.fleet, self.api = fleet, api
        self.repository = fleet.directory / "src"
        self.mounts = True  # False if the pod template mounts the repository instead

    async def call(self, *words: str) -> str:
        code, out, err = await self.fleet.cli(*words)
        assert code == 0, err.decode()
        return out.decode()

    async def begin(self, file: str, **parameters: str) -> str:
        """Start a run and return its ID."""
        given = [word for name, value in parameters.items() for word in ("--with", f"{name}={value}")]
        if "repo" in parameters and self.mounts:
            given += ["--mount", f"{self.repository}:/src"]
        return (await self.call("run", str(PIPELINES / file), "--now", "--detach", *given)).strip()

    async def run(self, file: str, **parameters: str) -> dict[str, Any]:
        """Start a run, wait until it finishes, and return it."""
        return (await all_ended(self.api, [await self.begin(file, **parameters)]))[0]

    async def printed(self, run: Mapping[str, Any], task: str, stream: str = "stdout") -> list[str]:
        return (await output_of(self.api, run["id"], task=task, stream=stream)).decode().splitlines()

    async def until_stored(self, run_id: str, artifact: str) -> None:
        """Wait until `artifact ls` lists the artifact. The API is polled, because a CLI call costs ten times as
        much.
        """

        async def has_any() -> bool:
            status, found = await self.api.call("GET", f"/api/v1/runs/{run_id}/artifacts")
            return status == 200 and bool(found["items"])

        await until(has_any)
        assert artifact in await self.call("artifact", "ls", run_id)

    async def artifact(self, run: Mapping[str, Any], name: str) -> dict[str, str]:
        """Download an artifact and return the contents of its files by path."""
        out = self.fleet.directory / "out" / run["id"]
        await self.call("artifact", "get", run["id"], name, "-o", str(out))
        return {str(path.relative_to(out)): path.read_text() for path in out.rglob("*") if path.is_file()}

    def commit(self, files: Mapping[str, str], branch: str = "main") -> str:
        """Commit the files to a branch created from `main`, check out `main` again, and return the commit ID."""
        self.repository.mkdir(exist_ok=True)
        self._git("init", "-qb", "main")
        self._git("checkout", "-qB", branch)
        for name, text in files.items():
            (self.repository / name).parent.mkdir(parents=True, exist_ok=True)
            (self.repository / name).write_text(f"{text}\n", encoding="ascii")
        self._git("add", ".")
        self._git("commit", "-qm", "files")
        commit = self._git("rev-parse", "HEAD")
        self._git("checkout", "-q", "main")
        return commit

    def _git(self, *words: str) -> str:
        who = ("-c", "user.name=x", "-c", "user.email=x@example.org")
        command = ("git", "-C", str(self.repository), *who, *words)
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()


def states(run: Mapping[str, Any]) -> dict[str, str]:
    return {task["name"]: task["state"] for task in run["tasks"]}


async def start_on_kubernetes(user: User, namespace: Namespace) -> None:
    """Start a Kubernetes agent that allows root, because the pipelines cache in /root.

    The nodes can mount this machine's files.
    """
    user.repository.mkdir()
    user.mounts = False
    template = template_file(user.fleet.directory, with_directory(user.repository, "/src"))
    flags = flags_in(namespace, kubernetes_security="baseline", kubernetes_template=template)
    user.fleet.start_agent(*flags, name="cluster", runtime="kubernetes")
    await connected(user.api, "cluster")


@pytest.fixture
async def user(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[User]:
    """Yield a user whose cluster has container agents if the test needs them, and otherwise no agents yet."""
    has_containers = getattr(request, "param", "") == "docker"
    socket = require_engine("pistage-pipelines:1").removeprefix("unix://") if has_containers else ""
    key = tmp_path / "cluster-key"
    make_key_file(key)
    flags = ("--cluster-key-file", str(key), "--lease", "6s", "--heartbeat", "500ms")
    async with a_fleet(tmp_path, master_flags=flags, socket=socket) as (fleet, api), AsyncExitStack() as stack:
        user = User(fleet, api)
        if getattr(request, "param", "") == "kubernetes":
            await start_on_kubernetes(
                user, await stack.enter_async_context(require_cluster().namespace(tmp_path, security="privileged"))
            )
        if has_containers:
            for name in ("left", "right"):
                fleet.start_agent("--bind-paths", str(user.repository), name=name, runtime="docker")
            await connected(api, "left", "right")
        for name, value in SECRETS.items():
            status, said = await api.call("PUT", f"/api/v1/secrets/{name}", json={"value": value})
            assert status in {200, 201}, said
        yield user


@IN_IMAGES
@pytest.mark.nightly("tests/system/e2e/test_outputs_and_matrices.py")
async def test_failed_test_matrix_still_caches_and_reports_every_job(user: User) -> None:
    given = {"repo": "file:///src", "python": "3.12"}
    user.commit({"tests/cart": "works", "tests/till": "broken", "requirements-dev.txt": "pytest"})
    failed = await user.run("test-matrix.yaml", **given)
    assert states(failed) == {"test": "failed", "report": "succeeded", "test:3.12": "failed", "test:3.14-rc": "failed"}
    user.commit({"tests/till": "works"})
    run = await user.run("test-matrix.yaml", **given)
    assert set(states(run).values()) == {"succeeded"}
    assert "cached pytest" in await user.printed(run, "test:3.12")
    for one in (failed, run):
        assert await user.artifact(one, "report/html") == {"index.html": "covered by 3.12\ncovered by 3.14-rc\n"}


@pytest.mark.by_day("docker")
@IN_IMAGES
async def test_release_deploys_its_build_without_leaking_secrets(user: User) -> None:
    user.commit({"main.go": "package main", "go.sum": "example.org/left v1"})
    run = await user.run("release.yaml", repo="file:///src", tag="v1.2.3")
    assert set(states(run).values()) == {"succeeded"}
    assert await user.printed(run, "image") == [f"password ***, backwards {SECRETS['registry-password'][::-1]}"]
    (reference,) = [task["outputs"]["ref"] for task in run["tasks"] if task["name"] == "image"]
    assert reference.startswith("registry.example.org/app:v1.2.3@")
    assert await user.printed(run, "deploy") == [
        f"{SECRETS['production-kubeconfig'][::-1]}: set image deployment/app app={reference}",
        f"{SECRETS['production-kubeconfig'][::-1]}: rollout status deployment/app --timeout 5m",
    ]
    assert stored(user.fleet.directory, SECRETS) == []


@IN_IMAGES
@pytest.mark.nightly("tests/system/e2e/test_outputs_and_matrices.py")
async def test_nightly_load_copies_each_table_listed_by_the_database(user: User) -> None:
    run = await user.run("nightly-load.yaml")
    assert set(states(run).values()) == {"succeeded"}
    password = SECRETS["warehouse-password"][::-1]
    assert await user.printed(run, "list", "stderr") == [f"etl at warehouse.example.org: ***, backwards {password}"]
    (summary,) = await user.printed(run, "summary")
    assert [(leg["matrix"]["table"], leg["outputs"]["rows"]) for leg in json.loads(summary)] == [
        ("orders", 11),
        ("customers", 14),
        ('odd "one"', 14),
    ]
    assert stored(user.fleet.directory, SECRETS) == []


@IN_IMAGES
@pytest.mark.by_day("docker")
async def test_monorepo_builds_changed_packages_with_the_previous_cache(user: User) -> None:
    user.commit({"packages/a/source": "one", "packages/b/source": "one", "package-lock.json": "{}"})
    for text, said in (("two", ["fetched left-pad"]), ("three", ["cached left-pad", "packages/a was two"])):
        commit = user.commit({"packages/a/source": text}, branch="feature")
        run = await user.run("monorepo.yaml", repo="/src", commit=commit)
        assert states(run) == dict.fromkeys(("changed", "package", "package:a"), "succeeded")
        assert (await user.printed(run, "package:a"))[1:] == said
        assert await user.artifact(run, "package:a/dist") == {"a/dist/app.js": f"{text}\n"}


async def test_training_resumes_from_its_checkpoint_after_loss_or_retry(user: User) -> None:
    """It uses the `host` runtime, because the test engine has no GPU, and checkpoints every 10 s instead of 10
    minutes.
    """
    text = (PIPELINES / "train.yaml").read_text().replace("every: 10m", "every: 10s")
    (user.fleet.directory / "train.yaml").write_text(text)
    user.fleet.environ["PATH"] = f"{PIPELINES / 'programs'}:{user.fleet.environ['PATH']}"
    size = ("--gpus", "1", "--cpus", "8", "--memory", "32Gi")
    user.fleet.start_agent(*size, name="first")
    await connected(user.api, "first")
    run_id = await user.begin(str(user.fleet.directory / "train.yaml"), epochs="5")
    await user.until_stored(run_id, "checkpoints")
    user.fleet.kill("first")
    user.fleet.start_agent(*size, name="second")
    (run,) = await all_ended(user.api, [run_id])
    assert set(states(run).values()) == {"succeeded"}
    assert [(one["state"], one["agent_name"]) for one in attempts_of(run)] == [
        ("lost", "first"),
        ("succeeded", "second"),
        ("succeeded", "second"),
    ]
    told = f"s3://datasets/birds/v4 with {SECRETS['datasets-key'][::-1]} after epoch"
    assert await user.printed(run, "train") == [f"{told} 0", f"{told} 3"]
    assert await user.printed(run, "publish") == ["publish trained 5 epochs"]
    again = (await user.call("retry", run_id, "--detach")).strip()
    (run,) = await all_ended(user.api, [again])
    assert await user.printed(run, "train") == [f"{told} 5"]


@pytest.mark.kubernetes
@pytest.mark.nightly("tests/system/e2e/test_whole_pipelines.py")
async def test_training_resumes_from_its_checkpoint_after_pod_deletion(user: User, kubernetes: Cluster) -> None:
    """It uses a fake GPU that the node only advertises, and a size and an image that the test cluster has."""
    text = (PIPELINES / "train.yaml").read_text().replace("every: 10m", "every: 10s")
    text = re.sub(r"image: .*", "image: python:3.12-slim", text.replace("cpus: 8, memory: 32Gi", "memory: 256Mi"))
    (user.fleet.directory / "train.yaml").write_text(text)
    async with kubernetes.namespace(user.fleet.directory, security="privileged") as namespace:
        template = template_file(user.fleet.directory, with_directory(PIPELINES / "programs", "/usr/local/bin"))
        flags = flags_in(
            namespace,
            kubernetes_template=template,
            gpus=1,
            kubernetes_gpu_resource=await claimed_resource(kubernetes, 1),
        )
        user.fleet.start_agent(*flags, name="cluster", runtime="kubernetes")
        run_id = await user.begin(str(user.fleet.directory / "train.yaml"), epochs="5")
        await user.until_stored(run_id, "checkpoints")
        await namespace.kubectl("delete", "pods", "--all", "--wait=false")
        (run,) = await all_ended(user.api, [run_id])
    assert [one["state"] for one in attempts_of(run)] == ["lost", "succeeded", "succeeded"]
    told = f"s3://datasets/birds/v4 with {SECRETS['datasets-key'][::-1]} after epoch"
    assert await user.printed(run, "train") == [f"{told} 0", f"{told} 3"]
    assert await user.printed(run, "publish") == ["publish trained 5 epochs"]
