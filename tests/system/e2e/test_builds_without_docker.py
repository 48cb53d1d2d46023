"""Builds an image, pushes it to a real registry and runs it by digest, with `pistage run` on `oci` and Kubernetes."""

import json
import os
import re
import secrets
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from pistage.core.plans.builds import ENGINE_IMAGE
from tests.support import program
from tests.support.agent.runtimes.oci import containers_in, oci_settings
from tests.support.agent.runtimes.registries import a_registry
from tests.support.kubernetes.cluster import INNER_REGISTRY, Cluster
from tests.support.paths import ROOT
from tests.support.unprivileged_user import as_ordinary_user

pytestmark = [
    pytest.mark.engine,
    pytest.mark.root,
    pytest.mark.nightly("tests/integration/agent/runtimes/test_privileged_containers.py"),
]

PIPELINE = """\
name: Shop
image: busybox
tasks:
  image:
    steps:
      - run: |
          printf 'FROM alpine:3\\nRUN echo "shop $((6 * 7))" >/version\\n' >Dockerfile
      - build: {tags: ['NAME:1', 'NAME:dev'], push: true}
  smoke:
    needs: image
    image: '{{ .needs.image.outputs.image }}'
    run: echo "$(cat /version) in $IMAGE"
    env: {IMAGE: '{{ .needs.image.outputs.image }}'}
  integration:
    needs: image
    image: ENGINE
    docker: true
    run: docker run --rm -v /workspace:/out alpine:3 sh -c 'echo "nested $((6 * 7))" >/out/file' && cat file
"""


async def ran(home: Path, runtime: str, name: str, settings: Mapping[str, str], prefix: Sequence[str]) -> bytes:
    """Run the pipeline with the image `name`, check what its tasks printed, and return all its output."""
    (home / "shop.yaml").write_text(PIPELINE.replace("NAME", name).replace("ENGINE", ENGINE_IMAGE))
    environ = {key: value for key, value in os.environ.items() if not key.startswith("PISTAGE_")}
    environ |= {f"PISTAGE_{key}": value for key, value in {"DATA_DIR": str(home / "data"), **settings}.items()}
    words = ("run", "--runtime", runtime, "shop.yaml")
    code, out, err = await program.call(words, environ, directory=home, program=(*prefix, *program.PISTAGE))
    assert code == 0, (out + err).decode()
    assert (
        re.search(rf"shop 42 in {re.escape(name)}\S*@sha256:[0-9a-f]{{64}}\n.", out.decode() + ".")
        and b"nested 42\n" in out
    )
    return out + err


@pytest.mark.parametrize("user", ["root", "ordinary"])
async def test_pipeline_runs_on_oci_and_its_second_build_is_cached(tmp_path: Path, user: str) -> None:
    home = tmp_path / "home"
    home.mkdir()
    prefix = as_ordinary_user(home) if user == "ordinary" else []
    with a_registry(tmp_path) as registry:
        settings = {
            "IMAGE_ARCHIVES": ",".join(oci_settings(ENGINE_IMAGE)["image_archives"]),
            "OCI_OUTBOUND": "false",
            "REGISTRY_MIRRORS": json.dumps({"docker.io": f"http://{registry}"}),
        }
        cached = [await ran(home, "oci", f"{registry}/shop", settings, prefix) for _ in range(2)]
    steps = [re.findall(rb"(#\d+) \[2/2\] RUN", one)[0] for one in cached]
    assert [step + b" CACHED" in one for step, one in zip(steps, cached, strict=True)] == [False, True]
    assert list(home.glob("data/*/oci")) and not [one for agent in home.glob("data/*") for one in containers_in(agent)]


@pytest.mark.kubernetes
async def test_pipeline_runs_on_kubernetes(kubernetes: Cluster, tmp_path: Path) -> None:
    async with kubernetes.namespace(tmp_path, security="privileged") as namespace:
        settings = {
            "KUBERNETES_NAMESPACE": namespace.name,
            "KUBERNETES_SECURITY": "baseline",
            "KUBERNETES_LEASE": "4m",
            "REGISTRY_MIRRORS": json.dumps(dict.fromkeys(("docker.io", INNER_REGISTRY), f"http://{INNER_REGISTRY}")),
        }
        inside = (str(ROOT / "scripts/services/kubernetes"), "run", str(kubernetes.directory))
        await ran(tmp_path, "kubernetes", f"{INNER_REGISTRY}/shop-{secrets.token_hex(4)}", settings, inside)
        await namespace.until("pods", lambda pods: all("deletionTimestamp" in one["metadata"] for one in pods))
