"""Links such as `.NET8 -> %2ENET8`, which give the directory of a matrix job the name that it had up to 0.5.0.

`StoredFiles.directory` is the current, escaped path of a job's artifact, and `StoredFiles.alias` is the former path.
The links keep pipelines working that use the former path.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterable, Iterator

from pistage.agent.runtimes.common.file_trees import FileTree
from pistage.wire import StoredFiles, now_ms
from pistage.wire.bundles import BundleEntry, FileKind


async def add_job_links(links: dict[str, BundleEntry], received: Iterable[StoredFiles], tree: FileTree) -> None:
    """Add the links for the aliases of `received` to `links`, which has the links to create, by path.

    A link is left out if its path is already in `links`, or exists in the workspace `tree`.
    """
    aliased = (files for files in received if files.alias)
    wanted = {link.path: link for files in aliased for link in _links_to(files)}
    if not wanted:
        return
    printable = sorted(filter(str.isprintable, wanted))  # Docker's API cannot query non-UTF-8 paths
    taken = {entry.path for entry in await tree.look_at(printable)}
    for path in sorted(wanted.keys() - taken):
        links.setdefault(path, wanted[path])


def _links_to(files: StoredFiles) -> Iterator[BundleEntry]:
    """Yield a link for each path component in which the alias differs from the directory.

    The directory `out/%2ENET8` with the alias `out/.NET8` gives the link `out/.NET8 -> %2ENET8`. With nested matrices,
    several components may differ.
    """
    names = posixpath.normpath(files.directory).split("/")
    for depth, alias in enumerate(posixpath.normpath(files.alias).split("/")):
        if alias != names[depth]:
            path = posixpath.join(*names[:depth], alias)
            yield BundleEntry(path=path, kind=FileKind.LINK, mode=0o777, mtime_ns=now_ms() * 10**6, target=names[depth])
