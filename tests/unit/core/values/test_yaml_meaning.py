"""Tests of the YAML 1.2 reader: the meaning of each notation, anchors and aliases, and errors for common mistakes."""

import pytest

from pistage.core import limits
from pistage.core.values.documents import read_tree
from pistage.core.values.nodes import ListNode, MapNode, Node, UnreadableError


def loaded(text: str) -> object:
    return _texts(read_tree(text).root)


def _texts(node: Node | None) -> object:
    match node:
        case ListNode():
            return [_texts(item) for item in node.items]
        case MapNode():
            return {key: _texts(item) for key, item in node.entries.items()}
        case _:
            return None if node is None else node.text


@pytest.mark.parametrize(
    ("text", "meaning"),
    [
        ("a: one\n  two\n\n  three", "one two\nthree"),
        ("a: 'one\n  two\n\n  it''s'", "one two\nit's"),
        ('a: "one\\\n   \\ two\\tthree \\u00e9 \\x41"', "one two\tthree é A"),
        ('a: "\\ud83d\\ude80"', "🚀"),
        ("a: |\n  one\n   two\n\n", "one\n two\n"),
        ("a: |-\n  one\n\n", "one"),
        ("a: |+\n  one\n\n", "one\n\n"),
        ("a: |2\n    one\n", "  one\n"),
        ("a: |\n  one", "one"),
        ("a: >\n  one\n  two\n\n  three\n    four\n  five\n", "one two\nthree\n  four\nfive\n"),
        ("a: |\n  \techo one\n  echo two\n", "\techo one\necho two\n"),
        ("a: |\n  one\u2028two\n", "one\u2028two\n"),
        ("a: b#c # d", "b#c"),
        ("a: http://b:80/?c", "http://b:80/?c"),
        ("a: -1", "-1"),
        ("a: [b, ?c, :d, -e, 'f', {g: h}, i: j]", ["b", "?c", ":d", "-e", "f", {"g": "h"}, {"i": "j"}]),
        ("a: [\n  b,\n  c\n]", ["b", "c"]),
        ('a: {"b":1, c, d: , e:f}', {"b": "1", "c": "", "d": "", "e:f": ""}),
        ("a:\n- b\n- - c\n  - d: e\n    f: g\n-\n  h\n", ["b", ["c", {"d": "e", "f": "g"}], "h"]),
        ("? a\n: - b\n  - c\n", ["b", "c"]),
        ('"a" : b', "b"),
        ("a:\n  # a comment\n\t\n  b: c\n", {"b": "c"}),
        ("%YAML 1.2\n---\na: b\n...\n", "b"),
        ("# was:\u2028a: c\na: b\n", "b"),
        ("a: b\u00a0\n", "b"),
    ],
)
def test_values_of_all_kinds_are_read_after_a_key(text: str, meaning: object) -> None:
    assert loaded(text) == {"a": meaning}


@pytest.mark.parametrize(
    ("text", "message", "place"),
    [
        ("“a”: b", "this key is in typographic quotes (“)", (1, 1)),
        ("a: b\nrun:make", "a space is missing after 'run:'", (2, 5)),
        ("run:make\na: b", "a space is missing after 'run:'", (1, 5)),
        ("name Build\na: b", "expected ':' after a key", (1, 1)),
        ("a: b\nrun = make", "expected ':', found '='", (2, 5)),
        ("a: b\nrun：make", "expected ':', found '：' (U+FF1A)", (2, 4)),
        ("a:\n  – b: c", "expected '-', found '–' (U+2013)", (2, 3)),
        ('run: "$HOME/a" --fast', "unexpected text after the closing quotes", (1, 16)),
        ("run: [ -f a ] && make", "unexpected text after the closing ']'", (1, 15)),
        ("cron: */5 * * * *", "an unquoted value cannot start with '*'", (1, 7)),
        ("a: {b: 1 c: 2}", "a ',' is missing before this key", (1, 11)),
        ('a: ["b" "c"]', "a ',' is missing before this value", (1, 9)),
        ("a: [b, c", "expected ',' or ']' in the brackets opened on line 1", (1, 9)),
        ("a: 'b\nc: d", "the quoted string that starts on line 1 is not closed", (1, 4)),
        ('a: "C:\\Users"', "'\\U' is not a valid escape in double quotes", (1, 4)),
        ("a: - b", "a list must start on the line below its key", (1, 4)),
        ("a: > b", "unexpected text after '>'", (1, 6)),
        ("a: |\n    b\n  c\n", "this line is indented less than the block that starts on line 2", (3, 3)),
        ("a: b\n- c", "found a list item among the keys", (2, 1)),
        ("a: b: c", "unexpected ':': it would start a new key", (1, 5)),
        ("a:\n\tb: c", "tabs are not allowed in indentation", (2, 1)),
    ],
)
def test_typical_mistakes_in_yaml_are_explained(text: str, message: str, place: tuple[int, int]) -> None:
    with pytest.raises(UnreadableError) as caught:
        read_tree(text)
    assert message in caught.value.message
    assert caught.value.hint
    assert (caught.value.at.line, caught.value.at.column) == place


def test_no_break_spaces_in_indentation_are_read_as_spaces() -> None:
    text = "a:\n\u00a0 b:\u00a0|\n\u00a0 \u00a0 make\u00a01\n\u00a0 d:\n  -\u00a0c\n"
    read = read_tree(text)
    assert _texts(read.root) == {"a": {"b": "make\u00a01\n", "d": ["c"]}}
    (remark,) = read.remarks
    assert (remark.place.line, remark.place.column) == (2, 1)
    assert remark.message == "expected a space, found a no-break space (U+00A0); treated as a space"
    assert read.normalised == "a:\n  b: |\n    make\u00a01\n  d:\n  - c\n"


@pytest.mark.parametrize("text", ["```yaml\na: b\n```\n", "\n```\na: b\n```", '```json\n{"a": "b"}\n```\n'])
def test_a_markdown_fence_around_a_document_is_ignored(text: str) -> None:
    read = read_tree(text)
    assert _texts(read.root) == {"a": "b"}
    assert isinstance(read.root, MapNode)
    assert read.root.line == text.split("```", maxsplit=1)[0].count("\n") + 2


def test_a_missing_blank_in_a_flow_mapping_gets_a_warning() -> None:
    read = read_tree("a: {b:1, http://c, 'd:2'}")
    assert [(one.code, one.place.column) for one in read.remarks] == [("missing-blank", 5)]


def test_json_with_comments_extra_commas_and_odd_blanks_is_read() -> None:
    text = '// from the old server\n{"a": [1, /* two */ 2,],\u00a0"b": "//",}\n'
    assert loaded(text) == {"a": ["1", "2"], "b": "//"}


@pytest.mark.parametrize(
    ("text", "message"),
    [('{"a": “b”}', "“ (U+201C), a typographic quote"), ('{"a": "b\nc": "d"}', "the end of the line")],
)
def test_errors_in_json_name_the_unexpected_character(text: str, message: str) -> None:
    with pytest.raises(UnreadableError, match="not valid JSON") as caught:
        read_tree(text)
    assert message in caught.value.message


def test_reading_takes_linear_time() -> None:
    """No regex backtracks, so the cost of a syntax error grows no faster than the input."""
    for slip in (
        'a: "' + "\\\\" * 50_000,
        "a: " + "b:" * 50_000 + ": c",
        "a: [" + "b " * 50_000,
        "a: '" + "''" * 50_000,
    ):
        with pytest.raises(UnreadableError):
            read_tree(slip)


@pytest.mark.parametrize(
    ("text", "meaning"),
    [
        ("a: &x b\nc: *x # again\n", {"a": "b", "c": "b"}),
        ("a: &x\n  - b\nc: [*x, d]\n", {"a": ["b"], "c": [["b"], "d"]}),
        ("- &x\n  a: b\n- *x\n", [{"a": "b"}, {"a": "b"}]),
        ("a: &x |\n  one\n  two\nb: *x\n", {"a": "one\ntwo\n", "b": "one\ntwo\n"}),
        ("a: [&x b, {c: *x}]\n", {"a": ["b", {"c": "b"}]}),
        ("a:\n  &x\n  b: c\nd: *x\n", {"a": {"b": "c"}, "d": {"b": "c"}}),
        ("a: # note\n    &x # note\n  - b\nc: *x\n", {"a": ["b"], "c": ["b"]}),
        ("a:\n  &x\n- b\nc: *x\n", {"a": ["b"], "c": ["b"]}),
        ("a:\n  &x [b]\nc:\n  &y d\ne: [*x, *y]\n", {"a": ["b"], "c": "d", "e": [["b"], "d"]}),
        ("a:\n  &x |\n  b\nc: *x\n", {"a": "b\n", "c": "b\n"}),
        ("-\n  &x\n  a: b\n- *x\n", [{"a": "b"}, {"a": "b"}]),
        ("a: &x 1\nb: &x 2\nc: *x\n", {"a": "1", "b": "2", "c": "2"}),
        ("a: &x {b: 1, c: 2}\nd:\n  c: 3\n  <<: *x\n", {"a": {"b": "1", "c": "2"}, "d": {"c": "3", "b": "1"}}),
        ("a: {<<: [{b: 1}, {b: 2, c: 3}]}\n", {"a": {"b": "1", "c": "3"}}),
    ],
)
def test_alias_resolves_to_its_anchor(text: str, meaning: object) -> None:
    assert loaded(text) == meaning


def test_merged_entries_come_before_own_entries() -> None:
    merged = loaded("a: &x {b: 1, c: 2}\nd: {e: 4, c: 3, <<: *x}\n")["d"]
    assert list(merged.items()) == [("b", "1"), ("e", "4"), ("c", "3")]


def test_the_keys_that_an_alias_repeats_count_towards_the_limit() -> None:
    text = f"a: &x {{{'k' * 1000}: 1}}\nb: [{', '.join(['*x'] * (limits.DOCUMENT_BYTES_MAX // 1000))}]\n"
    with pytest.raises(UnreadableError, match="expand to more than"):
        read_tree(text)


@pytest.mark.parametrize(
    ("text", "message", "place"),
    [
        ("a: *x\n", "the anchor '&x' is not defined above", (1, 4)),
        ("a: &x\n  b: *x\n", "the anchor '&x' is not defined above", (2, 6)),
        ("- &x a: b\n", "'&x' would apply only to the key after it", (1, 3)),
        ("a: &x &y b\n", "only one anchor", (1, 7)),
        ("- &x &y b\n", "only one anchor", (1, 6)),
        ("a: [&x\n  &y b]\n", "only one anchor", (2, 3)),
        ("a: &x\n  &y b\n", "only one anchor", (2, 3)),
        ("-\n  &x\n  &y b\n", "only one anchor", (3, 3)),
        ("a:\n  &x b: c\n", "anchors ('&x') are not supported here", (2, 3)),
        ("a: {<<: b}\n", "'<<' takes a mapping", (1, 5)),
        ("a: &x b\n*x : c\n", "aliases ('*x') are not supported here", (2, 1)),
        ("&x\na: b\n", "anchors ('&x') are not supported here", (1, 1)),
    ],
)
def test_a_wrong_anchor_or_alias_is_explained(text: str, message: str, place: tuple[int, int]) -> None:
    with pytest.raises(UnreadableError) as caught:
        read_tree(text)
    assert message in caught.value.message
    assert (caught.value.at.line, caught.value.at.column) == place
