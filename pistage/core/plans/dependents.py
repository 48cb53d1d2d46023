"""Finds the tasks that need others."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence


def dependents_of(
    names: Iterable[str], needs: Mapping[str, Sequence[str]], may_pass: Callable[[str], bool] = lambda _: True
) -> set[str]:
    """The tasks that need one of `names`, directly or indirectly, if all tasks on the way satisfy `may_pass`."""
    next_of: dict[str, list[str]] = {}
    for name, needed in needs.items():
        for need in needed:
            next_of.setdefault(need, []).append(name)
    found: set[str] = set()
    waiting = list(names)
    while waiting:
        new = {name for name in next_of.get(waiting.pop(), ()) if name not in found and may_pass(name)}
        found |= new
        waiting += new
    return found
