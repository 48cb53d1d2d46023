"""Converts the inputs `tags` and `flavor` of `docker/metadata-action` to lines of the bash script in `image_tags`.

Each line of `tags` is a rule, and becomes one line of bash. For example, `type=ref,event=branch` becomes:

    ! [ "$PISTAGE_GIT_BRANCH" ] || add "${PISTAGE_GIT_BRANCH}" false

This adds the branch's name as a tag, if the run has a branch. The last word tells whether that tag implies the tag
`latest`. The script defines the shell functions `add` and `semver`.

`step.word` converts a string with `${{ }}` expressions to shell text. `step.scope.text` evaluates it at once instead.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from pistage.core.values.nodes import shortened
from pistage.importers.conversion import NotConvertedError
from pistage.importers.github.drafts import EMBEDDED, ActionStep


class _TagRule(NamedTuple):
    """A converted tag rule, as shell text."""

    test: str  # the command that decides whether the tag is added, or "" if it always is
    tag: str
    implies_latest: bool = False


_DEFAULT_RULES: Final = ("type=schedule", "type=ref,event=branch", "type=ref,event=tag", "type=ref,event=pr")
_PRIORITIES: Final = {"schedule": 1000, "semver": 900, "match": 800, "edge": 700, "ref": 600, "raw": 200, "sha": 100}
#: The `ref` rules, by their `event`.
_REF_RULES: Final = {
    "branch": _TagRule('[ "$PISTAGE_GIT_BRANCH" ]', "${PISTAGE_GIT_BRANCH}"),
    "tag": _TagRule('[ "$PISTAGE_GIT_TAG" ]', "${PISTAGE_GIT_TAG}", implies_latest=True),
    "pr": _TagRule('[ "$GITHUB_EVENT_NAME" = pull_request ]', "${PISTAGE_GIT_PULL_REQUEST}"),
}
#: Tests whether the run is on the default branch. A run without a branch compares "/" instead, which never matches.
_IS_DEFAULT_BRANCH: Final = '[ "${PISTAGE_GIT_BRANCH:-/}" = "$PISTAGE_GIT_DEFAULT_BRANCH" ]'
#: The shell text of the action's own `{{ }}` placeholders.
PLACEHOLDERS: Final = {
    "branch": "${PISTAGE_GIT_BRANCH}",
    "tag": "${PISTAGE_GIT_TAG}",
    "sha": "${GITHUB_SHA:0:7}",
    "is_default_branch": f"$({_IS_DEFAULT_BRANCH} && echo true || echo false)",
    "is_not_default_branch": f"$({_IS_DEFAULT_BRANCH} && echo false || echo true)",
}
#: The placeholders of a `semver` pattern. Each becomes the shell variable of that name, which `semver` sets.
_VERSION_PLACEHOLDERS: Final = {name: f"${{{name}}}" for name in ("raw", "version", "major", "minor", "patch")}
_DATE_FIELDS: Final = {"YYYY": "%Y", "YY": "%y", "MM": "%m", "DD": "%d", "HH": "%H", "mm": "%M", "ss": "%S", "X": "%s"}


class TagFlavor(NamedTuple):
    """The input `flavor`, which applies to all rules."""

    latest: str  # shell text that gives "true", "false", or "" to let the first tag decide
    prefix: str
    suffix: str
    latest_tag: str  # `latest`, with the prefix and the suffix that have `onlatest=true`


def flavor_of(step: ActionStep) -> TagFlavor:
    """Parse the input `flavor`. Each of its lines has attributes, as in `suffix=-slim,onlatest=true`."""
    flavor = {"latest": "auto", "prefix": "", "suffix": ""}
    for options in map(_attributes, step.lines("flavor")):
        if step.scope.text(options.pop("onlatest", "")) == "true":
            flavor |= {f"latest-{key}": options[key] for key in options.keys() & {"prefix", "suffix"}}
        if options.keys() - flavor.keys():
            raise NotConvertedError("'flavor' is converted only with latest, prefix, suffix and onlatest")
        flavor |= options
    latest = step.word(flavor["latest"])
    return TagFlavor(
        # `auto` becomes "". If the value is an expression, that happens when the script runs.
        latest=latest.removesuffix("auto") if latest.isalpha() else f'$(echo "{latest}" | sed s/auto//)',
        prefix=flavor["prefix"],
        suffix=flavor["suffix"],
        latest_tag=f"{flavor.get('latest-prefix', '')}latest{flavor.get('latest-suffix', '')}",
    )


def rules_of(step: ActionStep) -> list[dict[str, str]]:
    """Return the attributes of each rule in the input `tags`, with the highest priority first."""
    rules = [_attributes(line) for line in step.lines("tags") or _DEFAULT_RULES]
    rules.sort(key=_priority, reverse=True)
    return rules


def rule_line(step: ActionStep, rule: dict[str, str], flavor: TagFlavor) -> str:
    """Convert one tag rule to a line of the script.

    Each attribute is removed from `rule` when it is converted, so that the unsupported ones remain.
    """
    kind = rule.pop("type", "raw")
    prefix = shell_text(step, rule.pop("prefix", _default_prefix(kind, rule, flavor)), PLACEHOLDERS)
    suffix = shell_text(step, rule.pop("suffix", flavor.suffix), PLACEHOLDERS)
    enable = shell_text(step, rule.pop("enable", "true"), PLACEHOLDERS)

    def add(name: str, is_latest: bool) -> str:
        return f'add "{prefix}{name}{suffix}" {str(is_latest).lower()}'

    if kind == "semver":
        test = f'semver "{_examined_text(step, rule)}"'
        pattern = rule.pop("pattern", "")
        # A prerelease gets its full version instead of the pattern, so that it never moves a tag such as `1.2`.
        if_prerelease = add("${raw}" if pattern.replace(" ", "") == "{{raw}}" else "${version}", is_latest=False)
        if_release = add(shell_text(step, pattern, _VERSION_PLACEHOLDERS), is_latest=True)
        command = f'if [ "$prerelease" ]; then {if_prerelease}; else {if_release}; fi'
    else:
        test, name, is_latest = _simple_rule(step, kind, rule)
        command = add(name, is_latest)
    # These attributes may remain: `priority` was used for sorting, and the action ignores the others in a rule whose
    # type does not use them.
    if unknown := rule.keys() - {"priority", "format", "pattern", "event"}:
        raise NotConvertedError(f"'{shortened(min(unknown))}' of a tag rule is not converted")
    guards = [f"! {one} || " for one in (_enable_test(enable), test) if one]
    return "".join(guards) + command


def shell_text(step: ActionStep, source: str, known: Mapping[str, str]) -> str:
    """Convert a string with GitHub's expressions and the action's placeholders to shell text for double quotes.

    `known` has the shell text of each placeholder that is allowed, besides dates.
    """
    words = []
    # Each part is a `${{ expression }}`, a `{{ placeholder }}` or plain text.
    for expression, placeholder, text in re.findall(rf"({EMBEDDED})|\{{\{{([^{{}}]*)\}}\}}|([^${{]+|.)", source):
        name = placeholder.strip()
        words.append(_placeholder_text(name, known) if name else step.word(expression or text))
    return "".join(words)


def _attributes(line: str) -> dict[str, str]:
    """Parse `type=raw,value=x`. A field without a name is the value."""
    # A field is in double quotes, or runs up to the next comma outside a `${{ }}` expression.
    fields = re.findall(rf'"([^"]*)"|((?:{EMBEDDED}|[^,])+)', line)
    attributes = {}
    for quoted, plain in fields:
        if pair := re.fullmatch(r"(?s)(?:([\w-]+) *=)?(.*)", (quoted + plain).strip()):
            name = pair[1] or "value"
            attributes[name.lower()] = pair[2].strip()
    return attributes


def _priority(rule: Mapping[str, str]) -> int:
    kind = rule.get("type", "raw")
    priority = rule.get("priority", "")
    if kind not in _PRIORITIES or not re.fullmatch("[0-9]{0,9}", priority):
        raise NotConvertedError(f"this rule of type '{shortened(kind)}' is not converted: write the tags in 'build'")
    if "type" not in rule and "${{" in rule.get("value", ""):  # the expression may yield whole rules
        raise NotConvertedError("a tag rule that comes from an expression is not converted: write the tags in 'build'")
    return int(priority or _PRIORITIES[kind])


def _default_prefix(kind: str, rule: Mapping[str, str], flavor: TagFlavor) -> str:
    if kind == "sha":
        return "sha-"
    if rule.get("event") == "pr":
        return "pr-"
    return flavor.prefix


def _enable_test(enable: str) -> str:
    """Return the shell test for a rule's expanded attribute `enable`, or "" if the rule is always enabled."""
    if enable == "true":
        return ""
    if enable == PLACEHOLDERS["is_default_branch"]:
        return _IS_DEFAULT_BRANCH
    return f'[ "{enable}" = true ]'


def _examined_text(step: ActionStep, rule: dict[str, str]) -> str:
    """Return the text that a `semver` or `match` rule examines: its `value`, or by default the Git tag."""
    return shell_text(step, rule.pop("value", ""), PLACEHOLDERS) or "$PISTAGE_GIT_TAG"


def _simple_rule(step: ActionStep, kind: str, rule: dict[str, str]) -> _TagRule:
    """Convert a rule of any type but `semver`, and remove the attributes that were used from `rule`."""
    if kind == "ref" and rule.get("event") in _REF_RULES:
        return _REF_RULES[rule.pop("event")]
    if kind == "sha":
        is_long = step.scope.text(rule.pop("format", "")) == "long"
        return _TagRule(test="", tag="${GITHUB_SHA}" if is_long else PLACEHOLDERS["sha"])
    if kind == "schedule":
        tag = shell_text(step, rule.pop("pattern", "nightly"), {})
        return _TagRule(test='[ "$GITHUB_EVENT_NAME" = schedule ]', tag=tag)
    if kind == "edge":
        branch = step.word(rule.pop("branch", ""))
        return _TagRule(test=f'[ "$PISTAGE_GIT_BRANCH" = "{branch}" ]' if branch else _IS_DEFAULT_BRANCH, tag="edge")
    if kind == "raw" and "value" in rule:
        return _TagRule(test="", tag=shell_text(step, rule.pop("value"), PLACEHOLDERS))
    return _match_rule(step, kind, rule)


def _match_rule(step: ActionStep, kind: str, rule: dict[str, str]) -> _TagRule:
    """Convert a `match` rule, whose tag is a group of a regular expression. Refuse a rule of any other `kind`."""
    pattern = step.scope.text(rule.pop("pattern", "")).replace(r"\d", "[0-9]")
    group = rule.pop("group", "0")
    if kind == "match" and group.isdecimal() and _is_portable(pattern):
        value = _examined_text(step, rule)
        # On a branch, the Git tag is empty. The first condition keeps a pattern such as `.*` from matching that.
        test = f'[[ "{value}" && "{value}" =~ {pattern} ]]'
        return _TagRule(test=test, tag=f"${{BASH_REMATCH[{group}]}}", implies_latest=True)
    raise NotConvertedError(f"this rule of type '{kind}' is not converted: write the tags in 'build'")


def _is_portable(pattern: str) -> bool:
    """Return whether a regular expression means the same in JavaScript, which the action uses, and in bash.

    Plain characters, groups, anchors, simple classes, escaped dots and single quantifiers are accepted. `|` is not,
    because the two may choose different alternatives.
    """
    portable = r"(?:[\w.()^$-]|\[[\w-]+\]|\\\.|(?<![(*+?])[*+?])+"
    return re.fullmatch(portable, pattern) is not None


def _placeholder_text(name: str, known: Mapping[str, str]) -> str:
    """Return the shell text for the placeholder `{{name}}`, which must be a date or one of `known`."""
    # For example, {{date 'YYYYMMDD'}} becomes $(date -u +%Y%m%d).
    any_field = "|".join(_DATE_FIELDS)
    if date := re.fullmatch(rf"date '((?:{any_field}|[._T-]){{1,20}})'", name):
        date_format = re.sub(any_field, lambda field: _DATE_FIELDS[field[0]], date[1])
        return f"$(date -u +{date_format})"
    if name not in known:
        raise NotConvertedError(f"the placeholder '{shortened(name)}' is not converted")
    return known[name]
