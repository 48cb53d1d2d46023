"""Links to a file and line of a commit, on the web pages of a Git provider."""

from __future__ import annotations

from typing import Final
from urllib.parse import quote

from pistage.core.repositories.settings import ForgeKind

#: For each provider: the path of its file view, and the query that shows the source of a file that it would render.
_VIEWS: Final = {
    ForgeKind.GITEA: ("src/commit", "?display=source"),
    ForgeKind.GITHUB: ("blob", "?plain=1"),
    ForgeKind.GITLAB: ("-/blob", "?plain=1"),
}
_RENDERED: Final = (".md", ".markdown", ".mdx", ".rst", ".adoc", ".org", ".csv", ".tsv", ".svg")


def file_url(kind: ForgeKind, repository_url: str, commit: str, file: str, line: int | None) -> str | None:
    """Return the URL of `file` in `commit`, or None unless `file` is a normalized path inside the repository."""
    if not repository_url.startswith(("http://", "https://")):
        return None
    if any(part in {"", ".", ".."} for part in file.split("/")):
        return None
    view, as_source = _VIEWS[kind]
    url = f"{repository_url}/{view}/{commit}/{quote(file, errors='replace')}"
    if not line:
        return url
    query = as_source if file.lower().endswith(_RENDERED) else ""
    return f"{url}{query}#L{line}"
