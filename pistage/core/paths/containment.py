"""Path traversal checks for artifacts and caches: paths and symbolic links must stay inside their directory."""

from __future__ import annotations


def is_clean(path: str) -> bool:
    """Return whether `path` is a normalized relative path, without empty, `.` or `..` components or NUL bytes."""
    enclosed = f"/{path}/"
    return not any(part in enclosed for part in ("\0", "//", "/./", "/../"))


def stays_inside(path: str, target: str) -> bool:
    """Return whether a symbolic link points to a location inside the base directory.

    `path` is the link's location relative to the base directory, and `target` is the link's content.

    `..` is allowed only at the start of `target`. There it leads to a parent of `path`, which is known to be a real
    directory and not a link. Later components of `target` may be links, which is safe because those links stay inside
    the base directory too.
    """
    if not target or target.startswith("/") or "\0" in target:
        return False
    depth = path.count("/")
    parts = [part for part in target.split("/") if part not in {"", "."}]
    leading_dotdots = next((number for number, part in enumerate(parts) if part != ".."), len(parts))
    return leading_dotdots <= depth and ".." not in parts[leading_dotdots:]
