"""The paths and programs of the machine that `cluster init --install` sets up."""

from __future__ import annotations

import shlex
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Final

from pistage import __version__
from pistage.agent.directory import fsync_directory, replace_file
from pistage.errors import Code, PistageError
from pistage.file_status import exists, is_dir
from pistage.value import Frozen

USER: Final = "pistage"
#: The master's unit hides these directories, with ProtectHome and PrivateTmp.
_HIDDEN: Final = ("home", "root", "run/user", "tmp", "var/tmp")


class InstallStep(Frozen):
    """One change to the machine, with a title for the plan."""

    title: str
    apply: Callable[[], object]


class LocalMachine:
    """A machine with systemd. Its paths are those that the units in `conf/deploy` name."""

    def __init__(self, root: Path = Path("/")) -> None:
        self.root = root
        self.program = root / "usr/local/bin/pistage"
        self.config_dir = root / "etc/pistage"
        self.key_file = self.config_dir / "cluster-key"
        self.unit_dir = root / "etc/systemd/system"
        self.master_dir = root / "var/lib/pistage/master"
        self.agent_dir = root / "var/lib/pistage/agent"

    def check(self, *, needs_systemd: bool = True) -> None:
        """Raise PistageError unless root runs this command under systemd, and the units would start this version."""
        if needs_systemd and not is_dir(self.root / "run/systemd/system"):
            hint = "omit --install, and start the master with `pistage serve`; see docs/operations/deployment.md"
            raise PistageError(Code.USAGE, "--install needs systemd, which does not run here", hint=hint)
        if self.run("id", "-u") != "0":
            raise PistageError(Code.USAGE, "--install needs root", hint="repeat the command with sudo")
        _, version = self.call(self.program, "version")
        if version != __version__:
            message = f"the services run {self.program}, which must be Pistage {__version__}; found: {version[:200]}"
            raise PistageError(Code.USAGE, message, hint="copy the executable there, or link a pip installation")
        self.refuse_if_hidden(self.program, hint="install Pistage elsewhere, such as in /opt/pistage")

    def check_privileged(self, port: int) -> None:
        """Raise PistageError `usage` if unprivileged users may listen on `port`, which is below 1024.

        An old kernel has no setting for this, and always reserves those ports for root.
        """
        setting = self.root / "proc/sys/net/ipv4/ip_unprivileged_port_start"
        if not exists(setting):
            return
        first = int(setting.read_bytes())
        if first <= port:
            message = f"net.ipv4.{setting.name} is {first}, so any local user could pose as the master on port {port}"
            hint = "set it to 1024 in /etc/sysctl.d and run `sysctl --system`, or omit --behind-proxy"
            raise PistageError(Code.USAGE, message, hint=hint)

    def refuse_if_hidden(self, file: Path, *, hint: str) -> None:
        """Raise PistageError `usage` if the master's service cannot see `file`."""
        for hidden in (self.root / one for one in _HIDDEN):
            if file.resolve().is_relative_to(hidden):
                message = f"the master cannot read {file}, because its service has no access to {hidden}"
                raise PistageError(Code.USAGE, message, hint=hint)

    def check_readable(self, file: Path) -> None:
        is_readable, _ = self.call("runuser", "-u", USER, "--", "test", "-r", file)
        if not is_readable:
            hint = f"let the group {USER} read the file and enter its directories, and repeat the command"
            raise PistageError(Code.USAGE, f"the user {USER} cannot read {file}", hint=hint)

    def add_user(self) -> None:
        self.run("groupadd", "--system", "--force", USER)  # the group may exist already, to read the TLS certificate
        self.run("useradd", "--system", "--gid", USER, USER)

    def call(self, *words: str | Path) -> tuple[bool, str]:
        """Run a program, and return whether it succeeded, with its output. There is no deadline: copies take long."""
        try:
            done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, check=False)
        except OSError as error:
            return False, error.strerror or ""
        has_succeeded = done.returncode == 0
        output = done.stdout if has_succeeded else done.stderr
        return has_succeeded, output.decode(errors="replace").strip()

    def run(self, *words: str | Path, hint: str = "remove the cause, and repeat the command") -> str:
        """Run a program, and return its output. Raises PistageError `unavailable` if it fails."""
        has_succeeded, output = self.call(*words)
        if not has_succeeded:
            raise PistageError(Code.UNAVAILABLE, f"`{shlex.join(map(str, words))}` failed: {output[-500:]}", hint=hint)
        return output

    def make_directory(self, directory: Path, mode: int, owner: str) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        directory.chmod(mode)
        self.run("chown", owner, directory)

    def write(self, file: Path, text: str, mode: int, owner: str) -> None:
        """Create a file, which appears only once it has its contents, mode and owner."""
        file.parent.mkdir(parents=True, exist_ok=True)
        draft = file.with_name(f"{file.name}.draft")
        replace_file(draft, text, mode=0o600)
        draft.chmod(mode)
        self.run("chown", owner, draft)
        draft.replace(file)
        fsync_directory(file.parent)


def has_files(directory: Path) -> bool:
    return is_dir(directory) and any(one.name != "lost+found" for one in directory.iterdir())
