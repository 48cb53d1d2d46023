"""Tests that Pistage works with the lowest dependency versions that pyproject.toml allows."""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support.paths import ROOT

CONTAINERS, HOSTILE = (
    "tests/system/agent/runtimes/common/test_containers.py::test_",
    "tests/integration/master/web/test_hostile_clients.py::test_",
)
#: For each dependency, a few tests that use it the way Pistage does.
TELLING = {
    "aiodocker": [
        "tests/integration/agent/runtimes/docker/engine/test_aiodocker_adapter.py",
        CONTAINERS + "step_command_overrides_the_image_command",
    ],
    "aiohttp": ["tests/integration/master/api/test_api.py", HOSTILE + "connection_with_incomplete_headers_is_closed"],
    "aiosqlite": ["tests/integration/master/api/test_api.py"],
    "click": ["tests/integration/cli/test_root.py"],
    "cryptography": ["tests/unit/master/secrets/test_encryption.py", "tests/integration/master/tls/test_authority.py"],
    "google-re2": ["tests/integration/cli/commands/runs/test_log_search.py"],
    "jinja2": ["tests/unit/core/definition/templates/test_templates.py"],
    "markdown-it-py": ["tests/unit/core/test_markdown.py"],
    "msgpack": ["tests/unit/wire/test_peers.py"],
    "msgspec": [
        "tests/unit/test_value.py",
        "tests/unit/test_validation.py",
        "tests/integration/test_config.py",
        "tests/unit/core/definition/keys/test_settings.py",
        "tests/unit/wire/test_packing.py",
    ],
    "pyjwt": ["tests/integration/master/sso/test_provider.py"],
    "pyyaml": ["tests/integration/cli/commands/test_cluster.py::test_status_supports_json_and_yaml"],
    "rich": ["tests/integration/cli/test_run_follower.py"],
    "tzdata": ["tests/unit/core/cron/test_zones.py"],
    "obstore": ["tests/integration/master/logs/test_archive.py"],
    "zstandard": [
        "tests/unit/wire/test_codecs.py",
        "tests/integration/agent/runtimes/oci/images/test_store.py::test_layers_may_be_plain_or_compressed_in_several_frames",
    ],
}


def lowest() -> dict[str, str]:
    """Return a pin to the lowest allowed version of each dependency, including those of the extras.

    If the bound depends on the platform, pyproject.toml lists the lowest one last.
    """
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    extras = project["optional-dependencies"]
    bounds = [*project["dependencies"], *extras["archive"], *extras["zstd"]]
    return {name: f"{name}=={low}" for name, low in (re.match(r"([\w-]+)>=([\w.]+)", one).groups() for one in bounds)}


def test_each_dependency_has_a_lower_bound_covered_by_tests() -> None:
    assert lowest().keys() == TELLING.keys()
    for test in (test for some in TELLING.values() for test in some):
        file, _, name = test.partition("::")
        assert name in (ROOT / file).read_text(encoding="utf-8"), test


@pytest.mark.package_index
@pytest.mark.oldest_python  # not all of the lowest versions have wheels for a newer one
@pytest.mark.engine
@pytest.mark.root
def test_selected_tests_pass_with_the_lowest_versions(tmp_path: Path) -> None:
    install = [ROOT / "scripts/services/packages", sys.executable, "--target", tmp_path / "lowest"]
    subprocess.run([*install, *lowest().values()], check=True)
    # Put the lowest versions ahead of this environment's packages, which provide the test tools.
    environ = os.environ | {"PYTHONPATH": str(tmp_path / "lowest")}
    tests = [test for some in TELLING.values() for test in some]
    # The S3 server is third-party code.
    options = ["-q", "-p", "no:cacheprovider", "--basetemp", tmp_path / "t", "-k", "not s3"]
    command = [sys.executable, "-m", "pytest", *options, *tests]
    done = subprocess.run(command, cwd=ROOT, env=environ, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
