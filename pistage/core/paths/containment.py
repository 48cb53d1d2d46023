"""Path traversal checks for artifacts and caches: paths and symbolic links must stay inside their directory."""

from __future__ import annotations


def is_clean(path: str) -> bool:
    """Return whether `path` is a normalized relative path, without empty, `.` or `..` components or NUL bytes."""
    return "\0" not in path and all(part not in {"", ".", ".."} for part in path.split("/"))


def stays_inside(path: str, target: str) -> bool:
    """Return whether a symbolic link at the relative `path` that points to `target` stays inside the base directory.

    `target` may contain `..` only at its start. There, each `..` leads to a parent of `path`, which is known to be a
    real directory and not a link. The remaining components may be links, which is safe because these stay inside too.
    """
    above = path.count("/")
    parts = [part for part in target.split("/") if part not in {"", "."}]
    ups = next((number for number, part in enumerate(parts) if part != ".."), len(parts))
    return bool(target) and target[0] != "/" and "\0" not in target and ups <= above and ".." not in parts[ups:]
