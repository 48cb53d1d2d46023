"""MkDocs hooks that add the project's files, the pipeline schema, redirects, `llms.txt` and each page's Markdown to the site.

Pages link to files outside docs/ by their paths in the repository. The site has those files in `project/`.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure import StructureItem
from mkdocs.structure.files import File, Files
from mkdocs.structure.nav import Section
from mkdocs.structure.pages import Page

from pistage.cli.editor_schema import SCHEMA_FILE
from pistage.core.definition.keys.json_schema import definition_schema
from scripts.reference.redirects import anchor_script, load_redirects, moved_pages

ROOT: Final = Path(__file__).resolve().parents[2]
DOCS: Final = ROOT / "docs"
_PROJECT: Final = "project"
_SHIPPED: Final = (
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
    "conf/*.yaml",
    "conf/data-pipeline/*",
    "conf/deploy/**/*",
    "conf/examples/*",
    "pistage/console/icon.svg",
)
_LINK: Final = re.compile(r"(?<=\]\()(?!\w+:)[^)#\s]+")
#: A task is looked for more often than a key or a route that has the same word.
_BOOSTS: Final = {"start": 3, "guides": 3, "operations": 3, "concepts": 2, "reference": 1}
#: Pages whose headings or lists of tests name most topics, and would outrank the pages about those topics.
_PAGE_BOOSTS: Final = {"operations/upgrading-older.md": 0.3, "concepts/threat-model.md": 0.3}
#: Sections of the navigation that have another name in `llms.txt`. Readers may skip the one named "Optional".
_LLMS_SECTIONS: Final = {"Internals": "Optional"}


def on_config(config: MkDocsConfig) -> None:
    """Make the anchors of headings as GitHub does."""
    config.mdx_configs["toc"]["slugify"] = lambda text, _: re.sub(r"[^\w\- ]", "", text.lower()).replace(" ", "-")


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Add the project's files, and a redirect for each page that has moved."""
    for path, html in moved_pages(load_redirects()).items():
        # A path that earlier releases print is also a symbolic link, so that it works in a checkout.
        if path in files.src_uris:
            files.remove(files.src_uris[path])
        files.append(File.generated(config, f"{path.removesuffix('.md')}.html", content=html))
    for path in (path for pattern in _SHIPPED for path in ROOT.glob(pattern) if path.is_file()):
        files.append(File.generated(config, _place_of(path), abs_src_path=str(path)))
    files.append(File.generated(config, SCHEMA_FILE, content=json.dumps(definition_schema())))


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Point links at the places of their files in the site, and weigh the page for the search."""
    source, place = Path(str(page.file.abs_src_path)), Path(page.file.src_uri)
    boost = _PAGE_BOOSTS.get(page.file.src_uri, _BOOSTS.get(place.parts[0]))
    page.meta["search"] = {"exclude": True} if boost is None else {"boost": boost}
    return _LINK.sub(
        lambda link: os.path.relpath(_place_of((source.parent / link[0]).resolve()), place.parent), markdown
    )


def on_post_page(html: str, page: Page, **_: object) -> str:
    """Redirect the former anchors of the page."""
    return html.replace("</head>", anchor_script(load_redirects(), page.file.src_uri) + "</head>", 1)


def on_page_context(_context: object, page: Page, config: MkDocsConfig, nav: Iterable[Section]) -> None:
    """Publish the page's Markdown next to its HTML. With the first page, publish `llms.txt` (see llmstxt.org)."""
    copy = Path(config.site_dir, page.file.src_uri)
    copy.parent.mkdir(parents=True, exist_ok=True)
    copy.write_text(page.markdown or "", encoding="utf-8")
    if page.file.src_uri == "index.md":
        lines = [f"# {config.site_name}", "", f"> {config.site_description}", "", _introduction_of(page)]
        for section in nav:
            lines += ["", f"## {_LLMS_SECTIONS.get(section.title, section.title)}", ""]
            lines += (_llms_entry(one, config.site_url or "") for one in _pages_in(section))
        Path(config.site_dir, "llms.txt").write_text("\n".join(lines) + "\n", encoding="utf-8")


def _pages_in(item: StructureItem) -> Iterator[Page]:
    if isinstance(item, Page):
        yield item
    elif isinstance(item, Section):
        yield from (page for child in item.children for page in _pages_in(child))


def _llms_entry(page: Page, site_url: str) -> str:
    sentence = _introduction_of(page).partition(". ")[0].rstrip(".:")
    return f"- [{page.title}]({site_url}{page.file.src_uri})" + (f": {sentence}." if sentence else "")


def _introduction_of(page: Page) -> str:
    """Return the paragraph after the page's title, on one line and without links, or "" if there is none."""
    paragraph = (page.markdown or "").split("\n\n")[1]
    is_prose = re.match(r"\w|`\w|\[", paragraph) is not None
    return re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", " ".join(paragraph.split())) if is_prose else ""


def _place_of(path: Path) -> str:
    return str(path.relative_to(DOCS) if path.is_relative_to(DOCS) else _PROJECT / path.relative_to(ROOT))
