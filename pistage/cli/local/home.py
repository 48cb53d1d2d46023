"""The data directory of `pistage dev` and embedded clusters: its locks, its token and its master's address."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final
lazy import secrets

from pistage.client.blocking import pause
from pistage.config.local_mounts import close_paths
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.files import read_token_file
from pistage.platforms import try_lock

POLL_S: Final = 0.05
_START_S: Final = 15.0


@dataclass(frozen=True)
class Endpoint:
    """The address of a local master, saved in the data directory so that other processes can connect.

    `has_agent` is false if the master was started by a read-only command, which runs no agent.
    """

    url: str
    pid: int
    token_file: str
    has_agent: bool
    is_lasting: bool = False  # true for `pistage dev`, which may restart at the same address


class LocalDataDir:
    """The data directory of a local cluster.

    The process that holds the directory's lock is the owner and runs the cluster. All other processes are guests, which
    connect to the owner as clients.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.master_dir = path / "master"
        self.agent_dir = path / "agent"
        self.token_file = path / "token"
        self.cluster_key_file = path / "cluster-key"
        self.oci_probe_file = path / "oci-probe.json"
        self._endpoint_file = path / "endpoint.json"

    def is_used(self) -> bool:
        """Return whether a cluster has ever run in this directory."""
        return exists(self.master_dir)

    def lock(self) -> AbstractContextManager[bool]:
        """Try to lock the data directory exclusively, which entitles this process to run the local cluster in it.

        The context manager yields False if another process has the lock. The lock is also released if the process
        exits.
        """
        return self._locked("lock", is_shared=False)

    def guest_lock(self) -> AbstractContextManager[bool]:
        """Take a shared file lock that prevents the local cluster from shutting down while it is being used.

        Use this when another `pistage` process runs the cluster. The context manager yields False if the other process
        is already about to exit.
        """
        return self._locked("guests", is_shared=True)

    def try_leave(self) -> int | None:
        """Try to stop other processes from connecting to the local cluster, in preparation for shutting it down.

        Return the file descriptor of the lock, or None if other processes are still connected.
        """
        return self._try_lock("guests", is_shared=False)

    def is_owned_at(self, endpoint: Endpoint) -> bool:
        """Return whether the local master at `endpoint` is still running in this data directory.

        That is the case if a process holds the directory's lock and the saved address still equals `endpoint`.
        """
        with self.lock() as is_free:
            return not is_free and self._read() == endpoint

    async def endpoint(self, *, needs_agent: bool) -> Endpoint | None:
        """Return the address of the master that another `pistage` process runs in this data directory.

        If that master is still starting, wait for it. Return None as soon as no process has the directory locked.
        Raises PistageError `unavailable` on timeout.

        With `needs_agent`, also wait while the other process is a read-only command, because such a command runs no
        agent and exits soon.
        """
        deadline = time.monotonic() + _START_S
        while time.monotonic() < deadline:
            with self.lock() as is_owner:
                if is_owner:
                    return None
            endpoint = self._read()
            if endpoint and (endpoint.has_agent or not needs_agent):
                return endpoint
            await pause(POLL_S)
        owner = self._read()
        who = f"process {owner.pid}, a read-only command," if owner else "another pistage process"
        raise PistageError(
            Code.UNAVAILABLE, f"{who} keeps {self.path} locked", hint="stop that process, or use another --data-dir"
        )

    def publish(self, endpoint: Endpoint) -> None:
        """Write the local master's address to a file, so that other `pistage` processes can connect.

        The caller must hold the data directory's lock. This also revokes the permissions to mount host directories that
        commands granted to steps while the previous cluster was running.
        """
        close_paths(self.agent_dir)
        scratch = self._endpoint_file.with_suffix(".new")
        scratch.write_text(json.dumps(asdict(endpoint)) + "\n", encoding="utf-8")
        scratch.replace(self._endpoint_file)

    def withdraw(self) -> None:
        """Delete the file through which other `pistage` processes find the address of the local master."""
        self._endpoint_file.unlink(missing_ok=True)

    def token(self, given: str | None = None) -> str:
        """Return the directory's token, generating it on first start. A `given` token replaces the stored one.

        The token file is readable only by the current user.
        """
        if given is None and exists(self.token_file):
            return read_token_file(self.token_file)
        token = given or secrets.token_urlsafe(32)
        scratch = self.token_file.with_suffix(".new")
        fd = os.open(scratch, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        with os.fdopen(fd, "w", encoding="utf-8") as file:
            file.write(token + "\n")
        scratch.replace(self.token_file)
        return token

    @contextmanager
    def _locked(self, name: str, *, is_shared: bool) -> Iterator[bool]:
        fd = self._try_lock(name, is_shared=is_shared)
        try:
            yield fd is not None
        finally:
            if fd is not None:
                os.close(fd)

    def _try_lock(self, name: str, *, is_shared: bool) -> int | None:
        try:
            self.path.mkdir(parents=True, exist_ok=True, mode=0o700)
            fd = os.open(self.path / name, os.O_RDWR | os.O_CREAT, 0o600)
        except OSError as error:
            raise PistageError(
                Code.STORAGE, f"cannot write to {self.path}: {error.strerror}", hint="set --data-dir"
            ) from None
        if not try_lock(fd, is_shared=is_shared):
            os.close(fd)
            return None
        return fd

    def _read(self) -> Endpoint | None:
        try:
            return Endpoint(**json.loads(self._endpoint_file.read_text(encoding="utf-8")))
        except OSError, ValueError, TypeError:
            return None
