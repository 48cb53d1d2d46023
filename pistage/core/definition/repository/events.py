"""Reader for a pipeline file's `on` triggers (push, tag, pull request, manual), and matching of events against them.

A "slip" is a probable mistake. `report.slip` reports an error for a new file, but only a warning for a stored one.

There are two filters for files. `paths` (`ChangedFiles`) looks at the changes since the pipeline last passed, and
`changed` (`PushMatcher`) at the changes of the push or pull request itself.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final

from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import NOTE, KeySpec, Schema, level_of
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.tasks_key import tasks_key_of
from pistage.core.definition.readers.failure_hooks import ON
from pistage.core.definition.repository.changes import PushMatcher, changed_by_event_field, changed_schema
from pistage.core.definition.repository.filters import (
    ChangedFiles,
    NameFilter,
    paths_field,
    patterns_schema,
    refs_field,
)
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.repositories.commits import Commit
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, is_null, is_true, shortened
from pistage.core.values.scalars import ScalarKind
from pistage.errors import closest_match
from pistage.value import Frozen, field, replace

_KINDS: Final = (GitEvent.PUSH, GitEvent.TAG, GitEvent.PULL_REQUEST, GitEvent.PULL_REQUEST_CLOSED, GitEvent.MANUAL)
_REFS: Final = schemas.any_of(schemas.boolean(), patterns_schema())
#: The nested filters of GitHub Actions that have an exact equivalent: `push: {tags: v*}` means `tag: v*`.
_NESTED: Final = {"push": {"branches": "push", "tags": "tag"}, "pull_request": {"branches": "pull_request"}}
_REFS_OR_NESTED: Final = {
    event: schemas.any_of(_REFS, schemas.map_of(_REFS, names="|".join(equivalents), least=1))
    for event, equivalents in _NESTED.items()
}
EVENTS: Final = level_of(
    "on",
    KeySpec(
        "push",
        "Branches that trigger a run: true, a pattern, or a list; `!` excludes.",
        _REFS_OR_NESTED["push"],
        example=["main", "release/*"],
    ),
    KeySpec("tag", "Tags that trigger a run, written like branches.", _REFS, example="v*"),
    KeySpec(
        "pull_request",
        "Pull requests that trigger a run, by their base branch.",
        _REFS_OR_NESTED["pull_request"],
        example="main",
    ),
    KeySpec(
        "pull_request_closed",
        "Pull requests that trigger a run of the default branch's file when they are closed or merged, by base branch.",
        _REFS,
        example="main",
    ),
    KeySpec(
        "manual",
        "Whether users with the `runner` role may start the file manually, at any branch or tag.",
        schemas.boolean(),
        default=False,
        example=True,
    ),
    KeySpec(
        "paths",
        "Skip the run if these files are unchanged since it last passed. `!` excludes.",
        patterns_schema(),
        example=["server", "!**/*.md"],
    ),
    KeySpec(
        "changed",
        "Run only if the push or pull request changes these files.",
        changed_schema(is_by_event=True),
        example=["migrations"],
    ),
)
#: The markers in a commit message that suppress runs, such as `[skip ci]`, `[no ci]`, `[ci skip]` and `***NO_CI***`.
_SKIP: Final = re.compile(
    r"\[(?:(?:skip|no)[ _-](?:ci|actions|pistage)|(?:ci|actions|pistage)[ _-]skip)\]|\*\*\*NO_CI\*\*\*", re.IGNORECASE
)
_EXAMPLE: Final = "for example, write on: {push: main, tag: 'v*', pull_request: true}"
BY_HAND: Final = "write manual: true, and start it with pistage repo run; its inputs belong in the top-level 'inputs'"
#: Keys that other tools use in `on`, each with a hint on the Pistage equivalent.
_FOREIGN: Final[Mapping[str, str]] = {
    name: hint
    for names, hint in (
        ("tags release create", "write tag: true, or tag: 'v*'"),
        ("branch branches", "write push: [main], with the names of the branches"),
        ("pull_requests pull-request merge_request merge_requests pr", "write pull_request: true"),
        ("closed close merged pr_closed merge_request_closed", "write pull_request_closed: true"),
        ("pull_request_target", "write pull_request: true; the run uses the pull request's own commit"),
        ("schedule cron", "write it at the top level: schedule: '30 2 * * *'"),
        ("workflow_dispatch", BY_HAND),
        ("workflow_call", "remove it: other files call this one with dep: ./FILE"),
        ("workflow_run", "write both as tasks of one file, with 'needs'"),
        ("merge_group", "write pull_request: true, which also runs it in the merge queue"),
    )
    for name in names.split()
}
_IGNORING: Final = ("paths-ignore", "paths_ignore")


class Events(Frozen):
    """The parsed `on` of a file: a ref filter for each kind of event that triggers it, and filters for files."""

    filters: Mapping[GitEvent, NameFilter]
    paths: NameFilter | None = None
    changed: Mapping[GitEvent, NameFilter] = field(default_factory=dict)

    def reason_to_skip(self, commit: Commit) -> str | None:
        """Return the reason why the commit's event does not trigger the file, or None if it does."""
        git = commit.git
        if git.event in _KINDS:  # `on` cannot list the other events: schedules and local runs
            if git.event not in self.filters:
                return f"'on' has no '{git.event}'"
            name = _name_of(git)
            if not self.filters[git.event].takes(name):
                return f"'{shortened(name)}' does not match on.{git.event}: {self.filters[git.event]}"
        if files := self.changed.get(git.event):
            matcher = PushMatcher(commit)
            if matcher.matches(files) is False:  # None means that the changes are unknown
                return matcher.reason_to_skip(files)
        return ChangedFiles(commit).reason_to_skip(self.paths)

    def reason_to_skip_tree(self, commit: Commit) -> str | None:
        """Return why `on.changed` skips the file in a remote run, or None if it does not.

        A remote run (`pistage run --remote`) runs an uploaded working tree, which could become a push or a pull
        request. The file is skipped only if each of these two events that `on` lists has a `changed` filter, and the
        tree's changes match none of them.
        """
        if commit.git.remote is None:
            return None
        events = [one for one in (GitEvent.PUSH, GitEvent.PULL_REQUEST) if one in self.filters]
        changed_filters = [self.changed[one] for one in events if one in self.changed]
        matcher = PushMatcher(commit)
        unmatched = [files for files in changed_filters if matcher.matches(files) is False]
        every_event_is_filtered_out = len(unmatched) == len(events)
        if not events or not every_event_is_filtered_out:
            return None
        return matcher.reason_to_skip(unmatched[0])


def skip_ci_marker(git: GitFacts) -> str | None:
    """Return the marker, such as `[skip ci]`, with which a commit message suppresses runs, or None.

    Markers apply only to pushes and pull requests.
    """
    # Never skip in a merge queue, which would wait forever for the run.
    may_skip = git.event in {GitEvent.PUSH, GitEvent.PULL_REQUEST} and not git.queue_branch
    found = _SKIP.search(git.message) if may_skip else None
    return None if found is None else found[0]


def events_schema(*, is_of_step_too: bool = False) -> Schema:
    """Return the JSON Schema of `on`. With `is_of_step_too`, it also allows failure hooks; see `parts_of_on`."""
    level = level_of("on", *EVENTS.declared, *ON.declared) if is_of_step_too else EVENTS
    kind: Schema = {"type": "string", "pattern": f"^(?:{'|'.join(_KINDS)})$"}
    return schemas.any_of(kind, schemas.list_of(kind, least=1), schemas.mapping(level))


def parts_of_on(root: MapNode) -> tuple[Node | None, Node | None]:
    """Split a file's top-level `on` key into its triggers and its failure hooks. Either may be None.

    `on` has two meanings. For a file, it lists the repository events that trigger a run. For a step, it lists scripts
    to run after a failure. A file that consists of a single step can use both.
    """
    node = root.get("on")
    # Only a file that is a single step can have failure hooks here, and only in a mapping.
    has_steps_or_tasks = root.get("uses") is not None or tasks_key_of(root) == "tasks"
    if has_steps_or_tasks or not isinstance(node, MapNode):
        return _flattened(node), None
    other_keys = node.entries.keys() - ON.keys  # `ON` declares the failure hooks
    if not any(map(_is_of_events, other_keys)):
        return None, node
    hooks = _only(node, ON.keys)
    triggers = _flattened(_only(node, other_keys))
    return triggers, (hooks if hooks.entries else None)


def events_field(report: DocumentReport, node: Node | None) -> Events | None:
    """Read the Git events in `on` that trigger a pipeline. Return None if the key is absent or names no event.

    In a file that was already stored, mistakes are only warnings, because earlier releases ignored this key.
    """
    if node is None:
        return None
    if isinstance(node, ListNode) and not all(isinstance(item, ScalarNode) for item in node.items):
        report.slip(node, "wrong-kind", "a list in 'on' can contain only event names", f"remove the '-': {_EXAMPLE}")
        return None
    mapping = _as_mapping(node)
    # `NOTE` matches the keys that are allowed and ignored: `x-…` and `$schema`.
    unknown = [key for key in mapping.entries if key not in EVENTS.keys and not re.match(NOTE, key)]
    for key in unknown:
        report.slip(
            mapping.keys[key], "unknown-key", f"'{shortened(key)}' is not recognized in 'on'", _hint_for(key, mapping)
        )
    if not unknown and mapping.entries.keys().isdisjoint(_KINDS):
        report.slip(node, "no-event", "'on' names no event", _EXAMPLE)
    # Each event that `on` names, with its filter, or with None if the event is off or its filter is invalid.
    named = {kind: _filter_of(report, kind, mapping) for kind in _KINDS if kind in mapping.entries}
    paths = paths_field(report, mapping.get("paths"), "on.paths")
    filters = {kind: one for kind, one in named.items() if one is not None}
    changed = changed_by_event_field(report, mapping.get("changed"))
    return Events(filters=filters, paths=paths, changed=changed) if named else None


def _flattened(on: Node | None) -> Node | None:
    """Rewrite `push: {branches: A, tags: B}` of GitHub Actions as `push: A, tag: B`, and `pull_request` likewise.

    An event is left as it is unless the rewrite is exact. `_filter_of` then reports it.
    """
    if not isinstance(on, MapNode):
        return on
    for event, equivalents in _NESTED.items():
        on = _with_event_flattened(on, event, equivalents)
    return on


def _with_event_flattened(on: MapNode, event: str, equivalents: Mapping[str, str]) -> MapNode:
    """Move the nested filters of one event up into `on`, or return `on` unchanged if that would not be exact.

    `equivalents` maps each nested key to its key in `on`, as in `{"branches": "push", "tags": "tag"}`.
    """
    inner = on.get(event)
    if not isinstance(inner, MapNode) or not inner.entries:
        return on
    if any(key not in equivalents for key in inner.entries):
        return on
    others = on.without(event)
    moved = {equivalents[key]: node for key, node in inner.entries.items()}
    would_overwrite = any(key in others.entries for key in moved)
    if would_overwrite or any(map(is_null, moved.values())):
        return on
    keys = {**others.keys, **dict.fromkeys(moved, on.keys[event])}  # errors about a moved key point at the event's key
    return replace(on, entries={**others.entries, **moved}, keys=keys)


def _name_of(git: GitFacts) -> str:
    """Return the name that an event's filter is matched against: a pull request's base branch, a tag or a branch."""
    if git.is_of_pull_request and git.pull_request is not None:
        return git.pull_request.base
    return git.tag if git.is_of_tag else git.branch


def _is_of_events(key: str) -> bool:
    """Return whether a key of `on` is meant as a trigger, even if it is misspelled or comes from another tool."""
    if key in {*EVENTS.keys, *_FOREIGN, *_IGNORING}:
        return True
    return closest_match(key, EVENTS.keys | ON.keys) in EVENTS.keys  # it resembles a trigger more than a failure hook


def _only(node: MapNode, keys: frozenset[str] | set[str]) -> MapNode:
    kept = [key for key in node.entries if key in keys]
    return replace(node, entries={key: node.entries[key] for key in kept}, keys={key: node.keys[key] for key in kept})


def _as_mapping(node: Node) -> MapNode:
    """Convert `on: push` and `on: [push, tag]` to mappings with null values."""
    if isinstance(node, MapNode):
        return node
    items = node.items if isinstance(node, ListNode) else (node,)
    keys = {item.text: item for item in items if isinstance(item, ScalarNode)}
    entries: dict[str, Node] = {name: replace(key, text="", kind=ScalarKind.NULL) for name, key in keys.items()}
    return MapNode(entries=entries, keys=keys, line=node.line, column=node.column, path=node.path)


def _filter_of(report: DocumentReport, kind: GitEvent, on: MapNode) -> NameFilter | None:
    """Read one event's filter. Return None if it is off or invalid. An empty `NameFilter()` matches every name."""
    node = on.entries[kind]
    if is_null(node):
        return NameFilter()
    if isinstance(node, ScalarNode) and node.kind is ScalarKind.BOOLEAN:
        return NameFilter() if is_true(node) else None
    if kind is GitEvent.MANUAL:
        report.slip(node, "wrong-kind", "on.manual must be true or false", f"{BY_HAND}; 'when' can test the ref")
        return None
    if isinstance(node, MapNode):
        message = f"on.{kind} must be true, a pattern or a list of them, not a mapping"
        report.slip(node, "wrong-kind", message, f"write {', '.join(_instead_of(kind, node))} in 'on'")
        return None
    if isinstance(node, ScalarNode) and node.text.lower() in {"yes", "no", "on", "off", "true", "false"}:
        report.slip(node, "wrong-kind", f"'{node.text}' is read as a name in on.{kind}", "write true or false")
        return None
    return refs_field(report, node, f"on.{kind}")


def _instead_of(kind: GitEvent, node: MapNode) -> Iterator[str]:
    """Yield the Pistage `on` entries to suggest for a trigger written in GitHub Actions style, such as `push:
    {branches: [main]}`.
    """
    branches, tags, paths = (_listed(node, name) for name in ("branches", "tags", "paths"))
    if kind is GitEvent.TAG:
        yield f"tag: {tags or 'true'}"
    elif "'closed'" in _listed(node, "types"):  # searches a string such as "['opened', 'closed']"
        yield f"{GitEvent.PULL_REQUEST_CLOSED}: {branches or 'true'}"
    elif branches or not tags:  # on GitHub, a filter with only tags excludes all branches
        yield f"{kind}: {branches or 'true'}"
    if tags and kind is not GitEvent.TAG:
        yield f"tag: {tags}"
    if paths:
        yield f"paths: {paths}"


def _listed(node: MapNode, name: str) -> str:
    """Format a GitHub Actions filter pair, such as `branches` and `branches-ignore`, as one Pistage pattern list.

    Return "" if both keys are absent.
    """
    texts = []
    for key, sign in ((name, ""), (f"{name}-ignore", "!"), (f"{name}_ignore", "!")):
        value = node.get(key)
        items = value.items[:20] if isinstance(value, ListNode) else (value,)
        texts += [f"'{sign}{shortened(item.text)}'" for item in items if isinstance(item, ScalarNode)]
    return f"[{', '.join(texts)}]" if texts else ""


def _hint_for(key: str, on: MapNode) -> str:
    if key in _IGNORING:
        return f"write paths: {_listed(on, 'paths') or repr(['!docs'])}"
    if key in ON.keys:
        return f"in a step, write on: {{{key}: …}}"
    if key in _FOREIGN:
        return _FOREIGN[key]
    near = closest_match(key, EVENTS.keys)
    return f"did you mean '{near}'?" if near else f"{_EXAMPLE}; for other events, use pistage webhook add"
