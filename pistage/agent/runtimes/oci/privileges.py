"""Provides root privileges for unpacking images, mounts, networks and runc, using a user namespace if rootless.

An agent that runs as root needs nothing. An ordinary user gets one user and mount namespace per agent directory. In it,
the user is root, and their ranges from /etc/subuid and /etc/subgid are mapped to the ids from 1 upward. A process
called the "holder" keeps the namespace alive, and outlives the agent.
"""

from __future__ import annotations

import contextlib
import os
import pwd
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from pistage.agent.runtimes.common import apparmor
from pistage.agent.runtimes.oci.namespace_holders import NamespaceHolder, holder_command
from pistage.agent.runtimes.oci.tools import ToolError, call_tool, find_tool
from pistage.background import run_in_thread
from pistage.errors import Code, PistageError
from pistage.value import Frozen

#: The number of ids that images expect, since `nobody` is 65,534.
IDS_OF_IMAGES: Final = 65_536
_RANGES_MAX: Final = 32
#: The number of ids that are mapped outside any user namespace.
_ALL_IDS: Final = 2**32 - 1
_UNSHARE: Final = ("unshare", "--user", "--mount", "--propagation", "slave")
_SUBORDINATE_HINT: Final = (
    "install newuidmap (the package uidmap), give the user ranges with `usermod --add-subuids 200000-265535 "
    "--add-subgids 200000-265535 USER`, and start the agent again"
)


class Privileges(Frozen):
    """Runs programs as root: the machine's real root if the agent is root, and otherwise root of a user namespace.

    `uids` and `gids` are the numbers of user and group ids that containers can use, counting from 0. `lacks` lists the
    resulting limitations as messages, which `pistage doctor` and attempts display.
    """

    holder: NamespaceHolder | None = None
    uids: int = _ALL_IDS
    gids: int = _ALL_IDS
    lacks: tuple[str, ...] = ()

    @classmethod
    async def open(cls, directory: Path) -> Privileges:
        """Find or create the user namespace for an agent directory.

        Raise `PistageError` (`usage`) if the machine does not allow one.
        """
        if os.geteuid() == 0:
            return cls(uids=_mapped("self", "uid_map"), gids=_mapped("self", "gid_map"))
        file = _file_in(directory)
        why = ""
        holder = NamespaceHolder.find(file)
        # A namespace without an id mapping is left if an agent was killed while creating it. Start again.
        if holder is not None and not _mapped(str(holder.pid), "gid_map"):
            await run_in_thread(holder.stop)
            holder = None
        if holder is None:
            holder, why = await _new_namespace(file)
        uids = _mapped(str(holder.pid), "uid_map")
        gids = _mapped(str(holder.pid), "gid_map")
        lacks: tuple[str, ...] = ()
        if min(uids, gids) < IDS_OF_IMAGES:
            usable = "no user but root" if uids == 1 else f"only the users and groups below {min(uids, gids):,}"
            lacks = (f"containers have {usable}, since {why or _why_few_ids()}: {_SUBORDINATE_HINT}",)
        return cls(holder=holder, uids=uids, gids=gids, lacks=lacks)

    @property
    def is_rootless(self) -> bool:
        """Return whether programs run as root only inside a user namespace, and not as the machine's real root.

        Devices cannot be created in that case, and overlay mounts need `userxattr`.
        """
        return self.holder is not None or self.uids < _ALL_IDS  # the agent itself may run in a user namespace

    @property
    def has_only_root(self) -> bool:
        """Return whether root is the only user that containers can have."""
        return min(self.uids, self.gids) == 1

    @property
    def prefix(self) -> tuple[str, ...]:
        """Return the arguments to prepend to a command so that it runs as root.

        The command starts in `/`, and no intermediate process remains.
        """
        if self.holder is None:
            return ()
        return ("nsenter", f"--target={self.holder.pid}", "--user", "--mount", "--preserve-credentials", "--")

    @property
    def is_lost(self) -> bool:
        """Return whether the process that keeps the agent's user namespace alive has been killed.

        If so, no program can be run in that namespace until `open` creates a new one.
        """
        return self.holder is not None and not self.holder.is_alive

    def read_bounding_set(self) -> int:
        """Return the capabilities that root can have, as a bit mask."""
        status = Path("/proc", str(self.holder.pid) if self.holder else "self", "status").read_bytes()
        _, _, after_label = status.partition(b"\nCapBnd:")  # the line is like "CapBnd: 000001ffffffffff"
        return int(after_label.split()[0], 16)

    def seen(self, path: Path) -> Path:
        """Return a path through which the agent can open a file in the containers' parent mount namespace.

        `path` is the file's absolute path in that namespace. The result grants no extra permissions, so the agent still
        cannot read private files of other container users. An absolute symlink below the result resolves against the
        agent's own root directory.
        """
        return path if self.holder is None else Path(f"/proc/{self.holder.pid}/root{path}")

    def refusal_of(self, uid: int, gid: int) -> str:
        """Return why this uid and gid cannot be used, or "" if they can."""
        if uid < self.uids and gid < self.gids:
            return ""
        return f"this agent cannot run as {uid}:{gid}" + "".join(f": {lack}" for lack in self.lacks)

    async def call(self, *argv: str, stdin: bytes = b"") -> bytes:
        """Run a program as root and return its stdout. Raise `ToolError` if it fails."""
        return await call_tool([*self.prefix, *argv], stdin=stdin)

    async def remove(self, *paths: Path) -> None:
        """Remove files and trees regardless of owner, without crossing mounts. Raise `ToolError` on failure."""
        argv = [*self.prefix, "rm", "-rf", "--one-file-system", "--", *(str(path.absolute()) for path in paths)]
        await call_tool(argv, timeout_s=600)

    async def release(self) -> None:
        """Destroy the user namespace for rootless containers, along with the mounts made there.

        Call this only when the agent is stopping and has no containers.
        """
        if self.holder is not None:
            await run_in_thread(self.holder.stop)


def subordinate_ranges(text: str, names: Sequence[str]) -> list[tuple[int, int]]:
    """Parse /etc/subuid or /etc/subgid, and return the first id and length of each range for `names`."""
    ranges: list[tuple[int, int]] = []
    for line in text.splitlines():
        match line.strip().split(":"):
            case [name, first, count] if name in names and all(n.isascii() and n.isdigit() for n in (first, count)):
                # `int` rejects a very long number, and 20 digits are far more than any valid id has.
                begin = int(first[:20])
                length = int(count[:20])
                overlaps = any(begin < other + size and other < begin + length for other, size in ranges)
                # One invalid range would make the kernel reject the whole map.
                if length and begin + length < 2**32 and not overlaps:
                    ranges.append((begin, length))
    return ranges[:_RANGES_MAX]


def _file_in(directory: Path) -> Path:
    return directory.absolute() / "user.pid"


async def _new_namespace(file: Path) -> tuple[NamespaceHolder, str]:
    """Create a user namespace for rootless containers, mapping as many user and group ids as this user may have.

    Return the process that keeps the namespace alive, and a message that is normally "". If mapping the ranges from
    /etc/subuid and /etc/subgid failed, the message explains why, and only root is mapped.
    """
    why = ""
    try:
        uids, gids = _ranges_in("subuid"), _ranges_in("subgid")
        if uids and gids and find_tool("newuidmap"):
            holder = await run_in_thread(NamespaceHolder.start, file, [*_UNSHARE, *holder_command(file)])
            try:
                await _map_ids_or_stop(holder, uids, gids)
            except ToolError as error:
                why = f"its subordinate ids cannot be used ({error})"
            else:
                return holder, ""
        only_root = [*_UNSHARE, "--map-root-user", *holder_command(file)]
        holder = await run_in_thread(NamespaceHolder.start, file, only_root)
    except ToolError as error:
        raise PistageError(
            Code.USAGE,
            f"this user cannot create a user namespace ({error})",
            hint=apparmor.restriction_hint()
            or "allow it (the sysctl user.max_user_namespaces), or run the agent as root",
        ) from None
    return holder, why


async def _map_ids_or_stop(
    holder: NamespaceHolder, uids: Sequence[tuple[int, int]], gids: Sequence[tuple[int, int]]
) -> None:
    """Map the subordinate id ranges into the holder's namespace. Stop the holder if that fails or is cancelled."""
    try:
        await call_tool(["newuidmap", str(holder.pid), *_map_of(os.geteuid(), uids)])
        await call_tool(["newgidmap", str(holder.pid), *_map_of(os.getegid(), gids)])
    except BaseException:
        holder.stop()
        raise


def _ranges_in(name: str) -> list[tuple[int, int]]:
    names = [str(os.geteuid())]
    with contextlib.suppress(KeyError):
        names.append(pwd.getpwuid(os.geteuid()).pw_name)
    try:
        return subordinate_ranges(Path("/etc", name).read_text(encoding="utf-8", errors="replace"), names)
    except OSError:
        return []


def _map_of(own: int, ranges: Sequence[tuple[int, int]]) -> list[str]:
    """Return the arguments for newuidmap: triples of first inner id, first outer id and count."""
    numbers = [0, own, 1]  # root inside the namespace is the agent's own id outside
    inside = 1
    for first, count in ranges:
        numbers += [inside, first, count]
        inside += count
    return [str(number) for number in numbers]


def _mapped(process: str, name: str) -> int:
    """Return how many consecutive ids, starting at 0, are mapped in a process's user namespace."""
    lines = Path("/proc", process, name).read_text(encoding="ascii").splitlines()
    count = 0
    # Each line has the first inner id, the first outer id and the length of a range.
    for inside, _, length in sorted(tuple(map(int, line.split())) for line in lines):
        if inside == count:
            count += length
    return count


def _why_few_ids() -> str:
    if not find_tool("newuidmap"):
        return "newuidmap is not installed"
    uids = sum(count for _, count in _ranges_in("subuid"))
    gids = sum(count for _, count in _ranges_in("subgid"))
    if min(uids, gids) < IDS_OF_IMAGES - 1:  # root needs no subordinate id
        return f"/etc/subuid and /etc/subgid do not give the agent's user {IDS_OF_IMAGES:,} ids"
    return "the agent's namespace was made without subordinate ids"
