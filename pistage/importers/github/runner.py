"""The first steps of a converted GitHub job, which give it the user and the common programs of a hosted runner.

See docs/internals/decisions/0040-tools.md.
"""

from __future__ import annotations

from copy import deepcopy
from typing import Final

from pistage.importers.conversion import Draft
from pistage.importers.writer import Anchored

START_NAME: Final = "Start as the runner's user"
SET_UP_NAME: Final = "Install the runner's programs"
#: The ids of `runner` on GitHub. They are numbers, because the first step runs before that user exists.
RUNNER_USER: Final = "1001:1001"

#: This step comes first, because the user of the first step owns the checkout, the artifacts and the tools.
_START: Final[Draft] = {
    "name": START_NAME,
    "run": "printf '%s\\n' /home/runner/{go,.cargo,.local}/bin >>\"$GITHUB_PATH\"",
}
#: Installs the programs that GitHub's runners have, and creates the user `runner` with sudo rights.
#:
#: The first run installs with apt, and packs every file that changed into `files.tar` in the step's cache. Later runs
#: only unpack that archive, which takes a tenth of the time and keeps the owners and the setuid bit of sudo.
#:
#: The cache also has a copy of this script, `script`. The archive is used only if that copy equals the running script.
#: Restoring a cache writes `script` after `files.tar`, so an incomplete archive is never used.
#:
#: Debian and Ubuntu have these packages under the same names. Only Debian 11 lacks pipx, so `apt-cache` checks for it.
#: To keep the archive small and current, the package lists are deleted, and wrappers around `apt` and `apt-get` fetch
#: them when a job needs them.
_INSTALL: Final = """\
[[ $PATH = */pistage/tools-* ]] || exit 0  # without a container, use the programs of the machine
cd /; cache=/srv/pistage-runner
if cmp -s "$0" $cache/script; then  # the cache has what this script installed
  tar -xf $cache/files.tar
else
  mkdir -p $cache; : >$cache/script
  apt-get update -qq
  apt-get install -qq --no-install-recommends --no-upgrade bc bind9-dnsutils brotli cmake \\
    default-mysql-client g++ git git-lfs iproute2 iputils-ping jq locales lsb-release lsof make \\
    net-tools netcat-openbsd ninja-build openssh-client postgresql-client rsync shellcheck sqlite3 \\
    sudo time tree unzip wget yamllint zip zstd $(apt-cache pkgnames pipx) >/dev/null
  localedef -i en_US -f UTF-8 en_US.UTF-8
  npm install --global --loglevel=error --prefix /usr/local yarn@1
  useradd --uid 1001 --user-group --create-home --shell /bin/bash runner
  printf '%s\\n' 'Defaults !env_reset, !secure_path, !fqdn, !pam_session, always_set_home' \\
    'runner ALL=(ALL:ALL) NOPASSWD: ALL' >/etc/sudoers.d/runner
  apt-get clean; rm -rf /var/lib/apt/lists/*  # they would get stale, so apt fetches them when needed
  printf '%s\\n' '#!/bin/sh' 'ls /var/lib/apt/lists/*Release >/dev/null 2>&1 || /usr/bin/apt-get update -qq' \\
    'exec "/usr/bin/${0##*/}" "$@"' | tee /usr/local/bin/apt{,-get} >/dev/null
  chmod +x /usr/local/bin/apt{,-get}
  find bin etc home lib opt sbin usr var -xdev -cnewer $cache/script |
    tar -cf $cache/files.tar --exclude=etc/{hosts,resolv.conf} --no-recursion -T -
  cp "$0" $cache/script
fi
find /opt /usr/local $(ls -d /usr/share/dotnet 2>/dev/null) -xdev -type d -exec chown runner {} +
chown runner: /workspace; chmod 755 /workspace
echo USER=runner >>"$GITHUB_ENV"
"""
#: The hash of these files identifies the cache. They describe the image's packages and architecture, and the archive
#: overwrites them, so an archive must be used only with the image that it was made from.
_IMAGE_FILES: Final = ["/var/lib/dpkg/status", "/etc/passwd", "/etc/group", "/etc/ld.so.cache"]
#: The cache is saved right after this step, so it has nothing that the job's own steps install.
_SET_UP: Final[Draft] = {
    "name": SET_UP_NAME,
    "user": "root",
    "cache": {"key": "runner", "paths": ["/srv/pistage-runner"], "files": _IMAGE_FILES, "fallback": False},
    "run": _INSTALL,
}


def runner_steps() -> list[Draft]:
    """Return the steps that turn a new container into a runner. Their task must have the user `RUNNER_USER`."""
    return deepcopy([_START, _SET_UP])


def share_set_up(draft: Draft) -> None:
    """State the steps of `runner_steps` once, as YAML anchors, if any task has them."""
    if any(_SET_UP in task.get("steps", ()) for task in draft.get("tasks", {}).values()):
        draft["x-start"] = Anchored("start", _START)
        draft["x-runner"] = Anchored("runner", _SET_UP)
