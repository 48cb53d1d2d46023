"""The table of former addresses of the manual, and the HTML that sends their readers to the current ones."""

from __future__ import annotations

import json
import posixpath
from pathlib import Path
from typing import Final

_TABLE: Final = Path(__file__).with_suffix(".txt")
#: A server never sees the anchor of an address, so only the browser can redirect it.
_SCRIPT: Final = """<script>
{{
  const moved = new Map(Object.entries({moved}))
  const follow = () => moved.has(location.hash) && location.replace(moved.get(location.hash))
  addEventListener('hashchange', follow)
  follow()
}}
</script>
"""
_MOVED_PAGE: Final = """<!doctype html><title>Moved</title>
<script>location.replace('{url}' + location.hash)</script>
<noscript><meta http-equiv="refresh" content="0; url={url}"></noscript>
<a href="{url}">{url}</a>
"""


def load_redirects() -> dict[str, str]:
    """Return the current address of each former one. An address is a path in docs/, with or without an anchor."""
    lines = _TABLE.read_text(encoding="utf-8").splitlines()
    return dict(line.split() for line in lines if not line.startswith("#"))


def moved_pages(redirects: dict[str, str]) -> dict[str, str]:
    """Return the HTML that replaces each former page, by that page's path."""
    return {
        old: _MOVED_PAGE.format(url=_url_of(new, seen_from=old)) for old, new in redirects.items() if "#" not in old
    }


def anchor_script(redirects: dict[str, str], page: str) -> str:
    """Return the script that redirects the former anchors of a page, or "" if the page has none."""
    moved = {
        old.removeprefix(page): _url_of(new, seen_from=page)
        for old, new in redirects.items()
        if old.startswith(f"{page}#")
    }
    return _SCRIPT.format(moved=json.dumps(moved)) if moved else ""


def _url_of(address: str, *, seen_from: str) -> str:
    path, mark, anchor = address.partition("#")
    relative = posixpath.relpath(path, posixpath.dirname(seen_from) or ".")
    return f"{relative.removesuffix('.md')}.html{mark}{anchor}"
