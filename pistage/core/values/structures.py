"""Addresses the scalar values inside nested lists and mappings by positional paths.

A path uses positions even in a mapping, so that no key can imitate one: "/0/1" is the second entry of the first item.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

#: The separator that starts every path into a list or mapping. No variable name or template name contains it.
INSIDE: Final = "/"


def leaves_of(value: Any, place: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each scalar in a nested list or mapping as a (path, scalar) pair.

    A path consists of positions, even in a mapping: "/0/1" is the second entry of the first item.
    """
    if isinstance(value, list | Mapping):
        for number, item in enumerate(value.values() if isinstance(value, Mapping) else value):
            yield from leaves_of(item, f"{place}{INSIDE}{number}")
    else:
        yield place, value


def with_leaves(value: Any, leaves: Mapping[str, Any], place: str = "") -> Any:
    """Return a copy of `value` in which the scalars at the paths in `leaves` are replaced."""
    if isinstance(value, Mapping):
        new_values = with_leaves(list(value.values()), leaves, place)  # paths address a mapping like a list
        return dict(zip(value, new_values, strict=True))
    if isinstance(value, list):
        return [with_leaves(item, leaves, f"{place}{INSIDE}{number}") for number, item in enumerate(value)]
    return leaves.get(place, value)
