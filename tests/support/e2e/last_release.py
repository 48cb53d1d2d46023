"""Installs the last release, for tests of upgrades."""

import os
import subprocess
from pathlib import Path

from tests.support.paths import ROOT

RELEASE, RELEASE_VERSION = "3940e607", "0.4.0"


def install_release(directory: Path) -> Path:
    """Install the last release in a new directory, and return its `pistage` command.

    If `PISTAGE_TEST_RELEASE` names the command of an existing installation, return that instead.
    """
    if installed := os.environ.get("PISTAGE_TEST_RELEASE"):
        return Path(installed)
    directory.mkdir()
    archive = subprocess.run(["git", "-C", ROOT, "archive", RELEASE], stdout=subprocess.PIPE, check=True).stdout
    subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
    environ = os.environ | {"PISTAGE_VENV": str(directory / ".venv")}
    subprocess.run([directory / "scripts/venv"], env=environ, check=True)
    return directory / ".venv/bin/pistage"
