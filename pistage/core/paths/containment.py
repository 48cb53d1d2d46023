"""Path traversal checks for artifacts and caches: paths and symbolic links must stay inside their directory."""

from __future__ import annotations


def is_clean(path: str) -> bool:
    """Return whether `path` is a normalized relative path, without empty, `.` or `..` components or NUL bytes."""
    return "\0" not in path and all(part not in {"", ".", ".."} for part in path.split("/"))


def stays_inside(path: str, target: str) -> bool:
    """Return whether a symbolic link at the relative `path` that points to `target` stays inside the base directory.

    `..` is allowed only at the start of `target`, where it climbs through the parents of `path`, which are real
    directories. The components after that may themselves be links, which also stay inside.
    """
    above = path.count("/")
    parts = [part for part in target.split("/") if part not in {"", "."}]
    ups = next((number for number, part in enumerate(parts) if part != ".."), len(parts))
    return bool(target) and target[0] != "/" and "\0" not in target and ups <= above and ".." not in parts[ups:]
