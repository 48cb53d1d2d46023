"""The manual as tests read it: its pages, and the text of all of them."""

import re

from tests.support.paths import ROOT

#: What users and those who work on it read. `docs/internals/decisions` says why; nothing is looked up there.
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "docs/index.md", *sorted(ROOT.glob("docs/*/*.md"))]
TEXT = "\n".join(page.read_text(encoding="utf-8") for page in PAGES)


def tables() -> dict[str, list[list[str]]]:
    """The rows of each table, by the heading of its first column; code marks and escapes taken off."""
    found: dict[str, list[list[str]]] = {}
    for block in re.findall(r"(?:^\|.*\n)+", TEXT, re.MULTILINE):
        lines = [re.split(r"(?<!\\)\|", line)[1:-1] for line in block.splitlines()]
        heading, _, *rows = [[cell.strip().replace("`", "").replace("\\", "") for cell in line] for line in lines]
        found.setdefault(heading[0], []).extend(rows)
    return found


TABLES = tables()
