"""Validation and normalization of the file glob patterns in a pipeline file.

`*` and `?` match parts of a name, `[ab]` matches one character, and `**` matches any number of directories. A directory
matches everything in it.
"""

from __future__ import annotations

from pistage.core import limits


class PathPatternError(ValueError):
    """An invalid file pattern. The message describes the problem, and `hint` suggests what to write instead."""

    def __init__(self, message: str, hint: str) -> None:
        super().__init__(message)
        self.hint = hint


def clean_pattern(text: str, *, may_be_anywhere: bool = False) -> str:
    """Normalize a file pattern, or raise `PathPatternError` if it is invalid.

    `.` components, empty components and a trailing `/` are removed; "." means the directory itself. With
    `may_be_anywhere`, the pattern may also be absolute or start with `~/`, the user's home directory.
    """
    if len(text) > limits.PATTERN_CHARS_MAX or any(char < " " or char == "\x7f" for char in text):
        raise PathPatternError("is too long or contains a control character", "write a plain path")
    if not text.strip():
        raise PathPatternError("is empty", "write a path")
    if text.startswith("!"):
        # Only an artifact has `exclude`, and its paths cannot be outside the workspace.
        of_artifact = "" if may_be_anywhere else "; in an artifact, list the files to omit in 'exclude'"
        raise PathPatternError("starts with '!'", f"name only the paths to include{of_artifact}")
    parts = [part for part in text.split("/") if part not in {"", "."}]
    if ".." in parts:
        raise PathPatternError("contains '..'", "write the path without '..'")
    is_absolute = text.startswith("/")
    is_home = parts[:1] == ["~"]
    if not may_be_anywhere and is_absolute:
        inside = "/".join(parts[1:]) if parts[:1] == ["workspace"] else ""
        raise PathPatternError("is absolute", f"write it below /workspace: {inside or 'dist/app'}")
    if not may_be_anywhere and is_home:
        raise PathPatternError("is in a home directory", "write it below /workspace, where the steps put the files")
    if (is_absolute and not parts) or parts == ["~"]:
        raise PathPatternError("matches the whole root or home directory", "name the directories in it")
    path = "/".join(parts)
    if is_absolute:
        return f"/{path}"
    return path or "."
