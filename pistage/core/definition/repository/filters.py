"""Glob filters for branches, tags and changed files. In a list of patterns, the last match decides.

Invalid patterns are reported with `report.slip`. That is an error in a newly submitted file, but only a warning in a
stored file or a called action.

`clean_pattern` normalizes a path. With `may_be_anywhere`, it accepts a leading `~/` or `/`. This module rejects the
latter itself, with a hint that suits a repository.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Final

from pistage.core import limits
from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import Schema
from pistage.core.definition.document.fields import describe_node
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.templates.template import is_template
from pistage.core.paths.filters import NOT, expression_of_list, reached_submodules
from pistage.core.paths.matrix_values import MATRIX_VALUE
from pistage.core.paths.patterns import PathPatternError, clean_pattern
from pistage.core.plans.git import BRANCHES, TAGS, GitEvent
from pistage.core.repositories.commits import Commit
from pistage.core.values.nodes import ListNode, Node, ScalarNode, shortened
from pistage.core.values.scalars import ScalarKind
from pistage.value import Frozen, replace

CHARACTER_CLASS: Final = re.compile(r"\[!?\]?[^\]/]*\]")  # such as `[a-z]` or `[!0-9]`; a leading `]` is a member
# Matches alternatives such as `{ts,tsx}`, which may not contain spaces or character classes. It does not match right
# after a bracket or brace, so the regular expression `[0-9]{1,3}` and the template `{{a,b}}` are not expanded.
_ALTERNATIVES: Final = re.compile(r"(?<![{\[\]])\{([^{}\[\]\s,]*,[^{}\[\]\s]*)\}")
_NOT_IN_NAMES: Final = re.compile(r"[\x00-\x20\x7f~^:\\]|\.\.|//|^/|/$")  # see git-check-ref-format(1)
# Signs of a regular expression: a leading `^`, a final `$`, `]+`, a backslash, or `|`.
_REGEX_SYNTAX: Final = re.compile(r"^\^|\$$|\]\+|\\|\|")
# Limit on the matching work per pipeline file, in pattern characters times path characters. It takes about a second at
# worst.
_MATCHING_MAX: Final = 200_000_000
_COMPILING_CHARS: Final = 5_000  # compiling a pattern costs as much as matching this many characters
_PATH_CHARS: Final = 16  # overhead of matching one path, in characters


class NameFilter(Frozen, kw_only=False):
    """A list of glob patterns for refs or paths, in which a leading `!` excludes.

    A list whose first pattern is an exclusion starts by including everything.
    """

    patterns: tuple[str, ...] = ("**",)

    def takes(self, name: str) -> bool:
        """Return whether a branch or tag name passes the filter.

        A pattern must match the whole name (`is_whole`), so `release` does not match `release/1.0`.
        """
        return expression_of_list(self.patterns, is_whole=True).fullmatch(name) is not None

    def takes_a_file_of(self, paths: Sequence[str]) -> bool:
        """Return whether any of the changed `paths` passes the filter. A directory pattern matches all its contents.

        A path that ends in a slash is a submodule, in which any file may have changed.
        """
        submodules = [path.removesuffix("/") for path in paths if path.endswith("/")]
        if reached_submodules(self.patterns, submodules):
            return True
        passes = expression_of_list(self.patterns).fullmatch
        return any(passes(path.removesuffix("/")) for path in paths)

    def unchanged_since(self, title: str) -> str:
        """Return the reason for skipping a task that passed in the run `title`."""
        return f"no changed file matches {self} since it passed in {title}"

    def __str__(self) -> str:
        return shortened(", ".join(self.patterns), 100)


class ChangedFiles:
    """The files that a repository event changed, for matching against `paths` filters.

    If the changed files are unknown, or matching them would take too long, every filter counts as matching.
    """

    def __init__(self, commit: Commit | None) -> None:
        self._paths = _changed_paths_of(commit)
        self._work_per_pattern_char = _COMPILING_CHARS + sum(len(path) + _PATH_CHARS for path in self._paths or ())
        self._work_left = _MATCHING_MAX

    def reason_to_skip(self, paths: NameFilter | None) -> str | None:
        """Return the reason to skip a task or file with the filter `paths`, or None if it should run."""
        if paths is None:
            return None
        is_known_not_to_match = self.matches(paths) is False
        return f"no changed file fits {paths}" if is_known_not_to_match else None

    def matches(self, paths: NameFilter) -> bool | None:
        """Return whether a changed file passes the filter, or None if that is unknown."""
        self._work_left -= self._work_per_pattern_char * sum(map(len, paths.patterns))
        if self._paths is None or self._work_left < 0:
            return None
        return paths.takes_a_file_of(self._paths)


def patterns_schema() -> Schema:
    one: Schema = {"type": ["string", "number"], "pattern": r"\S"}
    return schemas.any_of(one, schemas.list_of(one, least=1, most=limits.FILTER_PATTERNS_MAX))


def paths_field(report: DocumentReport, node: Node | None, label: str = "paths") -> NameFilter | None:
    """Read a filter for changed files. Return None if it is absent or invalid."""
    return None if node is None else _filter(report, node, label, _path_pattern)


def task_paths_field(report: DocumentReport, node: Node | None, label: str = "paths") -> NameFilter | None:
    """Read a filter for a task's files, which may contain matrix values. Return None if it is absent or invalid."""
    return None if node is None else _filter(report, node, label, _task_path_pattern)


def refs_field(report: DocumentReport, node: Node, label: str) -> NameFilter | None:
    """Read a filter for branches or tags. Return None if it is invalid."""
    return _filter(report, node, label, _ref_pattern)


def pattern_nodes(node: Node) -> list[Node]:
    """Return a node for each pattern of a filter, with alternatives expanded: `*.{ts,tsx}` gives two patterns.

    Once there are more patterns than a filter may have, the rest is returned unexpanded, for the caller to reject.
    """
    found: list[Node] = []
    # A stack with the next pattern on top. An expanded pattern goes back on it, since it may have more alternatives.
    waiting: list[Node] = list(reversed(node.items)) if isinstance(node, ListNode) else [node]
    while waiting and len(found) + len(waiting) <= limits.FILTER_PATTERNS_MAX:
        one = waiting.pop()
        if not isinstance(one, ScalarNode):
            found.append(one)
            continue
        group = _ALTERNATIVES.search(one.text, 0, limits.FILTER_PATTERN_CHARS_MAX)
        if group:
            head = one.text[: group.start()]
            tail = one.text[group.end() :]
            waiting += (replace(one, text=head + part + tail) for part in reversed(group[1].split(",")))
        else:
            found.append(one)
    return found + waiting


def _changed_paths_of(commit: Commit | None) -> Sequence[str] | None:
    """Return the paths that the commit's event changed, or None if they are unknown, as for a tag or a schedule."""
    if commit is None or commit.git.event in {GitEvent.TAG, GitEvent.SCHEDULE}:
        return None
    return commit.changed


def _filter(report: DocumentReport, node: Node, label: str, clean: Callable[[str], str]) -> NameFilter | None:
    items = pattern_nodes(node)
    if not 0 < len(items) <= limits.FILTER_PATTERNS_MAX:
        message = f"{label} has {len(items)} patterns; it takes 1 to {limits.FILTER_PATTERNS_MAX}"
        report.slip(node, "bad-pattern", message, "'*' matches part of a name, and '**' any number of path segments")
        return None
    patterns = [_pattern(report, item, label, clean) for item in items]
    found = [pattern for pattern in patterns if pattern is not None]
    return NameFilter(tuple(found)) if len(found) == len(items) else None


def _pattern(report: DocumentReport, node: Node, label: str, clean: Callable[[str], str]) -> str | None:
    if not isinstance(node, ScalarNode) or node.kind in {ScalarKind.NULL, ScalarKind.BOOLEAN}:
        message = f"{label} must be a pattern or a list of them, not {describe_node(node)}"
        report.slip(node, "wrong-kind", message, "write each in quotes: ['a/**', '!a/b']")
        return None
    # `clean` validates and normalizes the pattern without its leading `!`.
    sign = NOT if node.text.startswith(NOT) else ""
    try:
        return sign + clean(node.text.removeprefix(sign))
    except PathPatternError as error:
        report.slip(node, "bad-pattern", f"'{shortened(node.text)}' in {label} {error}", error.hint)
        return None


def _checked_glob(text: str) -> str:
    """Normalize `**.md` to `**/*.md`. Raise PathPatternError for syntax from other pattern languages."""
    if not 0 < len(text) <= limits.FILTER_PATTERN_CHARS_MAX:
        most = limits.FILTER_PATTERN_CHARS_MAX
        raise PathPatternError("is empty or too long", f"a pattern has 1 to {most} characters")
    if is_template(text):
        raise PathPatternError("has a template", "write a plain pattern; a condition belongs in 'when'")
    if _REGEX_SYNTAX.search(text):
        raise PathPatternError("is a regular expression", "write it with *, ?, [0-9] and **, as in 'v[0-9]*'")
    if re.search(r"\{[^{}]*,", text) or ", " in text:  # such as `{a, b}`, which was not expanded, or `a, b`
        raise PathPatternError("contains several patterns", "write a list, with a pattern for each")
    if text.count("[") > text.count("]"):
        raise PathPatternError("has an unclosed '['", "close it, or write [[] for a literal '['")
    text = _with_split_stars(text)
    if any("**" in part and part != "**" for part in text.split("/")):
        raise PathPatternError("has '**' within a name", "write '*' for a part of a name, and '/**' for all below it")
    return text


def _with_split_stars(text: str) -> str:
    """Rewrite a `**` that starts a longer name, so that `docs/**.md` becomes `docs/**/*.md`."""
    return re.sub(r"(?<![^/])\*\*(?=[^/*])", "**/*", text)


def _ref_pattern(text: str) -> str:
    text = _checked_glob(text)
    for prefix, key in ((BRANCHES, "push"), (TAGS, "tag")):
        if text.startswith(prefix):
            name = shortened(text.removeprefix(prefix))
            raise PathPatternError(f"starts with {prefix}", f"write only the name: {key}: '{name}'")
    if _NOT_IN_NAMES.search(text):
        raise PathPatternError("matches no valid Git branch or tag name", "write a name such as main, or 'release/*'")
    return text


def _task_path_pattern(text: str) -> str:
    plain = MATRIX_VALUE.sub("x", text)  # the pattern with a dummy for each matrix value
    if is_template(plain):
        raise PathPatternError("has a template", "only a matrix value can be inserted, as in 'src/{{ .matrix.name }}'")
    if any(MATRIX_VALUE.search(one) for one in CHARACTER_CLASS.findall(text)):
        raise PathPatternError("has a matrix value between '[' and ']'", "write [[] for a literal '['")
    if plain == text:
        return _path_pattern(text)
    _path_pattern(plain)  # raises if the pattern would be invalid with its values filled in
    return clean_pattern(_with_split_stars(text), may_be_anywhere=True)


def _path_pattern(text: str) -> str:
    text = _checked_glob(text)
    if text.startswith("/"):
        hint = f"write it from the root of the repository: '{shortened(text.lstrip('/')) or '**'}'"
        raise PathPatternError("is absolute", hint)
    if text.startswith(NOT):
        raise PathPatternError("starts with two '!'", "write one to exclude files")
    pattern = clean_pattern(text, may_be_anywhere=True)
    return "**" if pattern == "." else pattern
