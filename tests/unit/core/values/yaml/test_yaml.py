"""Tests of the types of YAML scalars, and of the size limits for documents."""

import pytest
import yaml

from pistage.core.definition.document.findings import LintReport
from pistage.core.definition.source.loading import read_document
from pistage.core.values.documents import read_tree
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, UnreadableError
from pistage.core.values.scalars import ScalarKind, number_of
from pistage.core.values.yaml.reader import read_yaml
from pistage.predefined import predefined_actions
from tests.support.core.definition.documents import only_step, plan_of, refused, sound


def scalar(text: str) -> ScalarNode:
    root = read_yaml(f"a: {text}\n").root
    assert isinstance(root, MapNode)
    node = root.entries["a"]
    assert isinstance(node, ScalarNode)
    return node


@pytest.mark.parametrize(
    "text",
    [
        "on",
        "yes",
        "no",
        "off",
        "On",
        "y",
        "12:30:00",
        "22:22",
        "2024-01-01",
        "0755",
        "-012",
        "1_000",
        "0b1",
        "1e",
        "0o8",
        "'5'",
        '"true"',
        "0x",
        ".",
        "-",
        "=",
        "1.2.3",
        "+.inf.",
        "nan",
        "inf",
        "9" * 65,
        "truE",
    ],
)
def test_ambiguous_scalars_are_strings(text: str) -> None:
    node = scalar(text) if text not in ("-",) else scalar("'-'")
    assert node.kind is ScalarKind.TEXT
    assert node.text == text.strip("'\"")


@pytest.mark.parametrize(
    ("text", "kind", "value"),
    [
        ("0", ScalarKind.INTEGER, 0),
        ("-17", ScalarKind.INTEGER, -17),
        ("+5", ScalarKind.INTEGER, 5),
        ("0o14", ScalarKind.INTEGER, 12),
        ("0x1F", ScalarKind.INTEGER, 31),
        ("1.50", ScalarKind.FLOAT, 1.5),
        (".5", ScalarKind.FLOAT, 0.5),
        ("5.", ScalarKind.FLOAT, 5.0),
        ("1e3", ScalarKind.FLOAT, 1000.0),
        ("-.inf", ScalarKind.FLOAT, float("-inf")),
        (".INF", ScalarKind.FLOAT, float("inf")),
    ],
)
def test_numbers_keep_their_spelling(text: str, kind: ScalarKind, value: float) -> None:
    node = scalar(text)
    assert (node.kind, node.text, number_of(node.text)) == (kind, text, value)


def test_nan_is_a_number() -> None:
    assert number_of(scalar(".nan").text) != number_of(scalar(".NaN").text)


@pytest.mark.parametrize("text", ["true", "True", "TRUE", "false", "False", "FALSE"])
def test_only_true_and_false_are_booleans(text: str) -> None:
    assert scalar(text).kind is ScalarKind.BOOLEAN


@pytest.mark.parametrize("text", ["null", "Null", "NULL", "~", ""])
def test_null_has_several_spellings(text: str) -> None:
    assert scalar(text).kind is ScalarKind.NULL


def test_on_is_a_key_like_any_other() -> None:
    step = only_step("name: a\nimage: alpine\nrun: x\non: {retry: 2}\n")
    assert step.retries == 2


def test_deeply_nested_brackets_are_refused_without_recursion() -> None:
    for bracket in ("[", "{", "[{a: ", "- ", "? ", "{{", "[["):
        (finding,) = refused(bracket * (25_000 // len(bracket)))
        assert finding["severity"] == "error"


def test_a_document_has_at_most_64_levels() -> None:
    assert read_yaml("[" * 64 + "]" * 64).root is not None
    with pytest.raises(UnreadableError, match="deeper than 64 levels"):
        read_yaml("[" * 65 + "]" * 65)


def test_a_document_has_at_most_40_000_nodes() -> None:
    assert read_yaml("[" + "1," * 39_999 + "]").root is not None
    with pytest.raises(UnreadableError, match="more than 40000"):
        read_yaml("[" + "1," * 40_000 + "]")


def test_a_document_above_a_mebibyte_is_refused_unread() -> None:
    (finding,) = refused("name: a\nimage: alpine\nrun: '" + "x" * 2**20 + "'\n")
    assert finding["code"] == "too-large"


def test_an_alias_counts_as_if_it_were_written_out() -> None:
    bomb = "a: &a [x, x]\n" + "".join(f"a{n}: &a [*a, *a]\n" for n in range(20))
    (finding,) = refused(bomb)
    assert (finding["code"], finding["line"]) == ("too-many-nodes", 14)
    long = f"a: &a {'x' * 2**16}\n" + "".join(f"{n}: *a\n" for n in range(17))
    (finding,) = refused(long)
    assert (finding["code"], finding["line"]) == ("too-large", 18)
    deep = "a: &a [x]\n" + "".join(f"a{n}: &a [*a]\n" for n in range(80))
    (finding,) = refused(deep)
    assert finding["code"] == "too-deep"


def test_a_byte_order_mark_and_windows_line_ends_are_accepted() -> None:
    text = "\ufeffname: a\r\nimage: alpine\r\nrun: |\r\n  one\r\n  two\r\n"
    assert only_step(text).script == "one\ntwo\n"
    assert plan_of(text.encode("utf-8")) == plan_of(text)


def test_every_node_has_its_line_column_and_path() -> None:
    root = read_yaml("name: a\nuses:\n  my group:\n    - run: x\n      with: {a-b: [1, 2]}\n").root
    assert isinstance(root, MapNode)
    places = {}
    pending: list[Node] = [root]
    while pending:
        node = pending.pop()
        places[str(node.path)] = (node.line, node.column)
        pending += node.entries.values() if isinstance(node, MapNode) else ()
        pending += node.items if isinstance(node, ListNode) else ()
    assert places == {
        "": (1, 1),
        "name": (1, 7),
        "uses": (3, 3),
        'uses["my group"]': (4, 5),
        'uses["my group"][0]': (4, 7),
        'uses["my group"][0].run': (4, 12),
        'uses["my group"][0].with': (5, 13),
        'uses["my group"][0].with.a-b': (5, 19),
        'uses["my group"][0].with.a-b[0]': (5, 20),
        'uses["my group"][0].with.a-b[1]': (5, 23),
    }


SOUND = [*sound().values(), *predefined_actions().values()]


@pytest.mark.parametrize("number", range(len(SOUND)))
def test_valid_documents_are_read_as_pyyaml_reads_them(number: int) -> None:
    read = read_tree(SOUND[number])
    assert texts(read.root) == yaml.load(read.normalised or SOUND[number], Loader=yaml.BaseLoader)


def texts(node: Node | None) -> object:
    match node:
        case ListNode():
            return [texts(item) for item in node.items]
        case MapNode():
            return {key: texts(item) for key, item in node.entries.items()}
        case _:
            return "" if node is None else node.text


def test_a_valid_document_is_never_repaired() -> None:
    for text in SOUND:
        report = LintReport()
        document = read_document(text, report)
        assert document is not None
        assert (document.normalised is None) == (not report.findings)
