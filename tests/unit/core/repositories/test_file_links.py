"""Tests of links to a file and line at a Git provider."""

import pytest

from pistage.core.repositories.file_links import file_url
from pistage.core.repositories.settings import ForgeKind

URL = "https://git.example.com/a/b"


@pytest.mark.parametrize(
    ("kind", "file", "line", "path"),
    [
        (ForgeKind.GITEA, "src/a.py", 3, "src/commit/abc/src/a.py#L3"),
        (ForgeKind.GITHUB, "src/a.py", None, "blob/abc/src/a.py"),
        (ForgeKind.GITLAB, "README.md", 3, "-/blob/abc/README.md?plain=1#L3"),
        (ForgeKind.GITHUB, "a b)#?%2e\\\nä", 1, "blob/abc/a%20b%29%23%3F%252e%5C%0A%C3%A4#L1"),
    ],
)
def test_a_link_names_the_commit_and_quotes_the_file(kind: ForgeKind, file: str, line: int | None, path: str) -> None:
    assert file_url(kind, URL, "abc", file, line) == f"{URL}/{path}"


@pytest.mark.parametrize("file", ["/etc/passwd", "../x", "a/../../x", ".", "a//b"])
def test_a_path_outside_the_repository_has_no_link(file: str) -> None:
    assert file_url(ForgeKind.GITEA, URL, "abc", file, 1) is None
