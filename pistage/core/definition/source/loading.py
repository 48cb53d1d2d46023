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
        written = _text_in(text, bytes_max)
        # If a file of a commit could not be read, its text is replaced by the marker `UNREADABLE` and the reason.
        if written.startswith(UNREADABLE):
            raise UnreadableError("unreadable", shortened(written.removeprefix(UNREADABLE), 200), "", SourcePosition())
        try:
            read = parse(written)
            document = Document(_root(read.root), read.normalised)
        except UnreadableError as error:
            # The text may belong to another tool. Then return its pipeline, or raise a more helpful error than the
            # parser's. The outer handler reports whichever error is raised.
            if may_be_foreign and error.code in _READ_BY_OTHERS:
                foreign = _foreign(written, report)
                if foreign:
                    return foreign
            if action is None:
                _refuse_other_file_type(written, error.at)
            raise
    except UnreadableError as error:
        report.error(error.at, error.code, error.message, error.hint)
        return None
    lint_report.sources[action] = SourceText(written, document.root)
    for warning in read.remarks:
        report.warn(warning.place, warning.code, warning.message, warning.hint)
    return document


def _refuse_other_file_type(text: str, at: SourcePosition) -> None:
    """Raise UnreadableError if `text` is recognized as another type of file, such as a Dockerfile."""
    known = file_of_another_tool(text)
    if known is not None:
        what, hint = known
        raise UnreadableError("not-a-definition", f"this is {what}, not a pipeline file", hint, at) from None


def _foreign(text: str, report: DocumentReport) -> Document | None:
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


def _text_in(text: str | bytes, bytes_max: int) -> str:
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


def _root(node: Node | None) -> MapNode:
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
