"""Lets a query with many parameters name them, although a `Snapshot` takes parameters only by position."""

from __future__ import annotations

import re
from typing import Final

_PARAMETER: Final = re.compile(r":([a-z_]+)")


class NamedQuery:
    """A query whose parameters are written as `:name`. Its string literals must contain no text of that form.

    For `SELECT :a + :b + :a`, `sql` is `SELECT ?1 + ?2 + ?1`, and `parameters(a=5, b=7)` is `(5, 7)`.
    """

    def __init__(self, text: str) -> None:
        self._names = list(dict.fromkeys(_PARAMETER.findall(text)))
        self.sql = _PARAMETER.sub(lambda match: f"?{self._names.index(match[1]) + 1}", text)

    def parameters(self, **values: object) -> tuple[object, ...]:
        """Return the values in the order in which `sql` expects them."""
        return tuple(values[name] for name in self._names)
