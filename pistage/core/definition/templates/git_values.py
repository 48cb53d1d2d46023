"""The Git context in templates (`.git`): its values, the fields that a template reads, and which of them are safe.

A "path" is a reference in a template, split at its dots: `.git.pull_request.title` is ("git", "pull_request", "title").

Fields that a commit's author controls, such as the message and the branch name, are "free text". To prevent script
injection, free text can never become part of a script, not even through parameters.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from pistage.core.definition.templates.scope import Scope, ScopedParameter
from pistage.core.definition.templates.template import Branching, Segment, printed_in
from pistage.core.definition.templates.value_flow import (
    is_quoted,
    paths_in_result,
    paths_only_tested,
    unquoted_operands,
)
from pistage.core.definition.templates.values import Expression, Value
from pistage.core.plans.git import GitEvent, GitFacts, PullRequest
from pistage.core.values.nodes import shortened
from pistage.errors import closest_match
lazy from pistage.core.definition.templates.expressions import paths_of

GIT: Final = "git"
_ORIGIN: Final = "the commit"
_PULL_REQUEST: Final = "pull_request"
_SHORT_COMMIT_CHARS: Final = 7
#: The fields of `.git` that contain only hashes, numbers or fixed words, and so are safe in scripts.
_SAFE_FIELDS: Final = frozenset(
    {("event",), ("commit",), ("short_commit",)}
    | {(_PULL_REQUEST, one) for one in ("number", "is_fork", "is_merged", "is_draft", "base_commit")}
)
#: The free-text fields of `.git` that have no PISTAGE_GIT_* environment variable.
_WITHOUT_VARIABLES: Final = frozenset({("commit_url",), *((_PULL_REQUEST, one) for one in ("author", "url", "labels"))})
#: The fields of a pull request that can change while its commit and its base branch stay the same.
_EDITABLE_FIELDS: Final = frozenset({"title", "is_draft", "labels", "base_commit"})


# --- the values ---


def git_parameter(git: GitFacts | None) -> ScopedParameter:
    """Return the template parameter `.git`, which describes the run's repository, ref, commit and event.

    No `with` key can override it. If `git` is None, as in lint, its value is marked as unknown.
    """
    values = {} if git is None else _values_of(git.as_seen)
    return ScopedParameter(values, _ORIGIN, is_binding=True, is_unknown=git is None, is_from_git=True)


def has_git_context(scope: Scope) -> bool:
    """Return whether `.git` in `scope` is the built-in value that describes the run's commit.

    The result is false if the name is undefined, or refers to an ordinary parameter called `git`.
    """
    return GIT in scope.entries and scope.entries[GIT].origin == _ORIGIN


def _values_of(git: GitFacts) -> dict[str, Value]:
    texts = {
        "repository": git.repository,
        "event": str(git.event),
        "branch": git.branch,
        "tag": git.tag,
        "ref": git.ref,
        "default_branch": git.default_branch,
        "commit": git.commit,
        "short_commit": git.commit[:_SHORT_COMMIT_CHARS],
        "message": git.message,
        "author": git.author,
        "sender": git.sender,
        "url": git.url,
        "commit_url": git.commit_url,
    }
    pull: Value = False if git.pull_request is None else _values_of_pull(git.pull_request, git.event)
    return _without_nuls(texts) | {_PULL_REQUEST: pull}


def _values_of_pull(pull: PullRequest, event: GitEvent) -> dict[str, Value]:
    texts = {"title": pull.title, "author": pull.author, "branch": pull.branch, "base": pull.base, "url": pull.url}
    values = {"number": pull.number, **_without_nuls(texts), "is_fork": pull.is_fork, "is_merged": pull.is_merged}
    # A push sees no labels and no draft state. Editing a pull request does not repeat the run of a push, so a result
    # that depended on them would become stale.
    is_push = event is GitEvent.PUSH
    labels: list[Value] = [] if is_push else [label.replace("\0", "") for label in pull.labels]
    values |= {"is_draft": pull.is_draft and not is_push, "labels": labels}
    # An unknown base commit is omitted, so that a template that reads it fails. If it were "", a step that runs
    # `git diff` against it would find no change, and would pass without checking anything. The exception is a closed
    # pull request, whose base commit is documented to be "".
    is_known = pull.base_commit or event is GitEvent.PULL_REQUEST_CLOSED
    return values | {"base_commit": pull.base_commit} if is_known else values


def _without_nuls(texts: dict[str, str]) -> dict[str, Value]:
    return {name: text.replace("\0", "") for name, text in texts.items()}


#: A sample with every field that `.git` can have.
_ALL_FIELDS: Final = _values_of(
    GitFacts(
        repository="",
        event=GitEvent.PUSH,
        commit="",
        pull_request=PullRequest(number=0, branch="", base="", base_commit="0"),
    )
)


# --- the fields that a template reads ---


def expressions_in(segments: Sequence[Segment]) -> Iterator[Expression]:
    """Yield the expressions that a template prints or tests, in all of its branches."""
    for segment in segments:
        if isinstance(segment, Expression):
            yield segment
        elif isinstance(segment, Branching):
            for condition, body in segment.branches:
                if condition is not None:
                    yield condition
                yield from expressions_in(body)


def unknown_git_fields(segments: Sequence[Segment]) -> Iterator[tuple[str, str]]:
    """Yield a message and a hint for each field of `.git` that a template reads but that does not exist."""
    for expression in expressions_in(segments):
        for path in paths_of({GIT}, expression.tree):
            if problem := _problem_of_path(path):
                yield problem


def _problem_of_path(path: tuple[str, ...]) -> tuple[str, str] | None:
    """Follow a path such as ("git", "branch") through `_ALL_FIELDS`. Return a message and a hint if it breaks off."""
    known: Value = _ALL_FIELDS
    for depth, name in enumerate(path[1:], 1):
        if isinstance(known, list) and name.isdigit():  # any index of a list is accepted
            return None
        if isinstance(known, dict) and name in known:
            known = known[name]
            continue
        return _unknown_field_problem(path, depth, list(known) if isinstance(known, dict) else [])
    return None


def _unknown_field_problem(path: tuple[str, ...], depth: int, names: list[str]) -> tuple[str, str]:
    """Return the message and the hint for the unknown field `path[depth]`. `names` are the valid fields there."""
    above = "." + ".".join(path[:depth])
    near = closest_match(path[depth], names)
    listed = f"{above} has {', '.join(names)}" if names else f"{above} has no fields"
    spelled = shortened("." + ".".join(path))
    return f"there is no '{spelled}'", f"did you mean {above}.{near}?" if near else listed


def git_fields_read_by(segments: Sequence[Segment], facts: Value) -> Value:
    """Return only the fields of `.git` that a template reads.

    A runtime expression stores just those fields, so that it stays identical across commits and across edits of a pull
    request where possible.
    """
    trees = [expression.tree for expression in expressions_in(segments)]
    fields = [_git_field_of(path) for tree in trees for path in paths_of({GIT}, tree)]
    reads_all_of_git = () in fields
    if reads_all_of_git or not isinstance(facts, dict):
        return facts
    names = {field[0] for field in fields}
    values = {name: value for name, value in facts.items() if name in names}
    # `{{ .git.pull_request }}` uses the whole value, whereas `{% if .git.pull_request %}` only tests that it exists.
    uses_whole_pull = fields.count((_PULL_REQUEST,)) > _count_tests_of_pull_request(segments)
    pull = values.get(_PULL_REQUEST)
    if isinstance(pull, dict) and not uses_whole_pull:
        unread = {name for name in _EDITABLE_FIELDS if (_PULL_REQUEST, name) not in fields}
        values[_PULL_REQUEST] = {name: value for name, value in pull.items() if name not in unread}
    return values


def _git_field_of(path: tuple[str, ...]) -> tuple[str, ...]:
    """Return up to two names below `git`. ("git", "pull_request", "labels", "0") gives ("pull_request", "labels")."""
    return path[1:3]


def _count_tests_of_pull_request(segments: Sequence[Segment]) -> int:
    """Count how often a template only tests whether `.git.pull_request` is true."""
    printed_trees = {id(expression.tree) for expression in printed_in(segments)}
    count = 0
    for expression in expressions_in(segments):
        is_condition = id(expression.tree) not in printed_trees  # what is not printed is the condition of an `if`
        count += list(paths_only_tested(GIT, expression.tree, is_tested=is_condition)).count((GIT, _PULL_REQUEST))
    return count


# --- free text ---


def free_texts_in(
    segments: Sequence[Segment], scope: Scope, *, trusts_quoting: bool = False
) -> Iterator[tuple[str, ...]]:
    """Yield the paths of the values that a template prints and that the commit's author controls.

    These are free-text fields of `.git`, such as the commit message, and parameters derived from them. Values that are
    only compared are ignored. With `trusts_quoting`, an expression that ends in a shell-quoting filter is ignored too.
    """
    for expression in printed_in(segments):
        if trusts_quoting and is_quoted(expression.tree):
            continue
        yield from (path for path in paths_in_result(expression.tree) if _is_free_text(path, scope))


def paths_printed_in(segments: Sequence[Segment]) -> Iterator[tuple[str, ...]]:
    """Yield each value that can appear in a template's output, as a tuple of names such as ("git", "branch")."""
    return (path for expression in printed_in(segments) for path in paths_in_result(expression.tree))


def names_printed_by(expression: Expression, *, but_quoted: bool = False) -> list[str]:
    """Return the names of the parameters whose values can end up in an expression's result.

    With `but_quoted`, omit uses that pass through the shell-quoting filter `q`.
    """
    trees = unquoted_operands(expression.tree) if but_quoted else [expression.tree]
    return sorted({path[0] for tree in trees for path in paths_in_result(tree)})


def how_scripts_read_text(path: tuple[str, ...]) -> str:
    """Return a hint on how a script can safely read untrusted text, such as the commit message, from an environment
    variable.

    `path` is the value's name in templates, split at its dots.
    """
    is_git_field = path[0] == GIT and len(path) > 1
    if is_git_field and _git_field_of(path) not in _WITHOUT_VARIABLES:
        return f'write "$PISTAGE_{"_".join(path).upper()}"'
    # For `.git.pull_request.labels[0]`, suggest the whole list.
    suggested = (GIT, *_git_field_of(path)) if path[0] == GIT else path
    variable = shortened(suggested[-1], 40).upper()
    dotted = shortened(".".join(suggested))
    # For example: write env: {URL: '{{ .git.pull_request.url }}'}, and read "$URL"
    return f"write env: {{{variable}: '{{{{ .{dotted} }}}}'}}, and read \"${variable}\""


def _is_free_text(path: tuple[str, ...], scope: Scope) -> bool:
    if path[0] == GIT:
        return path[1:] not in _SAFE_FIELDS
    return path[0] in scope.entries and scope.entries[path[0]].is_free_text
