"""Tests of how a local run chooses its runtime on a machine without Docker.

It chooses `oci` (containers without a daemon) if that works, and otherwise `sandbox` (isolated host processes).
`pistage doctor` lists what `oci` lacks.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
from pathlib import Path

import pytest

from pistage.cli.local.embedded import RuntimeChoice, choose_runtime
from pistage.cli.local.home import LocalDataDir
from tests.support.oci_images import FakeRegistry, Layer, engine_images, entry
from tests.support.ports import no_registry
from tests.support.program import PISTAGE
from tests.support.unprivileged_user import as_ordinary_user

pytestmark = [pytest.mark.root, pytest.mark.runc, pytest.mark.sandbox]


@pytest.fixture(autouse=True)
async def no_engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"DOCKER_HOST": f"unix://{tmp_path}/none.sock", **no_registry()}.items():
        monkeypatch.setenv(name, value)


@pytest.fixture(scope="module")
def archives() -> str:
    """Return the image archives. They come from the engine, so this fixture has a wider scope than `no_engine`."""
    return ",".join(engine_images()["image_archives"])


async def chosen(directory: Path) -> RuntimeChoice:
    return await choose_runtime(None, home=LocalDataDir(directory))


async def test_sandbox_is_chosen_with_a_note_if_no_registry_is_reachable(tmp_path: Path) -> None:
    choice = await chosen(tmp_path)
    assert (choice.runtime, choice.ignores_images) == ("sandbox", False)
    assert "no engine answers at" in choice.note
    assert "oci: alpine:3 cannot be pulled from http://127.0.0.1:" in choice.note


async def test_unresponsive_registry_is_probed_only_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setenv("PISTAGE_REGISTRY_MIRRORS", f"docker.io=http://127.0.0.1:{silent.getsockname()[1]}")
        first = await chosen(tmp_path)
        silent.accept()[0].close()
        assert (first.runtime, await chosen(tmp_path)) == ("sandbox", first)
        silent.setblocking(False)
        with pytest.raises(BlockingIOError):
            silent.accept()


async def test_oci_is_chosen_permanently_once_the_default_image_is_available(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.cli.local.oci_probes._REGISTRY_S", 120.0)  # the machine may be busy
    async with FakeRegistry.serving() as registry:
        monkeypatch.setenv("PISTAGE_DEFAULT_IMAGE", f"{registry.address}/missing")
        assert (await chosen(tmp_path)).runtime == "sandbox"
        monkeypatch.setenv("PISTAGE_DEFAULT_IMAGE", registry.push("small", [Layer.of(entry("file"))]))
        choice = await chosen(tmp_path)
    assert (choice.runtime, choice.ignores_images) == ("oci", False)
    assert "no engine answers at" in choice.note
    LocalDataDir(tmp_path).oci_probe_file.write_text("damaged")
    assert await chosen(tmp_path) == choice


async def test_sandbox_is_chosen_if_a_mount_contains_the_data_directory(tmp_path: Path) -> None:
    choice = await choose_runtime(None, home=LocalDataDir(tmp_path / "data"), open_paths=[str(tmp_path)])
    assert choice.runtime == "sandbox"
    assert f"oci: cannot mount {tmp_path}: it contains the runtime's data" in choice.note


@pytest.mark.engine
def test_automatically_chosen_oci_leaves_out_missing_features_only_on_request(tmp_path: Path, archives: str) -> None:
    text = """
name: Modest
image: 'nonroot:1'
retry: 0
resources: {cpus: 0.5, memory: 64Mi}
networks: [{name: shared, external: true}]
run: echo "I am $(id -u)"
"""
    words = [*as_ordinary_user(tmp_path / "home", has_subordinate_ids=False), *PISTAGE, "run", "-"]
    environ = {name: os.environ[name] for name in ("PATH", "DOCKER_HOST", *no_registry())}
    environ["PISTAGE_IMAGE_ARCHIVES"] = archives
    done = subprocess.run(words, env=environ, input=text, capture_output=True, text=True, timeout=240, check=False)
    assert (done.returncode, done.stdout, "PISTAGE_OCI_BEST_EFFORT=true" in done.stderr) == (6, "", True), done.stderr
    environ["PISTAGE_OCI_BEST_EFFORT"] = "true"
    done = subprocess.run(words, env=environ, input=text, capture_output=True, text=True, timeout=240, check=False)
    assert (done.returncode, "I am 0" in done.stdout) == (0, True), done.stderr
    for said in ("(runtime oci)", "NOT enforced", "regardless of the image's user", "external networks and drivers"):
        assert said in done.stderr


def test_full_disk_is_reported_when_oci_cannot_start(tmp_path: Path) -> None:
    fill = 'mount -t tmpfs -o size=1m small "$0"; head -c 2000000 /dev/zero >"$0/ballast" || exec "$@"'
    (agent := LocalDataDir(tmp_path).agent_dir).mkdir()
    (agent / "oci").mkdir()
    words = ["unshare", "--mount", "sh", "-ec", fill, str(agent / "oci"), *PISTAGE, "run", "--runtime", "oci", "-"]
    environ = {"PISTAGE_DATA_DIR": str(tmp_path), "HOME": str(tmp_path), "PATH": os.environ["PATH"], **no_registry()}
    text = "{name: Any, run: 'true'}"
    done = subprocess.run(words, env=environ, input=text, capture_output=True, text=True, timeout=240, check=False)
    assert f"the disk of {agent}/oci is full" in done.stderr
    assert "hint: free space there" in done.stderr


def test_doctor_lists_missing_oci_features_without_leaving_files(tmp_path: Path) -> None:
    home = tmp_path / "home"
    words = [*as_ordinary_user(home, has_subordinate_ids=False, has_tun=False), *PISTAGE, "doctor", "-o", "json"]
    environ = {name: os.environ[name] for name in ("PATH", "DOCKER_HOST")}
    done = subprocess.run(words, env=environ, capture_output=True, text=True, timeout=240, check=False)
    checks = json.loads(done.stdout)
    assert [check["verdict"] for check in checks if check["name"] == "oci"] == ["fine"], checks
    lacks = " ".join(check["text"] for check in checks if check["name"] == "oci lacks")
    assert all(missing in lacks for missing in ("/etc/subuid", "/dev/net/tun", "cgroup")), lacks
    assert not list(home.iterdir())
