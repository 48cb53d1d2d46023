"""Prepares a workspace for the edits that a user has made in the local working tree while a step was paused.

Edits are found by comparing two maps from path to digest: the old one for the files that were last copied, and the new
one for the current working tree. A directory has `DIRECTORY_DIGEST`. For example, from {"a": "1", "b": "2"} to
{"a": "3"}, `a` must be written and `b` removed. This module removes paths, and the checkout then writes the others.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Final

from pistage.agent.checkout.files import DIRECTORY_DIGEST
from pistage.agent.runtimes.common.file_trees import FileTree, display_path
from pistage.wire.bundles import FileKind

_REMOVED_AT_ONCE: Final = 100
_NO_UTF8: Final = re.compile("[\udc80-\udcff]")  # how Python represents a byte of a file name that is not UTF-8


class WorkspaceUpdate:
    """One update of the workspace `tree`. `prepare` fills in the public attributes.

    `save_digests` stores digests in the attempt's journal, and `run_script` runs a shell script in the workspace root.
    """

    def __init__(
        self,
        tree: FileTree,
        old_digests: Mapping[str, str],
        save_digests: Callable[[Mapping[str, str]], None],
        run_script: Callable[[str], Awaitable[None]],
    ) -> None:
        self._tree = tree
        self._old_digests = old_digests
        self._save_digests = save_digests
        self._run_script = run_script
        self.removal_script = ""
        self.edited_files: list[str] = []  # formatted for messages, like `removed_files`
        self.removed_files: list[str] = []

    async def prepare(self, new: Mapping[str, str]) -> set[str]:
        """Remove the paths that the user has deleted, and return the paths to write. `new` has the new digests."""
        old = self._old_digests
        to_write = [path for path in new if new[path] != old.get(path)]
        to_remove = [path for path in old if path not in new or _has_changed_kind(old[path], new[path])]
        self.edited_files = [display_path(path) for path in to_write if new[path] != DIRECTORY_DIGEST]
        self.removed_files = [display_path(path) for path in to_remove if old[path] != DIRECTORY_DIGEST]

        # Save an empty digest for each file that is about to change. If the update then fails halfway, these files
        # look edited at the next resume, and are handled again.
        changing = [path for path in (*to_write, *to_remove) if DIRECTORY_DIGEST not in {old.get(path), new.get(path)}]
        self._save_digests({**old, **dict.fromkeys(changing, "")})

        removable = sorted(await self._still_in_workspace(to_remove), reverse=True)  # children before their directory
        self.removal_script = _removal_script(
            files=[path for path in removable if not self._was_directory(path)],
            directories=[path for path in removable if self._was_directory(path)],
        )
        if self.removal_script:
            await self._run_script(self.removal_script)
        return set(to_write)

    async def _still_in_workspace(self, paths: list[str]) -> set[str]:
        """Return the paths, except those that a step has removed, or changed between file and directory.

        Docker's API cannot look up a path that is not valid UTF-8, so such a path is always returned.
        """
        utf8_paths = [path for path in paths if not _NO_UTF8.search(path)]
        is_directory = {entry.path: entry.kind is FileKind.DIRECTORY for entry in await self._tree.look_at(utf8_paths)}
        changed_by_step = {path for path in utf8_paths if is_directory.get(path) != self._was_directory(path)}
        return set(paths) - changed_by_step

    def _was_directory(self, path: str) -> bool:
        return self._old_digests[path] == DIRECTORY_DIGEST


def _removal_script(files: list[str], directories: list[str]) -> str:
    """Build a shell script that removes the files, and then those of the directories that are empty."""
    lines = [f"command -p rm -f {arguments}" for arguments in _argument_batches(files)]
    lines += [f"command -p rmdir {arguments} 2>/dev/null || :" for arguments in _argument_batches(directories)]
    return _NO_UTF8.sub(_printf_of_byte, "\n".join(lines))


def _argument_batches(paths: list[str]) -> Iterator[str]:
    for start in range(0, len(paths), _REMOVED_AT_ONCE):
        yield shlex.join(f"./{path}" for path in paths[start : start + _REMOVED_AT_ONCE])


def _printf_of_byte(found: re.Match[str]) -> str:
    # The script must be valid UTF-8, so printf generates the invalid bytes in file names. For example, the byte 0xFF
    # becomes '"$(printf '\377')"', which closes the name's single quotes, prints the byte, and opens them again.
    byte = ord(found[0]) & 0xFF  # Python represents the byte 0xFF as U+DCFF
    return f"'\"$(printf '\\{byte:o}')\"'"


def _has_changed_kind(old_digest: str, new_digest: str) -> bool:
    """Return whether a directory has replaced a file, or a file a directory."""
    return (old_digest == DIRECTORY_DIGEST) != (new_digest == DIRECTORY_DIGEST)
