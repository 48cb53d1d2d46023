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
        ids_by_name = {row[-1]: row[0] for row in rows if is_commit_name(row[0])}
        objects = {}
        peeled = {}
        for name, object_id in ids_by_name.items():
            if not name.startswith(TAGS):
                continue
            if name.endswith(_PEELED):
                peeled[name.removesuffix(_PEELED)] = object_id
            else:
                objects[name] = object_id
        default_branch = _default_branch_in(rows)
        if default_branch and "HEAD" in ids_by_name:
            objects[REMOTE_BRANCHES + default_branch] = ids_by_name["HEAD"]
        return NamedRefs(objects=objects, peeled=peeled, default_branch=default_branch)

    def within(self, commits: Collection[str]) -> dict[str, str]:
        """Return the refs that point to one of `commits`."""
        known = set(commits)
        return {
            name: object_id for name, object_id in self.objects.items() if self.peeled.get(name, object_id) in known
        }


def _default_branch_in(rows: list[list[str]]) -> str:
    """Return the branch in the row `ref: refs/heads/BRANCH HEAD`, or "" if there is no such row."""
    for row in rows:
        first_and_third_word = row[::2]
        if first_and_third_word == ["ref:", "HEAD"]:
            target = row[1]
            return target.removeprefix(BRANCHES)
    return ""
