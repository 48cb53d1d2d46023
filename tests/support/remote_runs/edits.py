"""The kinds of change that a developer makes to a working tree."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path

from tests.support.git.server import WorkingTree

_SCRIPT = "#!/bin/sh\necho hello\n"
#: Each of these directories starts with the files that `EDITS` change.
DIRECTORIES = ("api", "web")


def write(top: Path, files: Mapping[str, str]) -> None:
    """Write files. Those that start with `#!` are executable."""
    for name, text in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_bytes(text.encode())
        (top / name).chmod(0o755 if text.startswith("#!") else 0o644)


def prepare(top: Path) -> None:
    """Add what `EDITS` change to the first commit."""
    write(top, {".gitattributes": "*.bat text eol=crlf\n*.raw -text\n", ".gitignore": "*.log\n"})
    for directory in (top / name for name in DIRECTORIES):
        plain = ("moved", "renamed", "deleted", "removed", "plain", "becomes-link", "becomes-directory", "old/only")
        write(directory, {name: f"{name}\nsecond line\n" for name in plain})
        write(directory, {"tool": _SCRIPT, "kept-tool": _SCRIPT, "run.bat": "one\ntwo\n", "dos.raw": "one\r\ntwo\r\n"})
        for name in ("link", "kept-link", "becomes-file"):
            (directory / name).symlink_to("plain")


def _rename(tree: WorkingTree, directory: Path) -> None:
    tree.git("mv", str(directory / "moved"), str(directory / "moved by Git"))
    (directory / "renamed").rename(directory / "renamed-ü")


def _delete(tree: WorkingTree, directory: Path) -> None:
    tree.git("rm", "-q", str(directory / "removed"))
    (directory / "deleted").unlink()
    (directory / "old/only").unlink()


def _change_modes(_: WorkingTree, directory: Path) -> None:
    (directory / "tool").chmod(0o644)
    (directory / "plain").chmod(0o755)
    write(directory, {"new-tool": _SCRIPT})


def _change_links(_: WorkingTree, directory: Path) -> None:
    for name in ("link", "becomes-link", "becomes-file"):
        (directory / name).unlink()
    for name in ("link", "becomes-link", "new-link"):
        (directory / name).symlink_to("kept-tool")
    write(directory, {"becomes-file": "a file\n"})


def _add_files(tree: WorkingTree, directory: Path) -> None:
    (directory / "becomes-directory").unlink()
    write(directory, {"becomes-directory/empty": "", "ignored.log": "private\n", "staged": "staged\n"})
    tree.git("add", str(directory / "staged"))
    write(directory, {"staged": "edited after staging\n"})


def _edit_crlf_files(_: WorkingTree, directory: Path) -> None:
    write(directory, dict.fromkeys(("run.bat", "new.bat", "dos.raw"), "one\r\nthree\r\n"))


EDITS: tuple[Callable[[WorkingTree, Path], None], ...] = (
    _rename,
    _delete,
    _change_modes,
    _change_links,
    _add_files,
    _edit_crlf_files,
)
