"""Translates the paths that tools write, in coverage, test reports and annotations, to paths in the workspace."""

from __future__ import annotations

import posixpath
from collections import defaultdict
from collections.abc import Iterable, Sequence

from pistage.core.paths.selection import leaves
from pistage.value import Frozen


class ToolPath(Frozen, kw_only=False):
    """A path as a tool wrote it, with what is known about its base."""

    path: str
    report: str = ""  # the path of the report in the workspace
    bases: tuple[str, ...] = ()  # the directories that the report states
    package: str | None = None  # of a Go or JVM test, as a path


class SourcePaths:
    """Resolves paths among the workspace's `files`. `roots` are the workspace's absolute paths, longest first."""

    def __init__(self, roots: Sequence[str], workdirs: Iterable[str] = (), files: Iterable[str] = ()) -> None:
        self._roots = roots
        self._files = set(files)
        self._workdirs = {self.relative(one) for one in workdirs}
        # Lists the file a/b/c.py under "a/b/c.py", "b/c.py" and "c.py".
        self._by_ending: defaultdict[str, list[str]] = defaultdict(list)
        for file in self._files:
            parts = file.split("/")
            for start in range(len(parts)):
                self._by_ending["/".join(parts[start:])].append(file)

    def relative(self, *parts: str) -> str:
        """Join and normalize a path, and make it relative if it is inside the workspace."""
        path = posixpath.normpath(posixpath.join(*parts))
        for root in self._roots:
            if f"{path}/".startswith(f"{root}/"):
                return posixpath.relpath(path, root)
        return path

    def in_directory(self, base: str, path: str) -> str:
        """Resolve a path from `base` if the file exists there, and otherwise from the workspace."""
        from_base = self.relative(base, path)
        return from_base if from_base in self._files else self.relative(path)

    def resolve(self, named: ToolPath) -> str | None:
        """Return the path in the workspace, or None if it is unknown which file is meant.

        A relative path, such as `src/app.py` in the report `web/out/junit.xml`, is tried below these directories:

        1. The base directories that the report itself states.
        2. The directories near the report, such as `web/out` and then `web`; see `_bases_near`.
        3. The working directories of the steps.
        4. The workspace.

        If none has the file, the workspace's files that end with the path are tried.
        """
        if named.path.startswith("/"):
            return self.relative(named.path)
        workdirs = sorted(self._workdirs - {"."})
        nearest = self._bases_near(named.report, workdirs)
        path = posixpath.normpath(named.path)
        matches = self._by_ending.get(path, [])
        if named.package is not None:
            return _in_package(matches, named.package, nearest)
        # The first group of bases that has the file decides. Several different files in one group are ambiguous.
        groups: list[Sequence[str]] = [named.bases, *([one] for one in nearest), workdirs, ["."]]
        for bases in groups:
            found = {self.relative(base, path) for base in bases} & self._files
            if found:
                return _only(list(found))
        if matches:
            return _in_package(matches, None, nearest)
        # No such file exists. Use the report's first base, if it has one, unless that leads outside the workspace.
        stated = self.relative(*named.bases[:1], path)
        return path if leaves(stated) else stated

    def _bases_near(self, report: str, workdirs: Sequence[str]) -> list[str]:
        """Return the directories that the paths in a report may be relative to, the most likely first.

        These are the report's ancestors, starting with the nearest. If all steps have the same working directory, and
        it is not the workspace, that directory is more likely than any ancestor except those inside it. `workdirs`
        lists the steps' working directories without the workspace.
        """
        directories = report.split("/")[:-1]
        ancestors = ["/".join(directories[:end]) for end in range(len(directories), 0, -1)]
        if len(self._workdirs) != 1 or not workdirs:
            return ancestors
        [common] = workdirs
        inside = [one for one in ancestors if one.startswith(f"{common}/")]
        return [*inside, common, *ancestors]


def _in_package(matches: Sequence[str], package: str | None, bases: Sequence[str]) -> str | None:
    """Choose one of the files `matches`, or return None if the choice is ambiguous.

    Only the files below the first of `bases` that contains any are considered. If no base does, all are. If several
    files remain, the test's `package` decides: it must end with the file's directory below that base. For example,
    `example.com/shop/cart` selects `BASE/cart/total_test.go`, and not `BASE/bill/total_test.go`.
    """
    prefixes = [*(f"{base}/" for base in bases), ""]
    for prefix in prefixes:
        below = [file for file in matches if file.startswith(prefix)]
        if below:
            in_package = [file for file in below if _ends_with_directory(package, file.removeprefix(prefix))]
            return _only(below) or _only(in_package)
    return None


def _ends_with_directory(package: str | None, file: str) -> bool:
    if not package:
        return False
    return f"/{package}".endswith(f"/{posixpath.dirname(file)}")


def _only(files: Sequence[str]) -> str | None:
    return files[0] if len(files) == 1 else None
