"""Hooks of MkDocs. Pages link to files outside docs/ as the repository has them; the site gets those in `project/`."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT: Final = Path(__file__).resolve().parents[2]
DOCS: Final = ROOT / "docs"
_PROJECT: Final = "project"
_SHIPPED: Final = (
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
    "conf/*.yaml",
    "conf/deploy/**/*",
    "conf/examples/*",
)
_LINK: Final = re.compile(r"(?<=\]\()(?!\w+:)[^)#\s]+")
_REDIRECT: Final = (
    '<!doctype html><title>Moved</title><meta http-equiv="refresh" content="0; url={url}"><a href="{url}">{url}</a>\n'
)
#: A task is looked for more often than a key or a route that has the same word.
_BOOSTS: Final = {"start": 2, "guides": 3, "operations": 3, "concepts": 1, "reference": 0.5}


def on_config(config: MkDocsConfig) -> None:
    """Make the anchors of headings as GitHub does."""
    config.mdx_configs["toc"]["slugify"] = lambda text, _: re.sub(r"[^\w\- ]", "", text.lower()).replace(" ", "-")


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Add the project's files, and turn each symbolic link in docs/ into a redirect.

    The links have the paths that earlier releases print, so they work in a checkout and on the site.
    """
    for link in (path for path in DOCS.glob("*.md") if path.is_symlink()):
        files.remove(files.src_uris[link.name])
        page = _REDIRECT.format(url=link.readlink().with_suffix(".html"))
        files.append(File.generated(config, f"{link.stem}.html", content=page))
    for path in (path for pattern in _SHIPPED for path in ROOT.glob(pattern) if path.is_file()):
        files.append(File.generated(config, _place_of(path), abs_src_path=str(path)))


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Point links at the places of their files in the site, and weigh the page for the search."""
    source, place = Path(str(page.file.abs_src_path)), Path(page.file.src_uri)
    boost = _BOOSTS.get(place.parts[0])
    page.meta["search"] = {"exclude": True} if boost is None else {"boost": boost}
    return _LINK.sub(
        lambda link: os.path.relpath(_place_of((source.parent / link[0]).resolve()), place.parent), markdown
    )


def _place_of(path: Path) -> str:
    return str(path.relative_to(DOCS) if path.is_relative_to(DOCS) else _PROJECT / path.relative_to(ROOT))
