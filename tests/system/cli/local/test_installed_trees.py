"""Real npm, pnpm and pip change, rename and delete mounted trees, in the caching guide's install-once pipeline."""

import io
import json
import os
import tarfile
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from pistage.cli.root import execute
from tests.support.agent.runtimes.oci import oci_settings
from tests.support.engine import REAL_TOOLS, directory_beside_volumes, require_engine
from tests.support.git.server import WorkingTree
from tests.support.manual_examples import examples_of

pytestmark = [
    pytest.mark.real_images,
    pytest.mark.engine,
    pytest.mark.root,
    pytest.mark.nightly("tests/system/agent/attempt/test_mounted_trees.py"),
]

ENGINE = os.environ.get("DOCKER_HOST", "")  # read at import, because a fixture clears it for each test
OFFLINE = {"HOME": "/tmp/home", "npm_config_offline": "true", "npm_config_update_notifier": "false"}
OFFLINE |= {"npm_config_audit": "false", "npm_config_store_dir": "/workspace/.store", "PIP_NO_INDEX": "1"}
#: The commands that print the version of the package `dep`, upgrade it and remove it.
COMMANDS = {
    "npm": ("node -p 'require(\"dep\")'", "npm install ./dep-2.tgz", "npm uninstall dep"),
    "pnpm": ("node -p 'require(\"dep\")'", "pnpm add -w ./dep-2.tgz", "pnpm remove -w dep"),
    "pip": (".venv/bin/python -c 'import dep'", ".venv/bin/pip install dep-2-*.whl", ".venv/bin/pip uninstall -y dep"),
}


def tarball(version: int) -> bytes:
    files = {"package.json": json.dumps({"name": "dep", "version": f"{version}.0.0"})}
    files |= {"index.js": f"module.exports = {version}", "lib/large": "x" * 5_000_000}
    with tarfile.open(fileobj=(packed := io.BytesIO()), mode="w:gz") as archive:
        for name, text in files.items():
            (member := tarfile.TarInfo(f"package/{name}")).size = len(text)
            archive.addfile(member, io.BytesIO(text.encode()))
    return packed.getvalue()


def wheel(version: int) -> bytes:
    about = f"dep-{version}.dist-info"
    files = {
        "dep/__init__.py": f"print({version})",
        f"{about}/METADATA": f"Metadata-Version: 2.1\nName: dep\nVersion: {version}\n",
        f"{about}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    with zipfile.ZipFile(packed := io.BytesIO(), "w") as archive:
        for name, text in (files | {f"{about}/RECORD": "".join(f"{name},,\n" for name in files)}).items():
            archive.writestr(name, text)
    return packed.getvalue()


def project(tool: str) -> dict[str, str | bytes]:
    if tool == "pip":
        wheels = {f"dep-{version}-py3-none-any.whl": wheel(version) for version in (1, 2)}
        return {"requirements.txt": "./dep-1-py3-none-any.whl", **wheels}
    test = {"version": "1.0.0", "scripts": {"test": "node index.js"}}
    needs_ui = {"dependencies": {"ui": "workspace:*" if tool == "pnpm" else "*"}}
    return {
        "package.json": json.dumps({"workspaces": ["packages/*"], "dependencies": {"dep": "file:dep-1.tgz"}}),
        "pnpm-workspace.yaml": "packages: ['packages/*']",
        "packages/ui/package.json": json.dumps({"name": "ui"} | test),
        "packages/ui/index.js": "require('dep')",
        "packages/app/package.json": json.dumps({"name": "app"} | test | needs_ui),
        "packages/app/index.js": "require('ui')",
        **{f"dep-{version}.tgz": tarball(version) for version in (1, 2)},
    }


def pipeline(tool: str) -> str:
    """Return the guide's pipeline, adapted as its table says, with two more tasks that alter the tree."""
    document = yaml.safe_load(next(examples_of("guides/caching")).text) | {"image": REAL_TOOLS, "env": OFFLINE}
    tasks, (show, upgrade, remove) = document["tasks"], COMMANDS[tool]
    install, test, tree = tasks["install"], tasks["test"], ".venv" if tool == "pip" else "node_modules"
    if tool == "npm":
        install["run"] = f"npm install --package-lock-only; {install['run']}"
    elif tool == "pnpm":
        install["reuse"]["paths"] = ["**/package.json", "pnpm-lock.yaml", "pnpm-workspace.yaml"]
        install["run"], test["run"] = "pnpm install", "pnpm -r test"
    else:
        install["reuse"]["paths"], install["artifacts"]["modules"]["paths"] = ["requirements.txt"], [tree]
        install["run"], test["run"] = "python3 -m venv .venv; .venv/bin/pip install -r requirements.txt", show
    install["reuse"]["paths"].append("dep-1*")
    # A directory has a link count of 1 only if overlayfs has merged it with a lower one.
    run = f"""set -x; test $(find {tree} -maxdepth 1 -type d -links 1 | wc -l) != 0
        mv {tree} away; mv away {tree}; test $({show}) = 1; {upgrade}; test $({show}) = 2
        {remove}; if {show}; then exit 1; fi; rm -r {tree}"""
    for user in ("0", "1000"):
        tasks[f"as-{user}"] = {"needs": "install", "files": test["files"], "steps": [{"run": run, "user": user}]}
    test["needs"] = ["install", "as-0", "as-1000"]
    return json.dumps({"on" if key is True else key: value for key, value in document.items()})


@pytest.fixture(params=["docker", "oci"])
def runtime(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.setenv("DOCKER_HOST", ENGINE)
    monkeypatch.setenv("PISTAGE_PULL", "never")
    require_engine(REAL_TOOLS)
    if request.param == "oci":
        settings = oci_settings(REAL_TOOLS)
        monkeypatch.setenv("PISTAGE_IMAGES_DIR", settings["images_dir"])
        monkeypatch.setenv("PISTAGE_IMAGE_ARCHIVES", ",".join(settings["image_archives"]))
    with directory_beside_volumes() as directory:
        monkeypatch.setenv("PISTAGE_DATA_DIR", str(directory))
        yield request.param


@pytest.mark.parametrize("tool", COMMANDS)
def test_package_manager_alters_only_its_own_tree(tool: str, runtime: str, tmp_path: Path, monkeypatch, capfd) -> None:
    (tree := WorkingTree(tmp_path / "tree")).commit(project(tool) | {".pistage/ci.yaml": pipeline(tool)})
    monkeypatch.chdir(tree.directory)
    assert execute(("run", "--plain", "--runtime", runtime)) == 0, "".join(capfd.readouterr())
