"""Installs earlier releases, for tests of upgrades."""

import os
import subprocess
from pathlib import Path
from typing import NamedTuple

from tests.support.paths import ROOT


class Release(NamedTuple):
    commit: str
    version: str

    def install(self, parent: Path) -> Path:
        """Install the release below `parent`, and return its `pistage` command.

        `PISTAGE_TEST_RELEASES` names a directory to use instead, which keeps the installations between test runs.
        """
        directory = Path(os.environ.get("PISTAGE_TEST_RELEASES") or parent).resolve() / self.commit
        directory.mkdir(parents=True, exist_ok=True)
        archive = subprocess.run(["git", "-C", ROOT, "archive", self.commit], stdout=subprocess.PIPE, check=True).stdout
        subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
        environ = os.environ | {"PISTAGE_VENV": str(directory / ".venv")}
        subprocess.run([directory / "scripts/venv"], env=environ, check=True)
        return directory / ".venv/bin/pistage"


LAST_RELEASE = Release("65ab26be3", "0.7.0")
#: The last release with command version 7. Its plans have every default value.
RELEASE_0_6 = Release("6541a423f", "0.6.0")
#: The last release with command version 6. It neither pauses environments nor stores images on the masters.
RELEASE_0_5 = Release("f64ba60a9", "0.5.0")
#: The last release with command version 5. Its masters and agents hold back the features of 0.5.0.
RELEASE_0_4 = Release("3940e607", "0.4.0")
RELEASES = (
    Release("fdf35c0", "0.1.0"),
    Release("0bcaf88", "0.2.0"),
    Release("a0cac2ee", "0.3.0"),
    RELEASE_0_4,
    RELEASE_0_5,
    RELEASE_0_6,
    LAST_RELEASE,
)
