"""Runs `conf/deploy/compose-team.yaml` with Docker Compose, in an image of the shipped Dockerfile."""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.engine import require_engine
from tests.support.executable import require_executable
from tests.support.paths import ROOT
from tests.support.ports import free_port
from tests.support.suite.needs import require

pytestmark = [
    pytest.mark.root,
    pytest.mark.engine,
    pytest.mark.compose,
    pytest.mark.mmdebstrap,
    pytest.mark.executable,
    pytest.mark.nightly("tests/integration/cli/commands/test_cluster_install.py"),
    pytest.mark.timeout(1800),
]

BASE, IMAGE = "pistage-compose-base:1", "pistage-compose:1"
CLIENT = "--config /etc/pistage/client.yaml"
PIPELINE = "name: Secret\nimage: busybox\npull: never\nsecrets: {KEY: key}\nrun: test $KEY = kept"


def run(*words: str | Path, sent: str = "") -> str:
    done = subprocess.run(words, input=sent, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def compose(line: str, sent: str = "") -> str:
    file, name = ROOT / "conf/deploy/compose-team.yaml", f"pistage-test-{os.getpid()}"
    return run(require("compose"), "-f", file, "-p", name, *line.split(), sent=sent)


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("PISTAGE_SOCKET", require_engine().removeprefix("unix://"))
    monkeypatch.setenv("PISTAGE_IMAGE", IMAGE)
    monkeypatch.setenv("PISTAGE_INIT", f"--master 127.0.0.1:{free_port()} --admin ada --runtime docker")
    if not run("docker", "image", "ls", "-q", BASE):
        debian = "TMPDIR=/var/tmp mmdebstrap --quiet --variant=apt --include=passwd bookworm"
        run("bash", "-o", "pipefail", "-c", f"{debian} | docker import - {BASE}")
    (tmp_path / "dist").mkdir()
    shutil.copy(require_executable(), tmp_path / "dist/pistage")
    shipped = (ROOT / "conf/deploy/Dockerfile").read_text(encoding="utf-8")
    (tmp_path / "Dockerfile").write_text(re.sub(r"(?m)^FROM .*", f"FROM {BASE}", shipped))
    run("docker", "build", "--network", "host", "-t", IMAGE, tmp_path)
    yield
    print(compose("logs"))
    compose("down --volumes")


def test_compose_sets_up_a_cluster_that_outlives_its_containers() -> None:
    compose("up -d")
    (link,) = re.findall(r"https://\S+/login#\S+", compose("logs setup"))
    compose(f"exec -T agent pistage login {link} --tls-ca /etc/pistage/ca.pem", "a long enough password")
    compose("exec -T agent pistage secret set key", "kept")
    assert compose("exec -T master stat -c %U /var/lib/pistage/master/raft.db") == "pistage\n"
    compose("up -d")
    compose("down")
    compose("run --rm --entrypoint find files /etc/pistage -name *.yaml -delete")
    compose("up -d")
    assert "nothing to do: ada is a cluster administrator" in compose("logs setup")
    compose(f"exec -T agent pistage run - {CLIENT}", PIPELINE)
    (agent,) = json.loads(compose(f"exec -T agent pistage agent ls --json {CLIENT}"))
    (default,) = json.loads(compose(f"exec -T agent pistage project ls --json {CLIENT}"))
    assert (agent["state"], default["is_strict"]) == ("up", True)


def test_the_agent_starts_after_the_cluster_token_is_retired() -> None:
    compose("up -d")
    (link,) = re.findall(r"https://\S+/login#\S+", compose("logs setup"))
    compose(f"exec -T agent pistage login {link} --tls-ca /etc/pistage/ca.pem", "a long enough password")
    compose("exec -T agent pistage token rm cluster")
    compose("down")
    compose("up -d")
    assert sorted(compose("ps --services --status running").split()) == ["agent", "master"]
