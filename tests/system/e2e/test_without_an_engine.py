"""End-to-end test that `pistage run` gives the same results without Docker as with it.

It then uses the daemonless `oci` runtime, as root and rootless, and must obey the setting for outbound network access.
"""

from __future__ import annotations

import io
import json
import os
import subprocess
import tarfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from pistage.agent.runtimes.oci.namespace_holders import NamespaceHolder
from tests.support.agent.runtimes.registries import a_registry
from tests.support.engine import require_engine
from tests.support.image_archives import Pusher, push_archive
from tests.support.isolated_machine import OUTSIDE, a_machine_with
from tests.support.live_files import files_in
from tests.support.program import PISTAGE
from tests.support.unprivileged_user import as_ordinary_user

pytestmark = [pytest.mark.root, pytest.mark.registry, pytest.mark.runc, pytest.mark.engine]

PIPELINE = """
name: Shop
image: busybox
retry: 0
timeout: 4m
volumes: ['data:/data']
uses:
  fill:
    services:
      db:
        image: busybox
        command: [sh, -c, 'echo 42 >/tmp/stock; exec httpd -f -p 80 -h /tmp']
        health: {command: wget -qO- 127.0.0.1/stock, interval: 100ms, retries: 1000}
    steps:
      - run: wget -qO- db/stock | tee /data/stock
      - {user: '1000', run: 'id -u; wget -qO- db/stock >/data/mine; chmod 600 /data/mine'}
      - {may_fail: true, run: 'stat -c "%u %a" /data/mine; exit 3'}
  serve:
    steps:
      - run: until [ -e /data/asking ]; do sleep 0.1; done
      - image: busybox
        networks: [{name: front, aliases: [shop]}]
        run: httpd -p 80 -h /data; until [ -e /data/served ]; do sleep 0.1; done
  ask:
    needs: [fill]
    networks: [front]
    steps:
      - run: |
          touch /data/asking
          until wget -qO- shop/stock 2>/dev/null; do sleep 0.1; done
          touch /data/served
"""
#: A task that probes addresses. It runs only on the test's isolated machine, where no other host can respond.
REACHING = f"""
  reach:
    steps:
      - run: |
          for address in {OUTSIDE} 127.0.0.1 10.213.0.2; do
            wget -qO- $address:8000/greeting 2>/dev/null || echo not $address
          done
"""
COMPARED = ("name", "state", "failure", "exit_code", "reason", "stdout_sha256", "stderr_sha256")


@dataclass(frozen=True)
class Outcome:
    said: str
    steps: dict[str, list[tuple[Any, ...]]]
    printed: dict[str, list[str]]


def run(home: Path, text: str, variables: Mapping[str, str], prefix: Sequence[str] = ()) -> Outcome:
    def call(*words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        environ = {"HOME": str(home), "PATH": os.environ["PATH"], **variables}
        argv = [*prefix, *PISTAGE, *words]
        done = subprocess.run(argv, env=environ, input=stdin, capture_output=True, text=True, timeout=300, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done

    ran = call("run", "-", stdin=text)
    tasks = json.loads(call("show", "Shop#1", "-o", "json").stdout)["tasks"]
    steps = {
        task["name"]: [tuple(step[key] for key in COMPARED) for one in task["attempts"] for step in one["steps"]]
        for task in tasks
    }
    printed: dict[str, list[str]] = {}
    for line in ran.stdout.splitlines():
        printed.setdefault(line.partition("/")[0], []).append(line.rpartition(" | ")[2])
    return Outcome(said=ran.stderr, steps=steps, printed=printed)


@pytest.fixture(scope="module")
def on_docker(tmp_path_factory: pytest.TempPathFactory) -> Outcome:
    return run(tmp_path_factory.mktemp("docker"), PIPELINE, {"DOCKER_HOST": require_engine()})


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[str]]:
    """Yield the command prefix of an isolated machine with a registry that serves busybox and a web server on every
    address.
    """
    directory = tmp_path_factory.mktemp("machine")
    saved = subprocess.run(
        ["docker", "-H", require_engine(), "save", "busybox"], capture_output=True, check=True
    ).stdout
    with a_registry(directory) as address, tarfile.open(fileobj=io.BytesIO(saved)) as archive:
        push_archive(archive, Pusher(address))
    (directory / "greeting").write_text("hello from outside\n")
    servers = [
        f"REGISTRY_HTTP_ADDR=127.0.0.1:5000 docker-registry serve {next(directory.glob('*.yml'))}",
        f"busybox httpd -f -p 0.0.0.0:8000 -h {directory}",
    ]
    with a_machine_with(directory, servers, (5000, 8000)) as prefix:
        yield prefix


@pytest.mark.parametrize(("is_root", "is_outbound"), [(True, False), (False, True)], ids=["root", "user"])
def test_oci_matches_docker_and_obeys_the_outbound_setting(
    tmp_path: Path, on_docker: Outcome, machine: list[str], is_root: bool, is_outbound: bool
) -> None:
    home = tmp_path / "home"
    variables = {
        "DOCKER_HOST": f"unix://{tmp_path}/none.sock",
        "PISTAGE_REGISTRY_MIRRORS": "docker.io=http://127.0.0.1:5000",
        "PISTAGE_DEFAULT_IMAGE": "busybox",
    } | ({} if is_outbound else {"PISTAGE_OCI_OUTBOUND": "false"})
    try:
        on_oci = run(home, PIPELINE + REACHING, variables, [*machine, *(() if is_root else as_ordinary_user(home))])
    finally:
        left = [holder for file in files_in(home, "*.pid") if (holder := NamespaceHolder.find(file))]
        for holder in left:
            holder.stop()
    assert "(runtime oci)" in on_oci.said
    outside = "hello from outside" if is_outbound else f"not {OUTSIDE}"
    assert on_oci.printed.pop("reach") == [outside, "not 127.0.0.1", "not 10.213.0.2"]
    del on_oci.steps["reach"]
    assert on_docker.printed == {"fill": ["42", "1000", "1000 600"], "ask": ["42"]}
    assert (on_oci.steps, on_oci.printed) == (on_docker.steps, on_docker.printed)
    assert not left
