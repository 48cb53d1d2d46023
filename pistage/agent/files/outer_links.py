"""Symbolic links that point outside their artifact, such as those of an npm workspace or a virtual environment.

They are created after all artifacts of a task are unpacked, so that no file is written through them.

If steps run on the host, a link must provably stay inside the workspace (`inner_target`). In a container, it may also
have any absolute target, such as `/usr/bin/python3` (`outer_target`).
"""

from __future__ import annotations

import posixpath
from collections.abc import AsyncIterator, Collection, Sequence
from stat import S_IWUSR

from pistage.agent.runtimes.common.containers import WORKSPACE
from pistage.agent.runtimes.common.file_trees import FileTree
from pistage.agent.runtimes.common.linked_paths import way_to
from pistage.core.paths.containment import stays_inside
from pistage.core.paths.selection import leaves
from pistage.value import replace
from pistage.wire.bundles import BundleEntry, FileKind


def inner_target(link: BundleEntry, top: str, names: Sequence[str]) -> str | None:
    """Return a symbolic link's target as a relative path, or None if the target is outside `top`.

    `top` is the directory in the workspace that contains the link, or "" for the whole workspace. `names` lists the
    absolute paths at which the workspace is visible.

    For example, with the `top` "app" and the name "/src", the link `app/bin/x -> /src/app/lib/x` gets the target
    `../lib/x`. That target still works when `top` is extracted elsewhere.
    """
    path = link.path[len(top) :].strip("/")
    if not link.target.startswith("/"):
        return link.target if stays_inside(path, link.target) else None
    for workspace in names:
        absolute_top = posixpath.join(workspace, top).rstrip("/")
        if f"{link.target}/".startswith(f"{absolute_top}/") and ".." not in link.target.split("/"):
            target_in_top = link.target[len(absolute_top) :].strip("/")
            # The leading slashes keep `relpath` from consulting the current directory.
            return posixpath.relpath(f"/{target_in_top}", start=f"/{posixpath.dirname(path)}")
    return None


def outer_target(link: BundleEntry, names: Sequence[str]) -> str | None:
    """Return a link's target as a container needs it, or None if it is relative and leaves the workspace.

    `names` lists the absolute paths at which the workspace is visible. An absolute target below one of them is
    rewritten to start at `WORKSPACE`.

    A target such as `a/../b` is accepted, although `a` may be a link that leads elsewhere. That is harmless in a
    container, but not on the host, where `inner_target` rejects it.
    """
    if not link.target.startswith("/"):
        reached = posixpath.normpath(posixpath.join(posixpath.dirname(link.path), link.target))
        return None if leaves(reached) else link.target
    containing = [name for name in names if f"{link.target}/".startswith(f"{name}/")]
    if not containing:
        return link.target
    return WORKSPACE + link.target.removeprefix(max(containing, key=len))


async def restore_links(tree: FileTree, links: Collection[BundleEntry], *, is_on_host: bool) -> dict[str, list[str]]:
    """Create links in the workspace `tree`, and return the paths of the links that were omitted, grouped by reason.

    A reason completes the phrase "links that …", as in `{"would replace a directory": ["lib"]}`.
    """
    printable = {link.path for link in links if link.path.isprintable()}  # Docker's API cannot query non-UTF-8 paths
    with_parents = {part for path in printable for part in way_to(path)}  # `a/b` gives `a` and `a/b`
    existing = {one.path: one for one in await tree.look_at(sorted(with_parents))}
    directory_modes = {path: one.mode for path, one in existing.items() if one.kind is FileKind.DIRECTORY}
    # These are the existing files and links, and the links that are about to be created.
    non_directories = (printable | existing.keys()) - directory_modes.keys()
    kept = []
    omitted = dict[str, list[str]]()
    for link in links:
        parent = posixpath.dirname(link.path)
        target = inner_target(link, top="", names=(WORKSPACE,)) if is_on_host else outer_target(link, names=())
        is_below_non_directory = any(prefix in non_directories for prefix in way_to(parent))
        is_parent_read_only = parent in directory_modes and not directory_modes[parent] & S_IWUSR
        if target is None and _has_inner_dots(link):
            reason = "have .. after a name"
        elif target is None:
            reason = "point outside the workspace"
        elif link.path not in printable:
            reason = "have unprintable names"
        elif link.path in directory_modes:
            reason = "would replace a directory"
        elif is_below_non_directory or is_parent_read_only:
            reason = "are below a link, a file or a read-only directory"
        else:
            kept.append(replace(link, target=target))
            continue
        omitted.setdefault(reason, []).append(link.path)
    if kept:
        await tree.write(kept, no_contents())
    return omitted


def _has_inner_dots(link: BundleEntry) -> bool:
    """Return whether a rejected link is relative and seems to stay in the workspace, as `a/../b` does."""
    return not link.target.startswith("/") and outer_target(link, names=()) is not None


async def no_contents() -> AsyncIterator[bytes]:
    yield b""
