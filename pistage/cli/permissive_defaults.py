"""Warns a project's admins about the risks of its permissive default settings. Strict projects have no such risks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, Literal

from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from pistage.api_types.projects import OpenDefault, Strictness
    from pistage.client import Client

HOW_TO_CLOSE: Final = (
    "`pistage project set NAME --strict` turns these off; add --dry-run to list what would stop working"
)
_NAMES_MAX: Final = 10


async def fetch_risks(client: Client, project: str | None = None) -> list[str]:
    """Fetch the security risks of a project's permissive default settings, as lines to print.

    The list is empty for a project in strict mode, or if the caller is not an administrator.
    """
    return risks_in(await fetch_strictness(client, project))


def risks_in(strictness: Strictness) -> list[str]:
    """Format the risks that strict mode would remove."""
    return [] if strictness.get("is_strict") else lines_of(strictness.get("items", ()), "risk")


async def fetch_strictness(client: Client, project: str | None) -> Strictness:
    """Fetch the risks of a project. The result is empty if the caller is not an administrator."""
    try:
        return await client.fetch_strictness(project)
    except PistageError as error:
        if error.code not in {Code.NOT_FOUND, Code.FORBIDDEN}:  # older masters do not have this endpoint
            raise
        return {}


def lines_of(items: Sequence[OpenDefault], aspect: Literal["risk", "effect"]) -> list[str]:
    """Format warnings about a project's permissive default settings, as lines like `KIND NAMES: TEXT`.

    Each of `items` describes one object that such a default affects. `aspect` names the item field to use as TEXT,
    either `risk` or `effect`. Items with the same kind and text share a line.
    """
    names: dict[tuple[str, str], list[str]] = {}
    for item in items:
        names.setdefault((item["kind"], item[aspect]), []).append(item["name"])
    return [f"{kind} {_listed(some)}: {text}" for (kind, text), some in names.items()]


def _listed(names: Sequence[str]) -> str:
    more = len(names) - _NAMES_MAX
    return ", ".join(names[:_NAMES_MAX]) + (f" and {more:,} more" if more > 0 else "")
