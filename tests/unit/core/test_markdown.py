"""Tests that untrusted Markdown stays harmless: as a tree for the console, and as text for a Git provider."""

import json
import random
import re
from collections.abc import Iterator, Sequence

import pytest
from markdown_it import MarkdownIt
from markdown_it.token import Token

from pistage.core.markdown import MarkdownElement, MarkdownNode, elements_in, inert_markdown, parse_markdown, text_in

JOINER = "\u2060"
PROVIDER = MarkdownIt("commonmark", {"html": True, "maxNesting": 100}).enable(["table", "strikethrough"])
PROVIDER.validateLink = lambda url: True
TAGS = {
    *re.findall(r"\w+", "p blockquote ul ol li table tr th td strong em s a code pre br hr"),
    *(f"h{n}" for n in range(1, 7)),
}
PIECES = (
    *"`*_\\|[]()!<>#@&/-+=:$",
    *("``", "```", "````", "~~~", "~~", "**", "__", "1.", "7)", "999999999.", "---", "___", "word", "other"),
    *("\n", "\n", "\n", "\n\n", "\n\n", " ", " ", "  ", "    ", "\t", "\r", "\r\n", "> ", "- ", "1. ", "# ", "\u00a0"),
    *("@ada", "&#64;ada", "\\@ada", "#12", "!12", "GH-12", "o/r#12", "~bug", "%1", "&12", "/close", "&#47;close"),
    *("&#10;", "&#13;", "&#27;", "&#32;", "&lt;b&gt;", "&#96;", "\x1b[2J", "\x00", "\x9b", "\u202e", "\u2028"),
    *("<img src=x>", "<script>", "<!--", "-->", "<details>", "</summary>", "<br>", "<b>", "<?", "<pre>", "</td>"),
    *("![alt](http://h/i.png)", "![", "](http://h/a|b)", "[x](javascript:alert(1))", "[r]", "\n\n[r]: http://h/@ada\n"),
    *("<http://h/`>", "https://h/@ada#1", "<a@b.c>", "[x](//h)", "[x](data:image/png;base64,AA)", "www.h.org/@ada"),
    *("\n\n| a | b |\n|--|-:|\n| ", "\n```mermaid\n", "\n```suggestion\n", "`a|b`", "`\\|<i>`", "[^1]", "[[_TOC_]]"),
)


def tokens_in(tokens: Sequence[Token]) -> Iterator[Token]:
    for token in tokens:
        yield token
        yield from tokens_in(token.children or ())


def all_elements(nodes: Sequence[MarkdownNode]) -> Iterator[MarkdownElement]:
    for element in elements_in(nodes):
        yield element
        yield from all_elements(element["children"])


def assert_inert(text: str) -> None:
    """Parse the result as a provider would, with HTML and every URL allowed, and look for anything active."""
    inert, references = inert_markdown(text), dict[str, object]()
    tokens = PROVIDER.parse(f"{inert}\n\nthe end", references)
    assert [(one.type, one.level) for one in tokens[-3:-1]] == [("paragraph_open", 0), ("inline", 1)]
    assert tokens[-2].content == "the end"
    assert not references
    for token in tokens_in(tokens):
        assert token.type not in {"html_block", "html_inline", "image"}
        assert token.type != "link_open" or re.match("https?://|mailto:", str(token.attrs["href"]), re.IGNORECASE)
        assert token.type != "fence" or token.info not in {"mermaid", "suggestion"}
        assert token.type != "text" or not re.search(r"@\w|[#!~%&$]\w|GH-\d", token.content)
    assert not re.search(r"(?m)^\s*/[a-z]+(\s|$)|(?<![A-Za-z0-9])@\w|[\x00-\x08\x0b-\x1f\x7f-\x9f\u202e]", inert)
    tree = parse_markdown(text)
    for element in all_elements(tree):
        assert element["tag"] in TAGS
        assert re.match("https?://|mailto:", element.get("href", "mailto:"), re.IGNORECASE)
    shown = "".join(one.content for one in tokens_in(tokens[:-3]) if one.type != "inline")
    assert re.findall("[a-z]", shown) == re.findall("[a-z]", "".join(map(text_in, tree)))


@pytest.mark.parametrize("seed", range(4))
def test_generated_documents_become_inert_and_keep_their_text(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(150):
        assert_inert("".join(rng.choices(PIECES, k=rng.randint(1, 40))))


@pytest.mark.parametrize(
    "text",
    [
        "```\nnever closed",
        "<!-- never closed",
        "`a`<b>`<img src=x>`",
        "~~~~nested~~ twice~~",
        "&~~:~~`a|b`",
        "x ~~a<br>~~<b>~~b~~",
        "[`]: x`](http://h)",
        "-\n  -\n    -",
        "| a |\n|-|\n| `x\\\\|<img src=x>` |",
        "```\n/close\n @ada\n```",
    ],
)
def test_documents_that_try_to_break_out_become_inert(text: str) -> None:
    assert_inert(text)


def test_ordinary_markdown_is_unchanged() -> None:
    text = (
        "## Plan\n\n**3** to add, *none* to ~~destroy~~: [details](<https://example.com/a>)\n\n"
        "| name | size |\n| --- | --: |\n| `app` | 12 MB |\n\n- one\n- two\n\n> 3. third\n\n```diff\n+ /bin/a\n```"
    )
    assert inert_markdown(text) == text


def test_mentions_references_and_commands_look_the_same() -> None:
    assert inert_markdown("/merge @ada GH-1") == f"{JOINER}/merge @{JOINER}ada GH-{JOINER}1"


def test_details_and_html_tables_stay_readable_and_other_html_stays_text() -> None:
    text = "<details>\n<summary>Plan</summary>\n<tr><td>a</td><td>b</td></tr>\n\n<svg x=1>\n\n</details>"
    assert inert_markdown(text) == "Plan  \na b\n\n\\<svg x=1\\>"


def test_an_image_becomes_a_link_and_an_unsafe_link_becomes_text() -> None:
    [paragraph] = elements_in(parse_markdown("![chart](https://h/c.png) [file](/etc/passwd) http://h/a."))
    assert paragraph["children"] == [
        {"tag": "a", "children": ["chart"], "href": "https://h/c.png"},
        *(" ", "file", " "),
        {"tag": "a", "children": ["http://h/a"], "href": "http://h/a"},
        ".",
    ]


@pytest.mark.parametrize(
    "text",
    [
        ("|a" * 250 + "\n" + "|-" * 250 + "\n" + "x\n" * 250 + "\n") * 4,
        f"[r]: http://h/{'x' * 4000}\n\n" + "[r] " * 1000,
        "*a **b " * 1000 + "c" + "** d*" * 1000,
        "> " * 3000 + "deep",
    ],
    ids=["short rows", "references", "emphasis", "quotes"],
)
def test_the_tree_is_proportional_to_the_text(text: str) -> None:
    assert len(json.dumps(parse_markdown(text))) < 50 * len(text)
    assert len(inert_markdown(text)) < 50 * len(text)


def test_links_to_issues_become_code() -> None:
    text = "https://git/a/b/pull/1 and [this](https://git/a/b/%69ssues/2)"
    assert inert_markdown(text) == "`https://git/a/b/pull/1` and this (`https://git/a/b/%69ssues/2`)"
    assert inert_markdown("`| http://git/a/b/issues/2`") == rf"\| http\://git/a/b/issues{JOINER}/2"
