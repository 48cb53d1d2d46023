"""What a test can need besides Python and Git. Each need is a pytest marker of the same name."""

import os
import platform
import shutil
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

import pytest

#: These needs get their images from the engine.
NEED_THE_ENGINE: Final = ("kubernetes", "machine", "podman", "real_images")


@dataclass(frozen=True, kw_only=True)
class Need:
    """A program, a server, a privilege or a property of the machine."""

    #: Returns a path or address if there is one, and a false value if the need is not met.
    find: Callable[[], object]
    hint: str
    #: The Debian packages that CI installs if `find` fails.
    packages: tuple[str, ...] = ()
    #: The script that downloads the program: `SCRIPT install DIR` prints its path.
    installer: str = ""
    #: No job can provide a property, so even CI skips the tests on a machine that lacks it.
    is_property: bool = False


def require(name: str) -> str:
    """Return the path or address of a need. If it is missing, skip the test, which CI counts as a failure."""
    if is_declined(name):
        pytest.skip(f"needs {name}, which is left out")
    return str(NEEDS[name].find() or pytest.skip(f"needs {name}: {NEEDS[name].hint}"))


def variable_of(name: str) -> str:
    """Return the environment variable that tells the tests where a need is."""
    return f"PISTAGE_TEST_{name.upper()}"


def is_declined(name: str) -> bool:
    """Return whether the caller chose to leave out the tests with this need, even in CI."""
    return os.environ.get(variable_of(name)) == "none" or (name in NEED_THE_ENGINE and is_declined("engine"))


def is_ci() -> bool:
    return os.environ.get("CI") == "true"


def _debian(programs: str, packages: str = "") -> Need:
    """Declare programs from Debian packages, which by default have the same names."""

    def find() -> str | None:
        paths = [shutil.which(one) or shutil.which(one, path="/usr/sbin:/sbin") for one in programs.split()]
        return paths[0] if all(paths) else None

    return Need(find=find, hint=f"apt-get install {packages or programs}", packages=(*(packages or programs).split(),))


def _downloaded(name: str, *programs: str) -> Need:
    """Declare a program that its variable names, or that is on the PATH as one of `programs`."""

    def find() -> str | None:
        named = os.environ.get(variable_of(name))
        return next(filter(None, map(shutil.which, [named] if named else programs)), None)

    script = f"scripts/services/{name.replace('_', '-')}"
    hint = f"export {variable_of(name)}=$({script} install DIR)"
    return Need(find=find, hint=hint, installer=script)


def _provided(name: str, job: str) -> Need:
    """Declare something that a job builds or starts, and then names in a variable."""
    hint = f"run `scripts/test {job}`, or set {variable_of(name)} for plain pytest"
    return Need(find=lambda: os.environ.get(variable_of(name)), hint=hint)


def _find_engine() -> str | None:
    address = os.environ.get("DOCKER_HOST", "")
    return None if address.startswith("unix://") and not Path(address.removeprefix("unix://")).exists() else address


@cache
def _engine_has_cgroup_v1() -> bool:
    from tests.support.engine import cgroup_version

    return cgroup_version() == "1"


def _can_sandbox() -> bool:
    probe = ["bwrap", "--unshare-all", "--ro-bind", "/", "/", "--proc", "/proc", "true"]
    return bool(shutil.which("bwrap")) and subprocess.run(probe, capture_output=True, check=False).returncode == 0


NEEDS: Final = {
    "amd64": Need(find=lambda: platform.machine() == "x86_64", hint="use an x86-64 machine", is_property=True),
    "cgroup_v1": Need(find=_engine_has_cgroup_v1, hint="use an engine on cgroup v1", is_property=True),
    "root": Need(find=lambda: os.geteuid() == 0, hint="run as root"),
    "sandbox": Need(find=_can_sandbox, hint="install bubblewrap, and allow user namespaces", packages=("bubblewrap",)),
    "action_tools": _debian(
        "unzip pg_ctlcluster mariadb mariadbd rclone ansible-playbook",
        "unzip postgresql mariadb-client-core mariadb-server-core rclone ansible-core python3-pip python3-venv",
    ),
    "busybox": _debian("busybox", "busybox-static"),
    "curl": _debian("curl"),
    "git_lfs": _debian("git-lfs"),
    "iptables": _debian("iptables ip", "iptables iproute2"),
    "jq": _debian("jq"),
    "mmdebstrap": _debian("mmdebstrap"),
    "node": _debian("node npm", "nodejs npm"),
    "openssl": _debian("openssl"),
    "procps": _debian("pgrep", "procps"),
    "qemu": _debian("qemu-aarch64-static", "qemu-user-static"),
    "registry": _debian("docker-registry"),
    "runc": _debian("runc slirp4netns newuidmap ip tini", "runc slirp4netns uidmap iproute2 tini"),
    "shellcheck": _debian("shellcheck"),
    "ssh": _debian("ssh sshd", "openssh-client openssh-server"),
    "actionlint": _downloaded("actionlint", "actionlint"),
    "browser": _downloaded("browser", "chromium-headless-shell", "chromium", "chromium-browser", "google-chrome"),
    "github_openapi": _downloaded("github_openapi"),
    "compose": _downloaded("compose", "docker-compose"),
    "expressions": _downloaded("expressions"),
    "firefox": _downloaded("firefox", "firefox-esr"),
    "gitea": _downloaded("gitea", "gitea"),
    "gitlab_ci_local": _downloaded("gitlab_ci_local", "gitlab-ci-local"),
    "haproxy": _downloaded("haproxy", "haproxy"),
    "keycloak": _downloaded("keycloak", "kc.sh"),
    "micromamba": _downloaded("micromamba"),
    "nginx": _downloaded("nginx", "nginx"),
    "prometheus": _downloaded("prometheus", "prometheus"),
    "promtool": _downloaded("promtool", "promtool"),
    "squid": _downloaded("squid"),
    "testcontainers": _downloaded("testcontainers", "testcontainers"),
    "vault": _downloaded("vault", "vault"),
    "wine": _downloaded("wine"),
    "yaml_language_server": _downloaded("yaml_language_server", "yaml-language-server"),
    "engine": Need(find=_find_engine, hint='as root, eval "$(scripts/engine start)" && scripts/engine images'),
    "real_images": Need(find=_find_engine, hint="scripts/engine real-images"),
    "executable": _provided("executable", "packaging"),
    "kubernetes": _provided("kubernetes", "kubernetes"),
    "machine": _provided("machine", "debian13"),
    "package_index": _provided("package_index", "packaging"),
    "podman": _provided("podman", "containers"),
}
