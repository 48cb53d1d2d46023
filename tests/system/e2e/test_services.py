"""End-to-end tests of service containers (sidecars such as databases), from the pipeline file to `pistage logs`.

They cover secrets, files from the checkout, a matrix and PostgreSQL.
"""

import json
import re
from pathlib import Path

import pytest

from tests.support.agent.runtimes.oci import oci_settings
from tests.support.e2e.local_runs import Here
from tests.support.engine import REAL, require_engine
from tests.support.paths import ROOT

pytestmark = [pytest.mark.engine]

PASSWORD = "correct-horse-battery"
STAND_IN = """
name: CI
on: push
retry: 0
tasks:
  test:
    image: alpine:3
    matrix: {image: [busybox, 'nonroot:1']}
    services:
      db:
        image: '{{ .matrix.image }}'
        ports: ['80:8080']
        secrets: {WORD: password, FILE: {name: password, as: file}}
        volumes: ['./seed:/home/user']
        command:
          - sh
          - -c
          - echo "$(id -u) has $WORD and $(cat $FILE)"; touch /home/user/x 2>/dev/null || httpd -f -p 8080 -h /home/user
        health: {command: 'test "$WORD" = "$(cat $FILE)" && wget -qO- 127.0.0.1:8080', interval: 200ms, retries: 99}
      files:
        image: busybox
        volumes: ['./seed/index.html:/new/place/index.html']
        command: [httpd, -f, -h, /new/place]
        health: {command: wget -qO- 127.0.0.1, interval: 200ms, retries: 99}
    run: wget -qO- localhost files
"""


@pytest.fixture(params=["docker", "oci"])
def runtime(request: pytest.FixtureRequest, here: Here, monkeypatch: pytest.MonkeyPatch) -> str:
    images = REAL if "postgresql" in request.node.name else ()
    require_engine(*images)
    for name, value in oci_settings(*images).items() if request.param == "oci" else ():
        monkeypatch.setenv(f"PISTAGE_{name.upper()}", ",".join(value) if isinstance(value, list) else str(value))
    monkeypatch.setenv("PISTAGE_RUNTIME", request.param)
    Path("password").write_text(PASSWORD, encoding="ascii")
    code, out = here.call("secret", "set", "password", "--file", "password")
    assert code == 0, out
    here.begin_repository()
    monkeypatch.chdir(here.home / "src")
    return str(request.param)


def run_tree(here: Here, runtime: str, files: dict[str, str]) -> tuple[int, str, str]:
    """Run a working tree with these files, and return the exit code, the output and the run's ID."""
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text, encoding="utf-8")
    here.git("add", ".")
    code, out = here.call("run", "--runtime", runtime)
    listed = json.loads(here.call("ps", "-o", "json")[1])
    return code, out, (listed["items"] if isinstance(listed, dict) else listed)[0]["id"]


def test_service_gets_secrets_files_and_its_own_masked_log(here: Here, runtime: str) -> None:
    code, out, run = run_tree(here, runtime, {".pistage/ci.yaml": STAND_IN, "seed/index.html": "seeded\n"})
    assert (code, out.count("seeded")) == (0, 4), out
    assert " has " not in out + here.printed(run), "the logs of a run are those of its steps"
    logs = [here.printed(f"{run}/{task}/db") for task in here.shown(run) if ":" in task]
    assert logs == ["0 has *** and ***\n", "1000 has *** and ***\n"]
    assert re.search(r"service db \[nonroot:1\] +succeeded.*of logs", here.call("show", run)[1])


@pytest.mark.by_day("oci")
def test_a_service_whose_files_are_missing_fails_its_task(here: Here, runtime: str) -> None:
    code, _, run = run_tree(here, runtime, {".pistage/ci.yaml": STAND_IN.replace(", 'nonroot:1'", "")})
    assert code == 1
    reason = "service db cannot have ./seed: the workspace has no such file or directory before the first step"
    assert here.shown(run)["test:busybox"]["reason"] == reason


def _real(text: str) -> str:
    """Substitute the local PostgreSQL image, and add the `on` key that a repository's pipeline file needs."""
    text = text.replace("postgres:16-alpine", "pistage-real-postgres:1")
    return text if "\non:" in text else f"{text}\non: push\n"


@pytest.mark.nightly("tests/system/e2e/test_services.py")
@pytest.mark.real_images
def test_the_examples_work_with_postgresql_and_seed_data(here: Here, runtime: str) -> None:
    guide = (ROOT / "docs/guides/services.md").read_text(encoding="utf-8")
    examples = re.findall(r"```yaml\n(.*?)```", guide, re.DOTALL)[:2]
    examples.append((ROOT / "conf/examples/services.yaml").read_text(encoding="utf-8"))
    # The temporary server that loads the seed data has no TCP port. The sleep lets it pass a health check that uses its
    # Unix socket.
    seed = "create table price as select 4711 as cents; select pg_sleep(3);"
    for example, expected in zip(examples, ("PostgreSQL 1", "4711", "PostgreSQL 1"), strict=True):
        files = {".pistage/ci.yaml": _real(example).replace("db-password", "password"), "db/seed/prices.sql": seed}
        code, out, run = run_tree(here, runtime, files)
        assert (code, expected in out) == (0, True), out
        (task,) = (name for name, one in here.shown(run).items() if one["attempts"])
        assert "ready to accept connections" in here.printed(f"{run}/{task}/db")


@pytest.mark.nightly("tests/system/e2e/test_services.py")
@pytest.mark.parametrize("runtime", ["docker"], indirect=True)
@pytest.mark.real_images
def test_mounting_files_over_the_postgresql_volume_is_rejected(here: Here, runtime: str) -> None:
    service = "{image: 'postgres:16-alpine', volumes: ['./seed:/var/lib/postgresql/data']}"
    text = _real(f"name: CI\nimage: busybox\nservices: {{db: {service}}}\nrun: ls")
    code, out, _ = run_tree(here, runtime, {".pistage/ci.yaml": text, "seed/a": ""})
    assert code == 1 and "service db could not be started: its image has a VOLUME in /var/lib/postgresql/data" in out
