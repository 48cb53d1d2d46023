"""Loading of a pipeline file's YAML or JSON into a tree of nodes, with warnings about any repairs."""

from __future__ import annotations

from collections.abc import Callable

from pistage.core import limits
from pistage.core.definition.document.findings import PORTING_FINDINGS_MAX, DocumentReport, LintReport
from pistage.core.definition.document.source_text import SourceText
from pistage.core.definition.other_tools.documents import file_of_another_tool, tool_of
from pistage.core.repositories.commits import UNREADABLE
from pistage.core.values.documents import read_tree
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, SourcePosition, UnreadableError, shortened
from pistage.core.values.text import NoTextError, decode_text, with_newlines
from pistage.core.values.yaml.reader import YamlText, read_all_yaml
from pistage.value import Frozen

#: `read_tree`, or a caching wrapper around it.
TreeReader = Callable[[str], YamlText]
#: The error codes of YAML features that Pistage rejects, but that other CI tools accept.
_READ_BY_OTHERS = frozenset({"tag", "merge-key", "repeated-key", "several-documents"})


class Document(Frozen, kw_only=False):
    """A successfully parsed pipeline file.

    `normalised` is its source after repairs, or None if it needed none. `others` holds any further YAML documents,
    which only files of other tools can have.
    """

    root: MapNode
    normalised: str | None = None
    others: tuple[MapNode, ...] = ()


def read_document(
    text: str | bytes,
    lint_report: LintReport,
    action: str | None = None,
    *,
    bytes_max: int = limits.DOCUMENT_BYTES_MAX,
    may_be_foreign: bool = False,
    parse: TreeReader = read_tree,
) -> Document | None:
    """Parse a pipeline file, and report repairs as warnings. Report an error and return None if it cannot be parsed.

    `action` names the called action or file that `text` belongs to. It is None for the file that the user submitted.
    With `may_be_foreign`, another tool's pipeline is returned even if it uses YAML features that Pistage rejects.
    """
    report = lint_report.for_document(action)
    try:
        source = _source_of(text, bytes_max)
    except UnreadableError as error:
        report.error(error.at, error.code, error.message, error.hint)
        return None
    try:
        tree = parse(source)
        root = _root_mapping(tree.root)
    except UnreadableError as error:
        if may_be_foreign and error.code in _READ_BY_OTHERS and (foreign := _read_foreign(source, report)):
            return foreign
        # If the user submitted another type of file, saying so is more helpful than the parser's error.
        wrong_type = _file_type_error(source, error.at) if action is None else None
        reported = error if wrong_type is None else wrong_type
        report.error(reported.at, reported.code, reported.message, reported.hint)
        return None
    lint_report.sources[action] = SourceText(source, root)
    for remark in tree.remarks:
        if remark.is_misread:
            report.slip(remark.place, remark.code, remark.message, remark.hint, effect="")
        else:
            report.warn(remark.place, remark.code, remark.message, remark.hint)
    return Document(root, tree.normalised)


def _source_of(text: str | bytes, bytes_max: int) -> str:
    """Return the file's text. Raise UnreadableError if it is too large, is not text, or could not be read."""
    source = _decoded(text, bytes_max)
    # If a file of a commit could not be read, its text is replaced by the marker `UNREADABLE` and the reason.
    if source.startswith(UNREADABLE):
        raise UnreadableError("unreadable", shortened(source.removeprefix(UNREADABLE), 200), "", SourcePosition())
    return source


def _file_type_error(text: str, at: SourcePosition) -> UnreadableError | None:
    """Return an error if `text` is recognized as another type of file, such as a Dockerfile."""
    recognized = file_of_another_tool(text)
    if recognized is None:
        return None
    file_type, hint = recognized
    return UnreadableError("not-a-definition", f"this is {file_type}, not a pipeline file", hint, at)


def _read_foreign(text: str, report: DocumentReport) -> Document | None:
    """Parse another tool's pipeline, and report the YAML features that Pistage rejects. Return None for other files."""
    try:
        nodes, faults = read_all_yaml(with_newlines(text.removeprefix("\ufeff")))
    except UnreadableError:
        return None
    roots = [node for node in nodes if isinstance(node, MapNode)]
    if not faults or not any(map(tool_of, roots)):
        return None
    # Raise the limit, because another tool's file has a finding on nearly every line.
    report.lint_report.findings_max = PORTING_FINDINGS_MAX
    for fault in faults:
        report.error(fault.at, fault.code, fault.message, fault.hint)
    return Document(roots[0], others=tuple(roots[1:]))


def _decoded(text: str | bytes, bytes_max: int) -> str:
    size = len(text) if isinstance(text, bytes) else len(text.encode("utf-8", "surrogatepass"))
    if size > bytes_max:
        raise UnreadableError(
            "too-large",
            f"the file has {size} bytes; the limit is {bytes_max}",
            "split it into actions, and keep data in files",
            SourcePosition(),
        )
    if isinstance(text, str):
        return text
    try:
        return decode_text(text)
    except NoTextError as error:
        at = SourcePosition(line=error.line, column=error.column)
        raise UnreadableError("bad-encoding", f"the file {error.message}", error.hint, at) from None


def _root_mapping(node: Node | None) -> MapNode:
    if isinstance(node, MapNode) and node.entries:
        return node
    if node is None or isinstance(node, MapNode) or (isinstance(node, ScalarNode) and not node.text):
        raise UnreadableError(
            "empty", "the file is empty", "a pipeline file has at least 'name' and 'run'", SourcePosition()
        )
    actual = "a list" if isinstance(node, ListNode) else "a string"
    raise UnreadableError(
        "not-a-mapping",
        f"a pipeline file must be a mapping, not {actual}",
        "start it with 'name: …'",
        SourcePosition(line=node.line),
    )
