"""Finds the downstream and upstream tasks in a dependency graph."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence


def dependents_of(
    names: Iterable[str], needs: Mapping[str, Sequence[str]], may_pass: Callable[[str], bool] = lambda _: True
) -> set[str]:
    """Return the tasks that depend, directly or indirectly, on one of the tasks in `names`.

    `needs` maps each task to its dependencies. A task for which `may_pass` returns false is left out, and the search
    does not continue past it.
    """
    next_of: dict[str, list[str]] = {}
    for name, needed in needs.items():
        for need in needed:
            next_of.setdefault(need, []).append(name)
    found: set[str] = set()
    waiting = list(names)
    while waiting:
        for name in next_of.get(waiting.pop(), ()):
            if name not in found and may_pass(name):
                found.add(name)
                waiting.append(name)
    return found


def all_needs_of(names: Iterable[str], needs: Mapping[str, Sequence[str]]) -> set[str]:
    """Return the tasks in `names`, and all tasks that they depend on, directly or indirectly."""
    found = set(names)
    waiting = list(found)
    while waiting:
        new = set(needs.get(waiting.pop(), ())) - found
        found |= new
        waiting += new
    return found
