"""Parses untrusted Markdown into a tree of harmless elements, and writes such a tree as inert Markdown.

The tree has only the elements of `_TAGS`, and `pre`, `code`, `a`, `br` and `hr`. The console builds DOM nodes from it,
and the terminal and pull request comments show it as Markdown again. Nothing passes the source text on to another
parser.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Final, NotRequired, TypedDict
from urllib.parse import unquote

lazy from markdown_it import MarkdownIt

if TYPE_CHECKING:
    from markdown_it.token import Token


class MarkdownElement(TypedDict):
    """An element, named like its HTML counterpart. `pre`, `code` and `a` have a single string as their child."""

    tag: str
    children: list[MarkdownElement | str]
    href: NotRequired[str]  # of `a`: an http, https or mailto URL
    start: NotRequired[int]  # of `ol`
    align: NotRequired[str]  # of `th` and `td`
    language: NotRequired[str]  # of `pre`


MarkdownNode = MarkdownElement | str

_TAGS: Final = frozenset(re.findall(r"\w+", "p h1 h2 h3 h4 h5 h6 blockquote ul ol li table tr th td strong em s"))
#: The tags of emphasis, with their Markdown markers.
_MARKERS: Final = {"strong": "**", "em": "*", "s": "~~"}
_ALIGNMENTS: Final = {"left": ":--", "center": ":-:", "right": "--:"}  # the cells of a table's delimiter row
#: Providers render some languages, such as `mermaid` and `suggestion`, so only these are passed on.
_LANGUAGES: Final = frozenset({"console", "diff", "go", "hcl", "js", "json", "python", "sh", "sql", "text", "yaml"})
# The parser pads short table rows with empty cells, and copies a URL into each link that refers to it. Each can make
# the tree quadratic in the size of the text, so both are limited per character of the text.
_CELLS_PER_CHAR_MAX: Final = 1
_URL_CHARS_PER_CHAR_MAX: Final = 12  # a character takes up to four percent-encoded bytes
#: The row below a table's header, such as `|:--|--:|`.
_DELIMITER_ROW: Final = re.compile(r"^[-|:> \t]+$", re.MULTILINE)
_SAFE_URL: Final = re.compile(r"(https?://|mailto:)[!-~]+", re.IGNORECASE | re.ASCII)
#: Control characters other than tab and newline, Unicode's line separators and direction controls, and surrogates.
_CONTROL: Final = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
#: Matches HTML and URLs in plain text. The group `br` is a tag that ends a line, `cell` a tag that ends a table cell,
#: and `url` a bare URL. A match without a group is a comment or another common tag, which is dropped.
_IN_TEXT: Final = re.compile(
    r"(?P<br><br ?/?>|</(?:summary|p|div|h[1-6]|li|tr|pre)>)|(?P<cell></t[dh]>)|<!--[^<>]*-->"
    r"|</?(?:details|summary|p|div|h[1-6]|[uo]l|li|table|t[rdh]|thead|tbody|pre|code|b|i|em|strong|su[bp]|kbd)"
    r"(?: [^<>]*)?>|(?P<url>https?://[^\s<>\"]*[\w/=])"
)
#: An invisible character that keeps providers and bots from recognizing a mention, a reference or a command.
_JOINER: Final = "\u2060"
#: The start of a mention or a reference. The alternatives are, in order:
#: - `@`, as in `@alice`.
#: - A sign directly before other text, as in `#12`, or GitLab's `!34`, `~label`, `%milestone`, `&epic` and `$snippet`.
#:   In `##12`, only the last `#` matches.
#: - Such a sign at the end of the text, because the next node may continue it.
#: - `GH-`, as in `GH-5`.
_REFERENCE: Final = re.compile(r"(@|[#!~%&$](?=\S)(?![#!~%&$])|[#!~%&$]$|GH-)", re.IGNORECASE)
#: Matches a path such as `/issues/12`. A link to an issue is a reference too, which providers record in that issue.
_ISSUE_URL: Final = re.compile(r"/(issues|pulls?|merge_requests|work_items|epics|discussions)(/+\+?\d)", re.IGNORECASE)
#: An `@` that does not follow a letter or digit, or the slash of a command such as `/merge` at the start of a line.
_ACTIVE_IN_CODE: Final = re.compile(r"((?<![A-Za-z0-9])@|^[^\S\n]*/(?=[\w-]+(?:\s|$)))", re.MULTILINE)
#: What needs a backslash in text: Markdown's special characters, and the `:` of `://` and the `.` of `www.`, which
#: would start a link.
_SYNTAX: Final = re.compile(r"[\\`*_\[\]<>&~|$#!{]|:(?=//)|(?<=www)\.", re.IGNORECASE)
#: Matches up to the character that could make a line a list item or another block: `1. x` is escaped as `1\. x`, and
#: `- x` as `\- x`.
_STARTS_BLOCK: Final = re.compile(r"^(\d+(?=[.)])|(?=[-+=:]))")


def parse_markdown(text: str) -> list[MarkdownNode]:
    """Parse CommonMark with GitHub's tables and strikethrough, and return its blocks.

    An image becomes a link. Common HTML tags such as `<details>` are dropped and their content is kept. All other
    HTML stays text. Control characters are replaced.
    """
    text = _CONTROL.sub("\ufffd", re.sub(r"\r\n?", "\n", text))
    # Without `text_join`, escapes and entities stay tokens of their own, so `\<b>` is not taken for an HTML tag.
    parser = MarkdownIt("commonmark", {"html": False}).enable("strikethrough").disable("text_join")
    if _has_few_table_cells(text):
        parser.enable("table")
    builder = _TreeBuilder(parser, _URL_CHARS_PER_CHAR_MAX * len(text))
    builder.add(parser.parse(text))
    root = builder.open[0]
    return root["children"]


def inert_markdown(text: str) -> str:
    """Rewrite Markdown so that it looks the same at a Git provider, but has no effect there.

    The result has no HTML, image, mention, issue reference or slash command. It closes every block that it opens, so
    text may follow after a blank line. Escapes make the result longer than `text`. Do not truncate it, because these
    guarantees would no longer hold.

    Parsing 64 KiB of hostile text can take seconds, so a server calls this on a thread.
    """
    return _blocks(parse_markdown(text))


def inert_code_span(code: str) -> str:
    """Return a line of printable text as a code span. Outside tables, it has no effect at a Git provider."""
    ticks = _backticks_around(code, 1)
    space = " " if "`" in code or code != code.strip() else ""
    return f"{ticks}{space}{_inert_code(code)}{space}{ticks}"


def text_in(node: MarkdownNode) -> str:
    """Return the text of a node without its formatting."""
    if isinstance(node, str):
        return node
    return " " if node["tag"] == "br" else "".join(map(text_in, node["children"]))


def elements_in(nodes: Sequence[MarkdownNode]) -> list[MarkdownElement]:
    """Return the elements among `nodes`, such as the items of a list or the rows of a table."""
    return [node for node in nodes if not isinstance(node, str)]


class _TreeBuilder:
    """Turns markdown-it's tokens into a tree. An element that is not allowed is replaced with its content.

    `open` is the stack of unfinished elements, with the root first. For an element that is replaced, its parent is
    pushed a second time, so that the content goes to the parent.
    """

    def __init__(self, parser: MarkdownIt, url_chars_max: int) -> None:
        self.open = [MarkdownElement(tag="", children=[])]
        self._parser = parser
        self._open_spans: list[str] = []  # the tags of the open emphases and links
        self._url_chars_left = url_chars_max

    def add(self, tokens: Sequence[Token]) -> None:
        for token in tokens:
            if token.nesting > 0:
                self._enter(token)
            elif token.nesting < 0:
                self._leave(token)
            elif token.type == "inline":
                self.add(token.children or ())
            else:
                self.open[-1]["children"] += self._leaves(token)

    def _enter(self, token: Token) -> None:
        element = MarkdownElement(tag=token.tag, children=[])
        if token.tag == "a":
            element["href"] = str(token.attrs["href"])
        elif token.tag == "ol":
            element["start"] = int(token.attrs.get("start", 1))
        elif "style" in token.attrs:
            element["align"] = str(token.attrs["style"]).removeprefix("text-align:")
        # The parser does not limit how deeply emphasis nests, so an emphasis within one of the same kind is dropped.
        is_repeated = token.tag in _MARKERS and token.tag in self._open_spans
        if token.tag in {*_TAGS, "a"} and not is_repeated:
            if token.tag in {*_MARKERS, "a"}:
                self._open_spans.append(token.tag)
            self.open.append(element)
        else:
            self.open.append(self.open[-1])

    def _leave(self, token: Token) -> None:
        element = self.open.pop()
        if element is self.open[-1]:  # `_enter` replaced this element with its content
            return
        if token.tag in self._open_spans:
            self._open_spans.remove(token.tag)
        siblings = self.open[-1]["children"]
        if token.tag == "a":
            siblings.append(self._link(element["href"], text_in(element)))
        elif token.tag == "p":
            _strip_breaks(element["children"])
            if element["children"]:  # an empty paragraph is dropped
                siblings.append(element)
        else:
            siblings.append(element)

    def _leaves(self, token: Token) -> Iterator[MarkdownNode]:
        """Yield the nodes for a token that neither opens nor closes an element."""
        content = _CONTROL.sub("\ufffd", token.content)  # entities can encode control characters
        match token.type:
            case "fence" | "code_block":
                language = token.info.strip() if token.info.strip() in _LANGUAGES else ""
                yield MarkdownElement(tag="pre", children=[content.removesuffix("\n")], language=language)
            case "code_inline":
                yield MarkdownElement(tag="code", children=[content])
            case "softbreak" | "hardbreak" | "hr":  # both kinds of break have the tag `br`
                yield MarkdownElement(tag=token.tag, children=[])
            case "image":
                yield self._link(str(token.attrs["src"]), content.replace("\n", " ") or "image")
            case "text":
                yield from self._text(content)
            case _:
                yield content.replace("\n", " ")

    def _text(self, text: str) -> Iterator[MarkdownNode]:
        """Yield the nodes for plain text, in which bare URLs become links and common HTML tags are dropped."""
        done = 0
        for found in _IN_TEXT.finditer(text):
            if found.start() > done:
                yield text[done : found.start()]
            done = found.end()
            if found["cell"]:
                yield " "
            elif found["br"]:
                yield MarkdownElement(tag="br", children=[])
            elif url := found["url"]:
                yield self._link(self._parser.normalizeLink(url), url)
        if done < len(text):
            yield text[done:]

    def _link(self, url: str, text: str) -> MarkdownNode:
        """Return a link, or only its text if the URL is unsafe or the budget for URLs is used up."""
        self._url_chars_left -= len(url)
        if self._url_chars_left < 0 or not _SAFE_URL.fullmatch(url):
            return text
        return MarkdownElement(tag="a", children=[text.strip() or url], href=url)


def _has_few_table_cells(text: str) -> bool:
    """Return whether tables are safe to parse, even if every line were a row of the widest table in `text`."""
    columns = max((row.count("|") for row in _DELIMITER_ROW.findall(text)), default=0)
    possible_cells = columns * text.count("\n")
    return possible_cells <= _CELLS_PER_CHAR_MAX * len(text)


def _strip_breaks(nodes: list[MarkdownNode]) -> None:
    """Remove the empty lines that dropped HTML tags leave in a paragraph."""
    kept: list[MarkdownNode] = []
    for node in nodes:
        follows_content = bool(kept) and not _is_break(kept[-1])
        if not _is_break(node) or follows_content:
            kept.append(node)
    if kept and _is_break(kept[-1]):
        kept.pop()
    nodes[:] = kept


def _is_break(node: MarkdownNode) -> bool:
    return not isinstance(node, str) and node["tag"] == "br"


def _blocks(nodes: Sequence[MarkdownNode]) -> str:
    return "\n\n".join(filter(None, map(_block, elements_in(nodes))))


def _block(element: MarkdownElement) -> str:  # noqa: PLR0911 - one branch per element
    children = element["children"]
    match element["tag"]:
        case "p":
            return _paragraph(children)
        case "pre":
            code = _inert_code(text_in(element))
            fence = _backticks_around(code, 3)
            return f"{fence}{element['language']}\n{code}\n{fence}"
        case "blockquote":
            return "> " + _blocks(children).replace("\n", "\n> ")
        case "ul" | "ol":
            # Markdown allows nine digits in an item's number. Starting at 10**8 at most leaves room for later items.
            first = min(element.get("start", 1), 10**8)
            items = enumerate(elements_in(children), first)
            return "\n".join(_item(item, f"{at}. " if element["tag"] == "ol" else "- ") for at, item in items)
        case "table":
            return _table(children)
        case "hr":
            return "___"
        case heading:  # "h1" to "h6"
            level = int(heading[1])
            return f"{'#' * level} {_one_line(element)}"


def _paragraph(nodes: Sequence[MarkdownNode]) -> str:
    """Write a paragraph in which no line can start another block, or a command such as `/merge`."""
    lines = filter(None, map(str.strip, _inline(nodes).split("\n")))
    escaped = (_STARTS_BLOCK.sub(r"\1\\", line) for line in lines)  # puts a backslash after the match
    inert = (_JOINER + line if line.startswith("/") else line for line in escaped)
    return "  \n".join(inert)  # two trailing spaces are a hard line break


def _table(rows: Sequence[MarkdownNode]) -> str:
    header, *body = (elements_in(row["children"]) for row in elements_in(rows))
    header_cells = [_one_line(cell) for cell in header]
    delimiters = [_ALIGNMENTS.get(cell.get("align", ""), "---") for cell in header]
    body_cells = [[_one_line(cell) for cell in row] for row in body]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (header_cells, delimiters, *body_cells))


def _item(item: MarkdownElement, marker: str) -> str:
    """Write a list item, with its later lines indented below the first. An empty item gets an invisible character."""
    content = _blocks(item["children"]) or _JOINER
    indent = " " * len(marker)
    return marker + content.replace("\n", "\n" + indent)


def _one_line(element: MarkdownElement) -> str:
    return _inline(element["children"]).replace("\n", " ").strip()


def _inline(nodes: Sequence[MarkdownNode]) -> str:
    pieces = [""]  # so that the first piece has a predecessor
    for piece in filter(None, map(_span, _with_joined_text(nodes))):
        # Keep equal markers apart. For example, `*a*` directly followed by `*b*` would contain the marker `**`.
        if piece[0] in "`*~" and pieces[-1].endswith(piece[0]):
            pieces.append(" ")
        pieces.append(piece)
    return "".join(pieces)


def _with_joined_text(nodes: Sequence[MarkdownNode]) -> Iterator[MarkdownNode]:
    """Merge adjacent strings, so that escaping also finds a pattern that is split across them."""
    for is_text, group in groupby(nodes, key=lambda node: isinstance(node, str)):
        run = list(group)
        if is_text:
            yield "".join(map(text_in, run))
        else:
            yield from run


def _span(node: MarkdownNode) -> str:
    """Write text or an inline element as inert Markdown."""
    if isinstance(node, str):
        text = _REFERENCE.sub(rf"\1{_JOINER}", node)
        text = _ISSUE_URL.sub(rf"/\1{_JOINER}\2", text)
        return _SYNTAX.sub(r"\\\g<0>", text)  # puts a backslash before each match
    match node["tag"]:
        case "br":
            return "\n"
        case "a":
            return _link_span(text_in(node), node["href"])
        case "code":
            code = text_in(node)
            if "|" in code or not code.strip():  # parsers disagree on `|` in code in tables
                return _span(code)
            return inert_code_span(code)
        case emphasis:
            return _emphasized(_inline(node["children"]), _MARKERS[emphasis])


def _emphasized(inner: str, marker: str) -> str:
    """Put a `marker` such as `**` around `inner`.

    Markdown ignores the markers in `** a **`, so outer whitespace is moved outside of them. It may also ignore a
    marker next to punctuation, so `_JOINER` is put between the two.
    """
    if not inner.strip():
        return inner
    space_before, text, space_after = inner.partition(inner.strip())
    opening = marker if text[0].isalnum() else marker + _JOINER
    closing = marker if text[-1].isalnum() else _JOINER + marker
    return f"{space_before}{opening}{text}{closing}{space_after}"


def _link_span(label: str, href: str) -> str:
    """Write a link. The URL of an issue is written as code instead, so that the provider records no reference."""
    url = re.sub(r"[@|\\<>`$]", lambda found: f"%{ord(found[0]):02X}", href)  # percent-encodes these characters
    if _ISSUE_URL.search(unquote(href)):
        return f"`{url}`" if label == href else f"{_span(label)} (`{url}`)"
    return f"[{_span(label)}](<{url.replace('&', '&amp;')}>)"


def _inert_code(code: str) -> str:
    """Hide mentions and commands in code. Providers ignore them there, but bots search the raw text of a comment."""
    return _ACTIVE_IN_CODE.sub(rf"\1{_JOINER}", code)


def _backticks_around(code: str, least: int) -> str:
    """Return a delimiter of at least `least` backticks that is longer than any run of backticks in `code`."""
    return "`" * max([least, *(len(run) + 1 for run in re.findall("`+", code))])
