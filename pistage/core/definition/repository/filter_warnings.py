"""Reports `on` and `paths` filters that are valid but almost never match, so that nothing would run."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.repository.events import Events
from pistage.core.definition.repository.filters import CHARACTER_CLASS, NameFilter, pattern_nodes
from pistage.core.definition.repository.pattern_samples import samples_of
from pistage.core.paths.matrix_values import MATRIX_VALUE
from pistage.core.paths.selection import expression_of
from pistage.core.plans.git import GitEvent
from pistage.core.values.nodes import MapNode, Node, ScalarNode, is_true, shortened
from pistage.core.values.scalars import ScalarKind

NEVER_MATCHES: Final = "never-matches"

#: A lint rule: a regular expression for suspicious patterns, a problem and a hint. In the problem and the hint, `{1}`
#: is the first captured group, `{key}` the key in `on`, and `{parts}` the pattern split into a list.
_Rule = tuple[str, str, str]

_NOT: Final = "!"
_SEPARATORS: Final = re.compile(r"[,;\s]+")
_HAS_VARIABLE: Final = "has a variable, which is not expanded"
_WRITE_NAME: Final = "write the name itself"
#: The rules for branch and tag names, which apply to every event.
_NAME_RULES: Final[Sequence[_Rule]] = (
    (r".*[,;].*", "is read as one name", "write a list: {parts}"),
    (r".*\$[\w{(].*", _HAS_VARIABLE, _WRITE_NAME),  # $NAME, ${NAME} or $(command)
    (
        r"(?:refs/)?(?:remotes/[^/]+|origin)/(.+)",
        "names a remote, but the Git provider has no such prefix",
        "write '{1}'",
    ),
    (r"\*/(main|master|develop)", "matches only below a prefix, not '{1}' itself", "write '{1}'"),
    (
        r"(?:refs/)?(?:pull|merge-requests)/.*/(?:head|merge)",
        "is the ref of a pull request",
        "write pull_request: true",
    ),
    (r"heads/(.+)", "is a ref, not a name", "write push: '{1}'"),
    (r"refs/.*", "is a ref, not a name", "write only the name, or {key}: true for all"),
    (r"HEAD|@", "is not a branch or a tag", "write the name, such as main"),
    # Contains `.+`, parentheses or `.*`. After a digit or a wildcard, `.*` is a normal glob, as in `v1.*`.
    (r".*(?:(?<![\d*?\]])\.\*|\.\+|\(.*\)).*", "looks like a regular expression", "write * for any characters"),
    (
        # Starts with `-`, has a part that starts with `.` or ends in `.lock`, ends in `.`, or contains `@{`.
        r"-.*|(?:.*/)?\..*|.*\.lock(?:/.*)?|.*\.|.*@\{.*",
        "is not a valid Git branch or tag name",
        "write a name such as main",
    ),
    (
        r"all|any|always|branches",
        "is read as a name",
        "write {key}: true for all; if it is a name, put a letter in [ ]",
    ),
)
_ACTIVITY: Final = "is an activity type, but is read as the name of the target branch"
_TAG_EVENT: Final = "is matched against branches, never tags"
_RULES: Final[dict[str, Sequence[_Rule]]] = {
    GitEvent.PUSH: (
        (r"tags?", "is read as the name of a branch", "write tag: true"),
        (r"tags/(.+)", _TAG_EVENT, "write tag: '{1}'"),
        # A version pattern, such as `v*.*.*` or `[0-9]*.[0-9]*.[0-9]*`.
        (r"(v?(?:(?:\[0-9\])?\*\.){2}(?:\[0-9\])?\*)", _TAG_EVENT, "write tag: '{1}'"),
        (r"(?:merge|pull)_requests?", "is read as the name of a branch", "write pull_request: true"),
        *_NAME_RULES,
    ),
    GitEvent.TAG: (
        (r"created|published|(?:pre)?released|tags", "is read as the name of a tag", "write tag: true"),
        (r"tags/(.+)", "is a ref, not a name", "write '{1}'"),
        (r"(main|master|develop)", "is matched against tags, never branches", "write push: {1}"),
        *_NAME_RULES,
    ),
    GitEvent.PULL_REQUEST_CLOSED: (
        (r"merged?", "is read as the name of the target branch", "write when: .git.pull_request.is_merged in a task"),
        *_NAME_RULES,
    ),
    GitEvent.PULL_REQUEST: (
        (r"closed?|merged?", _ACTIVITY, "write pull_request_closed: true"),
        (
            r"(?:re)?open(?:ed)?|synchroni[sz]ed?|updated?|edited|ready_for_review|converted_to_draft"
            r"|(?:un)?(?:labeled|assigned|locked)|review_request(?:ed|_removed)|(?:de)?milestoned|(?:en|de)queued"
            r"|auto_merge_(?:en|dis)abled",
            _ACTIVITY,
            "write pull_request: true, which runs it when a pull request is opened, for each new commit,"
            " and if an edit alters its plan",
        ),
        *_NAME_RULES,
    ),
    "paths": (
        (r".*[,;].*", "is read as one path", "write a list: {parts}; for a comma in a name, write [,]"),
        (r".*\s.*", "is read as one path", "write a list: {parts}; for a space in a name, write [ ]"),
        (r"\$[A-Z_]{2}.*|.*\$\{.*", _HAS_VARIABLE, _WRITE_NAME),  # $HOME at the start, or ${NAME} anywhere
        (r"(?:~|\.git)(?:/.*)?", "is not among the files of a commit", "write a path from the root of the repository"),
        (r"(.+)/\.\.\.", "ends with '...', which is not a wildcard", "write '{1}' to match the whole directory"),
        (r":(?:!|\(exclude\))(.+)", "is a Git pathspec", "write '!{1}'"),
        # An extended glob, such as `@(a|b)`.
        (r".*[@+!]\(.*\).*", "is not a plain pattern", "write it with *, ?, [0-9] and **"),
    ),
}


class _Exclusion(NamedTuple):
    """A pattern that starts with `!`."""

    text: str  # with the `!`
    expression: re.Pattern[str]  # matches the names that it excludes


def check_events(report: DocumentReport, node: Node | None, events: Events | None) -> None:
    """Report branch, tag and path filters in `on` that would not match as intended.

    `node` is the `on` key, and `events` is its parsed form.
    """
    if events is None or not isinstance(node, MapNode):
        return
    filters = {str(kind): names for kind, names in events.filters.items()} | {"paths": events.paths}
    for key, names in filters.items():
        value = node.get(key)
        if names is not None and value is not None and names != NameFilter():  # the default filter needs no check
            _check_patterns(report, value, names, key, f"on.{key}")
            _check_exclusions(report, value, names, key)
    for event, files in events.changed.items():
        written = node.entries["changed"]
        check_paths(report, written.get(event) if isinstance(written, MapNode) else written, files, "on.changed")
    if all(_is_false(value) for key, value in node.entries.items() if key in set(GitEvent)):
        hint = "set one to true, or remove 'on': a schedule does not need it"
        report.warn(node, "no-start", "every event in 'on' is false, so none starts the file", hint)
    elif events.paths is not None and events.filters.keys() == {GitEvent.TAG}:
        hint = "remove 'paths', or add push or pull_request"
        report.slip(
            node.entries["paths"], "no-effect", "on.paths is ignored for tags, and 'on' has only 'tag'", hint, effect=""
        )


def check_paths(
    report: DocumentReport, node: Node | None, paths: NameFilter | None, label: str = "paths"
) -> NameFilter | None:
    """Report patterns in a filter for files that would not match as intended.

    `paths` is the parsed filter, and is returned unchanged. `node` is the filter's YAML, to which the errors point.
    """
    if node is not None and paths is not None:
        _check_patterns(report, node, paths, "paths", label)
    return paths


def _check_patterns(report: DocumentReport, node: Node, names: NameFilter, key: str, label: str) -> None:
    """Report each pattern that one of the rules `_RULES[key]` matches. Only the first such rule is reported."""
    for item, pattern in _patterns_with_nodes(node, names):
        text = MATRIX_VALUE.sub("NAME", pattern.removeprefix(_NOT))
        # Inside a character class, these characters are meant literally. Hide them, so that no rule reacts to them.
        plain = CHARACTER_CLASS.sub(lambda found: re.sub(r"[,;\s$()]", "_", found[0]), text)
        for expression, message, hint in _RULES[key]:
            if found := re.fullmatch(expression, plain):
                parts = [one for one in _SEPARATORS.split(item.text) if one not in {"", "-"}]
                # The empty argument fills `{0}`, so that `{1}` is the first group.
                problem = message.format("", *found.groups(), key=key, parts=parts)
                fix = hint.format("", *found.groups(), key=key, parts=parts)
                report.slip(item, NEVER_MATCHES, f"'{shortened(item.text)}' in {label} {problem}", fix, effect="")
                break


def _check_exclusions(report: DocumentReport, node: Node, names: NameFilter, key: str) -> None:
    """Report each pattern whose matches are all excluded by a later `!` pattern."""
    is_path = key == "paths"
    later_exclusions: list[_Exclusion] = []
    includes_anything = False
    for item, pattern in reversed(_patterns_with_nodes(node, names)):
        if pattern.startswith(_NOT):
            expression = expression_of(pattern.removeprefix(_NOT), is_whole=not is_path)
            later_exclusions.append(_Exclusion(pattern, expression))
        elif _is_fully_excluded(pattern, later_exclusions, is_path=is_path):
            message = f"everything that '{shortened(pattern)}' in on.{key} matches is excluded by a later pattern"
            report.slip(
                item, NEVER_MATCHES, message, "the last match decides: put it after the '!', or narrow that", effect=""
            )
        else:
            includes_anything = True
    # A list that starts with `!` implicitly starts with `**`.
    has_implicit_start = names.patterns[0].startswith(_NOT)
    if has_implicit_start and _is_fully_excluded("**", later_exclusions, is_path=is_path) and not includes_anything:
        report.slip(
            node, NEVER_MATCHES, f"on.{key} excludes everything", "exclude less, or add what should match", effect=""
        )


def _is_fully_excluded(pattern: str, exclusions: Sequence[_Exclusion], *, is_path: bool) -> bool:
    """Return whether every sample of `pattern` is excluded, which suggests that every match is."""
    if not exclusions:
        return False
    # A path without `*` is taken for a directory if a later pattern excludes something below it, as in
    # [docs, '!docs/old']. Its samples are then files in that directory.
    is_plain_path = is_path and "*" not in pattern
    is_directory = is_plain_path and any(exclusion.text.startswith(f"{_NOT}{pattern}/") for exclusion in exclusions)
    samples = samples_of(f"{pattern}/**" if is_directory else pattern)
    return all(any(exclusion.expression.fullmatch(sample) for exclusion in exclusions) for sample in samples)


def _patterns_with_nodes(node: Node, names: NameFilter) -> list[tuple[ScalarNode, str]]:
    """Pair each pattern's node, as the user wrote it, with its normalized text in `names`."""
    items = pattern_nodes(node)
    return [(item, one) for item, one in zip(items, names.patterns, strict=True) if isinstance(item, ScalarNode)]


def _is_false(node: Node) -> bool:
    return isinstance(node, ScalarNode) and node.kind is ScalarKind.BOOLEAN and not is_true(node)
