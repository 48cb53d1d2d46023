"""The tags and the default branch of a repository, and the subset that a shallow clone includes."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from typing import Final

from pistage.core.plans.git import BRANCHES, TAGS
from pistage.git.history import REMOTE_BRANCHES, is_commit_name
from pistage.value import Frozen

_PEELED: Final = "^{}"


class NamedRefs(Frozen):
    """A repository's tags and default branch.

    `objects` maps ref names, as a clone has them, to object ids. `peeled` maps annotated tags to their commits.
    """

    objects: Mapping[str, str]
    peeled: Mapping[str, str]
    default_branch: str = ""

    @staticmethod
    def of(listed: bytes) -> NamedRefs:
        """Parse the output of `git ls-remote --symref` or `git show-ref --dereference`.

        Most lines are `ID NAME`. An annotated tag has a second line, `ID NAME^{}`, with the commit that it points to.
        The line `ref: refs/heads/main HEAD` names the default branch.
        """
        rows = [os.fsdecode(line).replace("\t", " ").split(" ") for line in listed.splitlines()]
        every = {row[-1]: row[0] for row in rows if is_commit_name(row[0])}
        tags = {name: one for name, one in every.items() if name.startswith(TAGS)}
        default = next((row[1].removeprefix(BRANCHES) for row in rows if row[::2] == ["ref:", "HEAD"]), "")
        head = {REMOTE_BRANCHES + default: every["HEAD"]} if default and "HEAD" in every else {}
        return NamedRefs(
            objects={name: one for name, one in tags.items() if not name.endswith(_PEELED)} | head,
            peeled={name.removesuffix(_PEELED): one for name, one in tags.items() if name.endswith(_PEELED)},
            default_branch=default,
        )

    def within(self, commits: Collection[str]) -> dict[str, str]:
        """Return the refs that point to one of `commits`."""
        known = set(commits)
        return {name: one for name, one in self.objects.items() if self.peeled.get(name, one) in known}
