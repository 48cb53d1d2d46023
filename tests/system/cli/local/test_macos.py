"""Tests of local runs on a simulated Mac, whose container engine sees none of its files."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.engine import require_engine
from tests.support.machine import require_machine
from tests.support.macos.laptop import Laptop, a_laptop_apart

pytestmark = pytest.mark.root

REPOSITORY = """
git init -q -b main shop && cd shop && mkdir .pistage && echo committed >note
cat >.pistage/ci.yaml <<'END'
on: push
image: busybox
retry: 0
tasks:
  build:
    services:
      web: {image: busybox, command: [sh, -c, 'echo served >/tmp/page; exec httpd -f -h /tmp'], ports: ['8080:80'],
            health: 'wget -q -O- 127.0.0.1/page'}
    secrets: {TOKEN: token, KEY: {name: token, as: file}}
    cache: {paths: [kept], key: kept}
    run: |
      test "$TOKEN" = "$(cat "$KEY")"
      mkdir -p kept && echo once >>kept/runs
      echo "$(cat note) $(wget -q -O- 127.0.0.1:8080/page) ${#TOKEN} $(wc -l <kept/runs)" >result
    artifacts: {result: result}
  show: {needs: [build], files: {.: build.result}, run: 'echo "got $(cat result)"'}
END
git add -A && git -c user.name=A -c user.email=a@example.org commit -qm first && echo edited >note
"""
MOUNTED = "name: Mounted\nimage: busybox\nretry: 0\nrun: cd /src && echo found * && touch written"


@pytest.fixture(scope="module")
def engine() -> str:
    """Return the address of the test engine, before the fixture of each test clears DOCKER_HOST."""
    return require_engine()


@pytest.fixture(
    params=[
        pytest.param("namespace", marks=pytest.mark.engine),
        pytest.param("machine", marks=[pytest.mark.engine, pytest.mark.machine, pytest.mark.nightly(__file__)]),
    ]
)
def laptop(request: pytest.FixtureRequest, engine: str, mac_path: Path) -> Iterator[Laptop]:
    """Yield a Mac that uses the test engine, or the engine of `scripts/services/machine`, which has its own kernel."""
    if request.param == "machine":
        engine = f"unix://{require_machine()}/docker.sock"
    with a_laptop_apart(mac_path, engine) as made:
        yield made


def succeed(laptop: Laptop, *words: str, at: str = ".", text: str = "") -> str:
    code, output = laptop.pistage(*words, at=at, text=text)
    assert code == 0, output
    return output


def read_until(process: subprocess.Popen[str], word: str) -> None:
    assert process.stdout is not None
    output = ""
    while word not in output:
        line = process.stdout.readline()
        assert line, output
        output += line


@contextmanager
def dev(laptop: Laptop) -> Iterator[None]:
    with laptop.start("dev", "--runtime", "docker", "--listen", "127.0.0.1:0") as process:
        try:
            read_until(process, "open ")
            yield
        finally:
            process.terminate()
            output, _ = process.communicate()
    assert process.returncode == 0 and "Traceback" not in output, output


def test_repository_runs_with_a_service_secrets_a_cache_and_artifacts(laptop: Laptop) -> None:
    laptop.shell(REPOSITORY)
    succeed(laptop, "secret", "set", "token", text="twelve-chars")
    assert "got edited served 12 1" in succeed(laptop, "run", "--runtime", "docker", at="shop")
    assert "got edited served 12 2" in succeed(laptop, "run", "--runtime", "docker", at="shop")
    assert laptop.shell("find . -path '*/checkouts/*/*'") == ""


@pytest.mark.nightly(__file__)
def test_dev_runs_scripts_and_debugs_a_paused_step(laptop: Laptop) -> None:
    laptop.shell("printf 'name: Held\\nimage: busybox\\nretry: 0\\nrun: cat /tmp/fix' >held.yaml")
    laptop.shell("echo 'echo from a script' >hello.sh")
    with dev(laptop):
        assert "from a script" in succeed(laptop, "script", "--image", "busybox", "hello.sh")
        with laptop.start("run", "--hold", "10m", "held.yaml") as run:
            try:
                read_until(run, "pistage resume")
                succeed(laptop, "debug", "Held#1/main", "--", "tee", "/tmp/fix", text="repaired\n")
                succeed(laptop, "resume", "Held#1/main")
                output, _ = run.communicate()
            finally:
                run.kill()
        assert run.returncode == 0 and "repaired" in output, output
        checks = succeed(laptop, "doctor", "--image", "busybox")
    assert "fine  engine" in checks and "fine  image busybox" in checks and "sandbox" not in checks


@pytest.mark.engine
def test_only_directories_that_the_engine_shares_can_be_mounted(engine: str, mac_path: Path) -> None:
    for directory in ("shared/full", "shared/empty", "private/other", "private/stale"):
        (mac_path / directory).mkdir(parents=True)
    for file in ("shared/file", "shared/full/données", "private/stale/file"):
        (mac_path / file).touch()
        os.utime(mac_path / file, (1e9, 1e9))
    with a_laptop_apart(mac_path, engine) as laptop, dev(laptop):
        laptop.shell("mkdir missing other stale && touch missing/file stale/file")
        for name, found in (("full", "données"), ("empty", "*")):
            output = succeed(laptop, "run", "--mount", f"{mac_path}/shared/{name}:/src", "-", text=MOUNTED)
            assert f"found {found}\n" in output and (mac_path / "shared" / name / "written").exists()
        text = "name: File\nimage: busybox\nretry: 0\nrun: test -f /file"
        succeed(laptop, "run", "--mount", f"{mac_path}/shared/file:/file:ro", "-", text=text)
        code, output = laptop.pistage("run", "--mount", f"{mac_path}/shared/full/written:/file", "-", text=text)
        assert code == 1 and "cannot be mounted safely" in output, output  # a step could swap it for a link
        for name in ("missing", "other", "stale"):
            code, output = laptop.pistage("run", "--mount", f"{name}:/src", "-", text=MOUNTED)
            assert code == 1 and "virtual machine does not see it" in output, output
    assert not list(mac_path.glob("private/*/written"))
