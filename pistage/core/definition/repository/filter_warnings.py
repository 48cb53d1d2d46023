"""Warnings about `on` and `paths` filters that are valid but almost never match, so that nothing would run."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from string import printable
from typing import Final

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.repository.events import Events
from pistage.core.definition.repository.filters import CHARACTER_CLASS, NameFilter, pattern_nodes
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
_RARE: Final = "\ue000"  # a character that no pattern contains, so that only a wildcard can match it
#: The samples that `_samples_of` makes of a pattern: the text for each `*`, and the number of directories for `**`.
_SAMPLE_SHAPES: Final = (
    (_RARE, 1),  # short names, one directory deep
    (_RARE * 20, 8),  # long names, deeply nested
    ("", 0),  # each wildcard matches as little as it can
    (_RARE, 0),  # short names, not nested
)
_HAS_VARIABLE: Final = "has a variable, which is not expanded"
_WRITE_NAME: Final = "write the name itself"
#: The rules for branch and tag names, which apply to every event.
_OF_NAMES: Final[Sequence[_Rule]] = (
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
    (r"all|any|always|branches", "is read as a name", "write {key}: true for all"),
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
        *_OF_NAMES,
    ),
    GitEvent.TAG: (
        (r"created|published|(?:pre)?released|tags", "is read as the name of a tag", "write tag: true"),
        (r"tags/(.+)", "is a ref, not a name", "write '{1}'"),
        (r"(main|master|develop)", "is matched against tags, never branches", "write push: {1}"),
        *_OF_NAMES,
    ),
    GitEvent.PULL_REQUEST_CLOSED: (
        (r"merged?", "is read as the name of the target branch", "write when: .git.pull_request.is_merged in a task"),
        *_OF_NAMES,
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
        *_OF_NAMES,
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


def check_events(report: DocumentReport, node: Node | None, events: Events | None) -> None:
    """Warn about branch, tag and path filters in `on` that would not match as intended.

    `node` is the `on` key, and `events` is its parsed form.
    """
    if events is None or not isinstance(node, MapNode):
        return
    filters = {str(kind): one for kind, one in events.filters.items()} | {"paths": events.paths}
    for key, one in filters.items():
        value = node.get(key)
        if one is not None and value is not None and one != NameFilter():  # the default filter needs no check
            _check_patterns(report, value, one, key, f"on.{key}")
            _check_exclusions(report, value, one, key)
    for event, files in events.changed.items():
        written = node.entries["changed"]
        check_paths(report, written.get(event) if isinstance(written, MapNode) else written, files, "on.changed")
    if all(_is_false(value) for key, value in node.entries.items() if key in set(GitEvent)):
        hint = "set one to true, or remove 'on': a schedule does not need it"
        report.warn(node, NEVER_MATCHES, "every event in 'on' is false, so none starts the file", hint)
    elif events.paths is not None and events.filters.keys() == {GitEvent.TAG}:
        hint = "remove 'paths', or add push or pull_request"
        report.warn(node.entries["paths"], "no-effect", "on.paths is ignored for tags, and 'on' has only 'tag'", hint)


def check_paths(
    report: DocumentReport, node: Node | None, paths: NameFilter | None, label: str = "paths"
) -> NameFilter | None:
    """Warn about patterns in a filter for files that would not match as intended.

    `paths` is the parsed filter, and is returned unchanged. `node` is the filter's YAML, to which the warnings point.
    """
    if node is not None and paths is not None:
        _check_patterns(report, node, paths, "paths", label)
    return paths


def _check_patterns(report: DocumentReport, node: Node, names: NameFilter, key: str, label: str) -> None:
    """Warn about each pattern that one of the rules `_RULES[key]` matches. Only the first such rule is reported."""
    for item, pattern in _written(node, names):
        text = MATRIX_VALUE.sub("NAME", pattern.removeprefix(_NOT))
        # Inside a character class, these characters are meant literally. Hide them, so that no rule reacts to them.
        plain = CHARACTER_CLASS.sub(lambda found: re.sub(r"[,;\s$()]", "_", found[0]), text)
        for expression, message, hint in _RULES[key]:
            if found := re.fullmatch(expression, plain):
                parts = [one for one in _SEPARATORS.split(item.text) if one not in {"", "-"}]
                # The empty argument fills `{0}`, so that `{1}` is the first group.
                problem = message.format("", *found.groups(), key=key, parts=parts)
                fix = hint.format("", *found.groups(), key=key, parts=parts)
                report.warn(item, NEVER_MATCHES, f"'{shortened(item.text)}' in {label} {problem}", fix)
                break


def _check_exclusions(report: DocumentReport, node: Node, names: NameFilter, key: str) -> None:
    """Warn about each pattern whose matches are all excluded by a later `!` pattern.

    A list that starts with `!` implicitly starts with `**`.
    """
    later: list[tuple[str, re.Pattern[str]]] = []  # the exclusions after the current pattern; the loop goes backwards
    matches_anything = False  # some pattern after the current one still has an effect
    # Each pattern with its node. The implicit `**` has none.
    patterns: list[tuple[ScalarNode | None, str]] = [*_written(node, names)]
    if names.patterns[0].startswith(_NOT):
        patterns.insert(0, (None, "**"))
    for item, pattern in reversed(patterns):
        if pattern.startswith(_NOT):
            later.append((pattern, expression_of(pattern.removeprefix(_NOT), is_whole=key != "paths")))
            continue
        if not _is_fully_excluded(pattern, later, is_path=key == "paths"):
            matches_anything = True
        elif item is not None:
            message = f"everything that '{shortened(pattern)}' in on.{key} matches is excluded by a later pattern"
            report.warn(item, NEVER_MATCHES, message, "the last match decides: put it after the '!', or narrow that")
        elif not matches_anything:  # the implicit `**` is excluded, and no written pattern adds anything
            report.warn(node, NEVER_MATCHES, f"on.{key} excludes everything", "exclude less, or add what should match")


def _is_fully_excluded(pattern: str, exclusions: Sequence[tuple[str, re.Pattern[str]]], *, is_path: bool) -> bool:
    """Return whether every sample of `pattern` is excluded. Each exclusion is a `!` pattern and its compiled form."""
    if not exclusions:
        return False
    # A path without `*` is taken for a directory if a later pattern excludes something below it, as in
    # [docs, '!docs/old']. Its samples are then files in that directory.
    is_plain_path = is_path and "*" not in pattern
    is_directory = is_plain_path and any(text.startswith(f"{_NOT}{pattern}/") for text, _ in exclusions)
    samples = _samples_of(f"{pattern}/**" if is_directory else pattern)
    return all(any(rule.fullmatch(sample) for _, rule in exclusions) for sample in samples)


def _samples_of(pattern: str) -> Iterator[str]:
    """Yield a few example paths or ref names that match a glob pattern: short, long and deeply nested ones.

    They are used to detect a pattern that has no effect: if later `!` patterns exclude every example, they are assumed
    to exclude every match.
    """
    members = {one: _members_of(one) for one in dict.fromkeys(CHARACTER_CLASS.findall(pattern))}
    for pick, (star, depth) in enumerate(_SAMPLE_SHAPES):
        text = _with_members(pattern, members, pick)  # each sample uses another member of a character class
        parts: list[str] = []
        for part in text.split("/"):
            parts += ["*"] * depth if part == "**" else [part]
        if depth == 0 and text.endswith("**"):  # a final `**` matches at least one name
            parts.append("*")
        names = (part.replace("*", star).replace("?", _RARE) for part in parts)
        yield "/".join(name or _RARE for name in names)  # a name cannot be empty


def _members_of(character_class: str) -> list[str]:
    """Return some characters that a class such as `[a-z]` matches, or a stand-in if none is found."""
    rule = expression_of(character_class, is_whole=True)
    return [char for char in printable + character_class if rule.fullmatch(char)] or [_RARE]


def _with_members(pattern: str, members: dict[str, list[str]], pick: int) -> str:
    """Replace each character class in a pattern, such as `[a-z]`, with one of its characters.

    `pick` is the index of a sample. The samples are spread evenly over the class: for `[a-z]`, the first sample
    gets "a", the last gets "z", and the others get letters in between.
    """

    def chosen(found: re.Match[str]) -> str:
        characters = members[found[0]]
        last_index = len(characters) - 1
        last_pick = len(_SAMPLE_SHAPES) - 1
        return characters[last_index * pick // last_pick]

    return CHARACTER_CLASS.sub(chosen, pattern)


def _written(node: Node, names: NameFilter) -> list[tuple[ScalarNode, str]]:
    """Pair each pattern's node, as the user wrote it, with its normalized text in `names`."""
    items = pattern_nodes(node)
    return [(item, one) for item, one in zip(items, names.patterns, strict=True) if isinstance(item, ScalarNode)]


def _is_false(node: Node) -> bool:
    return isinstance(node, ScalarNode) and node.kind is ScalarKind.BOOLEAN and not is_true(node)
