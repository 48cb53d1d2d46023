"""Records the sizes, timestamps and other stat data of checked-out files in the Git index.

Without that data, `git diff-index` in a step would report every file as modified.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import struct
import time
from collections.abc import Mapping, Sequence
from contextlib import aclosing
from typing import Final

from pistage.agent.checkout.files import CheckoutFiles
from pistage.agent.runtimes.common.file_trees import FileTree
from pistage.background import run_in_thread
from pistage.core.paths.selection import Selection
from pistage.wire.bundles import BundleEntry, FileKind

# See gitformat-index(5).
_HEADER: Final = struct.Struct(">4sII")  # signature, version, entries
_STAT: Final = struct.Struct(">10I")  # ctime and mtime (s, ns), device, inode, mode, user, group, size
_MODE_FIELD: Final = 6  # the position of the mode among the fields of `_STAT`
_FLAGS_BYTES: Final = 2
_VERSION: Final = 2
_INDEX: Final = ".git/index"
_TICK_S: Final = 0.01  # file timestamps can lag behind the clock by this much


async def refresh_indexes(
    files: CheckoutFiles, written: Sequence[BundleEntry], tree: FileTree, *, has_mounts: bool
) -> None:
    """Refresh each Git index in the workspace, so that Git does not report new checkouts as modified.

    The index receives the stat data of the checked-out files, and has the same modification time as those files. The
    equal times make Git compare file contents too ("racily clean"). Git therefore still detects a same-size edit that
    is made in the same second.
    """
    if has_mounts:
        # Mounts may be too large to list, so look up each path. Docker's API can look up only UTF-8 names.
        found = await tree.look_at([one.path for one in written if _is_utf8(one.path)])
    else:
        found = (await tree.find(Selection(["**"]))).entries
    by_path = {one.path: one for one in found}
    paths = set[str]()
    for prefix, algorithm in files.repositories.items():
        path = prefix + _INDEX
        index = await run_in_thread(files.read, path)
        files.overwrite(path, await run_in_thread(_with_stat_data, index, algorithm, prefix, by_path))
        paths |= {path, f"{prefix}.git"}  # including the directory saves the runtime a lookup
    entries = [one for one in written if one.path in paths]
    if entries:
        async with aclosing(files.contents(entries)) as contents:
            await tree.write(entries, contents)
    await _wait_until_changes_are_detectable(found)


async def _wait_until_changes_are_detectable(found: Sequence[BundleEntry]) -> None:
    """Wait for the next second if a file was just written with an mtime in an earlier second.

    Git compares timestamps in whole seconds. If a step wrote the index and then replaced that file with `cp -p`, all
    within the current second, the file's ctime would look the same, and Git would not notice the change.
    """
    last_change_s = 0
    for entry in found:
        if entry.size and entry.inode and entry.inode.ctime_s > entry.mtime_ns // 10**9:
            last_change_s = max(last_change_s, entry.inode.ctime_s)
    until_next_second_s = last_change_s + 1 - time.time()  # negative if that second has begun
    await asyncio.sleep(min(1, until_next_second_s) + _TICK_S)


def _is_utf8(path: str) -> bool:
    return path.encode(errors="ignore").decode() == path


def _with_stat_data(index: bytes, algorithm: str, prefix: str, found: Mapping[str, BundleEntry]) -> bytes:
    """Return `index` with the stat data of the files in `found`. `prefix` is the repository's workspace directory.

    Each entry has stat data, an object id, flags and a path. One to eight NUL bytes pad it to a multiple of 8 bytes.
    """
    _, version, count = _HEADER.unpack_from(index)
    if version != _VERSION:
        return index
    hash_bytes = hashlib.new(algorithm, usedforsecurity=False).digest_size
    body = bytearray(index[:-hash_bytes])
    entry_start = _HEADER.size
    for _ in range(count):
        path_start = entry_start + _STAT.size + hash_bytes + _FLAGS_BYTES
        path_end = index.index(b"\0", path_start)
        file = found.get(prefix + os.fsdecode(index[path_start:path_end]))
        if file is not None and file.inode is not None and file.kind is not FileKind.DIRECTORY:
            inode = file.inode
            times = (inode.ctime_s, inode.ctime_fraction_ns, *divmod(file.mtime_ns, 10**9))
            device = 0
            mode = _STAT.unpack_from(index, entry_start)[_MODE_FIELD]  # keep the mode that the index has
            size = file.size or len(os.fsencode(file.target))  # a link's size is the length of its target
            numbers = (*times, device, inode.number, mode, inode.user, inode.group, size)
            _STAT.pack_into(body, entry_start, *(one & 0xFFFFFFFF for one in numbers))  # Git keeps the low 32 bits
        padding = 8 - (path_end - entry_start) % 8
        entry_start = path_end + padding
    return bytes(body) + hashlib.new(algorithm, body, usedforsecurity=False).digest()
