"""The user and the programs that an imported GitHub job gets, with real apt, npm and conda-forge."""

import os
import re
import secrets
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from pistage.cli.root import execute
from pistage.core.plans.builds import ENGINE_IMAGE
from tests.support.agent.conda_channel import put_micromamba_on_path
from tests.support.agent.runtimes.oci import oci_settings
from tests.support.engine import require_engine
from tests.support.git.server import WorkingTree
from tests.support.importers.imports import workflow

pytestmark = [
    pytest.mark.real_images,
    pytest.mark.engine,
    pytest.mark.micromamba,
    pytest.mark.nightly("tests/unit/importers/github/test_toolchains.py"),
]

ENGINE = os.environ.get("DOCKER_HOST", "")  # read at import, because a fixture clears it for each test
IMAGE, POSTGRES = "pistage-real-buildpack:1", "pistage-real-postgres:1"
PIPELINE = Path(".pistage/ci.yaml")
Run = Callable[..., str]
WORKFLOW = """\
on: push
jobs:
  first:
    runs-on: ubuntu-latest
    services:
      db: {image: 'POSTGRES', env: {POSTGRES_PASSWORD: p}, ports: ['5432:5432'], options: --health-cmd pg_isready}
    outputs: {who: '${{ steps.me.outputs.who }}'}
    steps:
      - uses: actions/checkout@v4
      - run: echo "saw $(( ($(cat /sys/class/net/*/statistics/rx_bytes | paste -sd+)) / 1000000 )) MB"
      - uses: actions/cache@v4
        with: {path: ~/.cache/deep/own, key: own}
      - id: me
        run: |
          echo "who=$(whoami) $USER $HOME" >>"$GITHUB_OUTPUT"
          mkdir -p ~/.cache/deep/own ~/.cache/other
          echo run >>~/.cache/deep/own/runs
          echo "saw $(wc -l <~/.cache/deep/own/runs) runs"
      - run: |
          chmod +x .github/workflows/ci.yml
          env -i git status
          mkdir -m 500 locked
          if touch locked/file; then exit 1; fi
          touch /opt/own /usr/local/bin/own
      - run: |
          if command -v figlet || command -v semver || python -c 'import six'; then exit 1; fi
          sudo apt-get install figlet
          npm install -g semver
          pip install six
          pipx install pycowsay
          figlet a; pycowsay a; semver 1.0.0; python -c 'import six'; yarn -v; cmake --version; locale -a | grep en_US
      - run: mkdir out; PGPASSWORD=p psql -h localhost -U postgres -Atc 'select 6 * 7' >out/answer
      - uses: actions/upload-artifact@v4
        with: {name: out, path: out}
  second:
    needs: first
    runs-on: ubuntu-latest
    steps:
      - uses: actions/download-artifact@v4
        with: {name: out}
      - run: |
          if command -v figlet; then exit 1; fi
          chmod +x answer
          echo "saw $(cat answer) from ${{ needs.first.outputs.who }}"
""".replace("'POSTGRES'", f"'{POSTGRES}'")


@pytest.fixture(params=["docker", "oci"])
def run(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> Run:
    """Return a function that runs the pipeline, expects success, and returns the output."""
    monkeypatch.setenv("DOCKER_HOST", ENGINE)
    require_engine(IMAGE, POSTGRES, ENGINE_IMAGE)
    put_micromamba_on_path(monkeypatch)
    if request.param == "oci":
        settings = oci_settings(IMAGE, POSTGRES, ENGINE_IMAGE)
        monkeypatch.setenv("PISTAGE_IMAGES_DIR", settings["images_dir"])
        monkeypatch.setenv("PISTAGE_IMAGE_ARCHIVES", ",".join(settings["image_archives"]))
    monkeypatch.setenv("PISTAGE_PULL", "never")
    monkeypatch.chdir(WorkingTree(tmp_path / "tree").directory)

    def run_pipeline() -> str:
        code = execute(("run", "--plain", "--runtime", request.param))
        printed = "".join(capfd.readouterr())
        assert code == 0, printed
        return printed

    return run_pipeline


@pytest.fixture
def moving_tag(run: Run) -> Iterator[str]:
    name = f"pistage-moving-{secrets.token_hex(4)}:1"
    subprocess.run(["docker", "tag", IMAGE, name], check=True)
    yield name
    subprocess.run(["docker", "image", "rm", "--force", name], check=True, capture_output=True)


def import_workflow(text: str, image: str = IMAGE) -> None:
    WorkingTree(Path.cwd()).commit({".github/workflows/ci.yml": text})
    assert execute(("import",)) == 0
    edit_pipeline("buildpack-deps:noble", image)


def edit_pipeline(old: str, new: str) -> None:
    assert old in PIPELINE.read_text()
    PIPELINE.write_text(PIPELINE.read_text().replace(old, new))


def seen_in(printed: str) -> list[str]:
    return re.findall(r"(?m)(?:^|\| )saw (.*)", printed)


def test_job_runs_as_a_user_with_sudo_and_its_second_run_downloads_no_program(run: Run) -> None:
    import_workflow(WORKFLOW)
    first, second = seen_in(run()), seen_in(run())
    assert first[0] != "0 MB"
    assert first[1:] == ["1 runs", "42 from runner runner /home/runner"]
    assert second == ["0 MB", "2 runs", "42 from runner runner /home/runner"]


def test_user_can_run_docker(run: Run) -> None:
    script = """tar -cC /usr/bin jq | docker import - own; docker image ls --format "saw {{.Repository}}\""""
    import_workflow(workflow(f"{{run: '{script}'}}"))
    assert seen_in(run()) == ["own"]


@pytest.mark.parametrize("run", ["docker"], indirect=True)
def test_programs_are_installed_again_after_the_list_or_the_image_changes(run: Run, moving_tag: str) -> None:
    script = "echo saw $(dpkg --get-selections figlet mercurial | cut -f1)"
    import_workflow(workflow(f"{{run: '{script}'}}"), moving_tag)
    assert seen_in(run()) == ["mercurial"]
    edit_pipeline(" brotli ", " brotli figlet ")
    assert seen_in(run()) == ["figlet mercurial"]
    container = moving_tag.partition(":")[0]
    try:
        subprocess.run(["docker", "run", "--name", container, IMAGE, "dpkg", "--purge", "mercurial"], check=True)
        subprocess.run(["docker", "commit", container, moving_tag], check=True)
    finally:
        subprocess.run(["docker", "rm", container], check=False)
    assert seen_in(run()) == ["figlet"]


@pytest.mark.parametrize("run", ["docker"], indirect=True)
def test_user_can_add_to_the_dotnet_of_its_image(run: Run, moving_tag: str) -> None:
    container, packs = moving_tag.partition(":")[0], "/usr/share/dotnet/packs"
    try:
        subprocess.run(["docker", "run", "--name", container, IMAGE, "mkdir", "-p", packs], check=True)
        subprocess.run(["docker", "commit", container, moving_tag], check=True)
    finally:
        subprocess.run(["docker", "rm", container], check=False)
    import_workflow(workflow(f"{{run: 'mkdir {packs}/own; echo saw $(ls {packs})'}}"), moving_tag)
    assert seen_in(run()) == ["own"]
