"""The pages, text and tables of the manual, for tests that compare it with the code."""

import re

from tests.support.paths import ROOT

#: The pages for users and contributors. `docs/internals/decisions` is omitted: it holds rationale, not reference
#: material.
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "docs/index.md", *sorted(ROOT.glob("docs/*/*.md"))]
TEXT = "\n".join(page.read_text(encoding="utf-8") for page in PAGES)


def tables() -> dict[str, list[list[str]]]:
    """Return the rows of each table, keyed by its first column heading, without backticks and escapes."""
    found: dict[str, list[list[str]]] = {}
    for block in re.findall(r"(?:^\|.*\n)+", TEXT, re.MULTILINE):
        lines = [re.split(r"(?<!\\)\|", line)[1:-1] for line in block.splitlines()]
        heading, _, *rows = [[cell.strip().replace("`", "").replace("\\", "") for cell in line] for line in lines]
        found.setdefault(heading[0], []).extend(rows)
    return found


TABLES = tables()
