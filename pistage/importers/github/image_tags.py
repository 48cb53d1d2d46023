"""Converts `docker/metadata-action` to a script that derives image tags and labels from the run's Git context.

Each line of the action's `tags` is a rule. The rules are sorted by priority, and each becomes one line of bash. For
example, `type=ref,event=branch` becomes:

    ! [ "$PISTAGE_GIT_BRANCH" ] || add "${PISTAGE_GIT_BRANCH}" false

This adds the branch's name as a tag, if the run has a branch. The last word tells whether that tag implies the tag
`latest`. The input `flavor` sets a prefix and a suffix for all rules, and can force `latest` on or off.

In the script, the array `names` collects the tags, such as `main`. The array `tags` combines each of them with each
image, as in `shop/web:main`. Writing the file `$PISTAGE_ENV/NAME` sets the variable `NAME` for later steps.

`step` is the workflow step that is being converted. These of its methods are used here:

- `word` converts a string with `${{ }}` expressions to shell text. `scope.text` evaluates it at once instead.
- `ignore` drops the inputs in a space-separated list, and `say` tells the user about a difference in behavior.
- `provide` says what the action's outputs become in later steps. `running_variable(NAME)` makes one read `$NAME`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from pistage.core.plans.compat import output_variable_of
from pistage.core.values.nodes import shortened
from pistage.importers.conversion import NotConvertedError
from pistage.importers.github.drafts import EMBEDDED, ActionStep
from pistage.importers.github.expressions import running_variable


class _TagRule(NamedTuple):
    """A converted tag rule, as shell text."""

    test: str  # the command that decides whether the tag is added, or "" if it always is
    tag: str
    implies_latest: bool = False


_DEFAULT_RULES: Final = ("type=schedule", "type=ref,event=branch", "type=ref,event=tag", "type=ref,event=pr")
_PRIORITIES: Final = {"schedule": 1000, "semver": 900, "match": 800, "edge": 700, "ref": 600, "raw": 200, "sha": 100}
#: The `ref` rules, by their `event`.
_REFS: Final = {
    "branch": _TagRule('[ "$PISTAGE_GIT_BRANCH" ]', "${PISTAGE_GIT_BRANCH}"),
    "tag": _TagRule('[ "$PISTAGE_GIT_TAG" ]', "${PISTAGE_GIT_TAG}", implies_latest=True),
    "pr": _TagRule('[ "$GITHUB_EVENT_NAME" = pull_request ]', "${PISTAGE_GIT_PULL_REQUEST}"),
}
#: Tests whether the run is on the default branch. A run without a branch compares "/" instead, which never matches.
_IS_DEFAULT: Final = '[ "${PISTAGE_GIT_BRANCH:-/}" = "$PISTAGE_GIT_DEFAULT_BRANCH" ]'
#: The action's own `{{ }}` placeholders.
_GLOBALS: Final = {
    "branch": "${PISTAGE_GIT_BRANCH}",
    "tag": "${PISTAGE_GIT_TAG}",
    "sha": "${GITHUB_SHA:0:7}",
    "is_default_branch": f"$({_IS_DEFAULT} && echo true || echo false)",
    "is_not_default_branch": f"$({_IS_DEFAULT} && echo false || echo true)",
}
#: The placeholders of a `semver` pattern. Each becomes the shell variable of that name, which `_SEMVER` sets.
_OF_VERSION: Final = {name: f"${{{name}}}" for name in ("raw", "version", "major", "minor", "patch")}
_DATE_FIELDS: Final = {"YYYY": "%Y", "YY": "%y", "MM": "%m", "DD": "%d", "HH": "%H", "mm": "%M", "ss": "%S", "X": "%s"}
#: `add TAG IS_LATEST` replaces the characters that a tag cannot have, and appends it to `names` unless it is there.
_ADD: Final = r"""add() {  # The first tag is the image's version, and its second argument decides about `latest`.
  name=$(printf %s "$1" | sed -E 's/[^a-zA-Z0-9._-]+/-/g')
  [[ -z $name || " ${names[*]} " == *" $name "* ]] || { names+=("$name"); latest=${latest:-$2}; }
}"""
#: `semver TEXT` succeeds for a semantic version such as v1.2.3-rc.1, and sets a variable for each of its parts.
_SEMVER: Final = r"""semver() {
  raw=${1//\//-} number='(0|[1-9][0-9]*)'
  [[ $raw =~ ^v?($number\.$number\.$number(-[0-9A-Za-z.-]+)?)(\+[0-9A-Za-z.-]+)?$ ]] || return
  version=${BASH_REMATCH[1]} major=${BASH_REMATCH[2]} minor=${BASH_REMATCH[3]} patch=${BASH_REMATCH[4]}
  prerelease=${BASH_REMATCH[5]}
}"""
#: Fills `tags` and the standard OCI `labels`. In bash, `,,` converts to lowercase, and `$names` is the first name.
_END: Final = r"""for image in "${images[@],,}"; do
  for name in "${names[@]}"; do [ -z "$image" ] || tags+=("$image:$name"); done
done
for label in "title=${GITHUB_REPOSITORY##*/}" {url,source}="$PISTAGE_GIT_URL" "version=$names" \
  "created=$(date -u +%FT%T.000Z)" "revision=$GITHUB_SHA"; do labels+=("org.opencontainers.image.$label"); done"""
_OUTPUTS: Final = {"tags": '"${tags[@]}"', "labels": '"${labels[@]}"', "version": '"${names[0]}"'}
_JSON: Final = r"""printf '%s\n' "${tags[@]}" | jq -Rnc '{tags: [inputs | select(. != "")]}'"""
_LABELS: Final = ("title", "url", "source", "version", "created", "revision")
#: Prints the action's definition file for `docker buildx bake`.
_BAKE: Final = r"""jq -n --arg version "$names" --arg images "${images[*],,}" --arg tags "${tags[*]}" '
  {target: {"docker-metadata-action": {
    tags: ($tags | split(" ")),
    labels: ($ARGS.positional | map(capture("(?<key>[^=]+)=(?<value>.*)")) | from_entries),
    args: {DOCKER_META_IMAGES: ($images | split(" ") | join(",")), DOCKER_META_VERSION: $version}
  }}}' --args "${labels[@]}" """


def metadata_script(step: ActionStep) -> str:
    """Return a bash script that sets the action's outputs `tags`, `labels` and `version`."""
    step.ignore("github-token annotations")
    flavor = _flavor(step)
    rules = [_attributes(one) for one in step.lines("tags") or _DEFAULT_RULES]
    rules.sort(key=_priority, reverse=True)
    lines = [_ADD]
    if any(one.get("type") == "semver" for one in rules):
        lines.append(_SEMVER)
    # In the script, `latest` is "true", "false", or "" for `auto`, which lets the first tag decide.
    latest_setting = flavor["latest"].removesuffix("auto")
    lines.append(f"images=({_images(step)}) names=() tags=() labels=() latest={latest_setting}")
    lines += [_rule(step, one, flavor) for one in rules]
    latest = _expanded(step, f"{flavor.get('latest-prefix', '')}latest{flavor.get('latest-suffix', '')}", {})
    lines += [f'[[ $latest != true || -z $names ]] || add "{latest}"', _END]
    if labels := [f'"{_expanded(step, one, _GLOBALS)}"' for one in step.lines("labels")]:
        lines.append(f"labels+=({' '.join(labels)})")
    variables = {name: output_variable_of(step.id, name) for name in _OUTPUTS if step.id}
    lines += [f"printf '%s\\n' {_OUTPUTS[name]} >\"$PISTAGE_ENV/{variables[name]}\"" for name in variables]
    lines += _exported_variables(step)
    lines += _further_outputs(step)
    step.provide({name: running_variable(variable) for name, variable in variables.items()})
    step.say("it became a script, which sets no labels for the description and the license")
    step.scope.step["shell"] = "bash"
    return "".join(f"{line}\n" for line in lines)


def _exported_variables(step: ActionStep) -> list[str]:
    """Return the commands that set those of the action's `DOCKER_METADATA_OUTPUT_*` variables that later steps read."""
    lines = []
    for name in dict.fromkeys(re.findall(r"DOCKER_METADATA_OUTPUT_(\w+)", step.job.later_scripts())):
        if name != "JSON" and name.lower() not in _OUTPUTS:
            raise NotConvertedError(f"$DOCKER_METADATA_OUTPUT_{shortened(name)} is not set here")
        command = _JSON if name == "JSON" else f"printf '%s\\n' {_OUTPUTS[name.lower()]}"
        lines.append(f'{command} >"$PISTAGE_ENV/DOCKER_METADATA_OUTPUT_{name}"')
    return lines


def _further_outputs(step: ActionStep) -> list[str]:
    """Return the commands for the outputs that are set only on demand: the Bake file, and the labels in `json`."""
    lines = []
    if step.job.is_read_later(f"steps.{step.id}.outputs.bake-file"):
        variable = output_variable_of(step.id, "bake-file")
        file = f'"$RUNNER_TEMP/{variable.lower()}.json"'
        lines += [f"{_BAKE}>{file}", f'echo {file} >"$PISTAGE_ENV/{variable}"']
        step.provide({"bake-file": running_variable(variable)})
    for name in _LABELS:
        label = f"org.opencontainers.image.{name}"
        variable = output_variable_of(step.id, f"label-{name}")
        if step.job.is_read_later(f"steps.{step.id}.outputs.json") and step.job.is_read_later(label):
            value = f"""printf '%s\\n' "${{labels[@]}}" | sed -n 's/^{label}=//p' | tail -n 1"""
            lines.append(f'{value} >"$PISTAGE_ENV/{variable}"')
            step.provide({f"json.labels.{label}": running_variable(variable)})
    return lines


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


def _flavor(step: ActionStep) -> dict[str, str]:
    """Parse the input `flavor`. With `onlatest=true`, the result also has `latest-prefix` or `latest-suffix`."""
    flavor = {"latest": "auto", "prefix": "", "suffix": ""}
    for options in map(_attributes, step.lines("flavor")):
        if step.scope.text(options.pop("onlatest", "")) == "true":
            flavor |= {f"latest-{key}": options[key] for key in options.keys() & {"prefix", "suffix"}}
        if options.keys() - flavor.keys():
            raise NotConvertedError("'flavor' is converted only with latest, prefix, suffix and onlatest")
        flavor |= options
    latest = step.word(flavor["latest"])
    # The script represents `auto` as "". The caller converts a literal word. For an expression, `sed` does at run time.
    return flavor | {"latest": latest if latest.isalpha() else f'$(echo "{latest}" | sed s/auto//)'}


def _images(step: ActionStep) -> str:
    """Return the image names as quoted shell words."""
    step.disclose("images")  # turns `secrets.NAME` into `vars.NAME`, unless the name looks like a credential
    names = step.lines("images", ",\n")
    has_other_attribute = any(re.match(r"(?!name=)\w+=", one) for one in names)  # such as enable=true
    if not names or has_other_attribute:
        raise NotConvertedError("'images' is converted only as a list of names")
    words = " ".join(f'"{step.word(one.removeprefix("name="))}"' for one in names)
    if "secrets" in step.scope.step:  # converting the names has added a secret to the step
        raise NotConvertedError("a secret cannot be a part of an image name: write that part literally")
    return words


def _rule(step: ActionStep, rule: dict[str, str], flavor: Mapping[str, str]) -> str:
    """Convert one tag rule to a line of the script.

    Each attribute is removed from `rule` when it is converted, so that the unsupported ones remain.
    """
    kind = rule.pop("type", "raw")
    before = _expanded(step, rule.pop("prefix", _default_prefix(kind, rule, flavor)), _GLOBALS)
    after = _expanded(step, rule.pop("suffix", flavor["suffix"]), _GLOBALS)
    enable = _expanded(step, rule.pop("enable", "true"), _GLOBALS)

    def add(name: str, is_latest: bool) -> str:
        return f'add "{before}{name}{after}" {str(is_latest).lower()}'

    if kind == "semver":
        test = f'semver "{_value(step, rule)}"'
        pattern = rule.pop("pattern", "")
        # A prerelease gets its full version instead of the pattern, so that it never moves a tag such as `1.2`.
        if_prerelease = add("${raw}" if pattern.replace(" ", "") == "{{raw}}" else "${version}", is_latest=False)
        if_release = add(_expanded(step, pattern, _OF_VERSION), is_latest=True)
        command = f'if [ "$prerelease" ]; then {if_prerelease}; else {if_release}; fi'
    else:
        test, name, is_latest = _parts(step, kind, rule)
        command = add(name, is_latest)
    # These attributes may remain: `priority` was used for sorting, and the action ignores the others in a rule whose
    # type does not use them.
    if unknown := rule.keys() - {"priority", "format", "pattern", "event"}:
        raise NotConvertedError(f"'{shortened(min(unknown))}' of a tag rule is not converted")
    guards = [f"! {one} || " for one in (_enable_test(enable), test) if one]
    return "".join(guards) + command


def _default_prefix(kind: str, rule: Mapping[str, str], flavor: Mapping[str, str]) -> str:
    if kind == "sha":
        return "sha-"
    if rule.get("event") == "pr":
        return "pr-"
    return flavor["prefix"]


def _enable_test(enable: str) -> str:
    """Return the shell test for a rule's expanded attribute `enable`, or "" if the rule is always enabled."""
    if enable == "true":
        return ""
    if enable == _GLOBALS["is_default_branch"]:
        return _IS_DEFAULT
    return f'[ "{enable}" = true ]'


def _value(step: ActionStep, rule: dict[str, str]) -> str:
    """Return the text that a `semver` or `match` rule examines: its `value`, or by default the Git tag."""
    return _expanded(step, rule.pop("value", ""), _GLOBALS) or "$PISTAGE_GIT_TAG"


def _parts(step: ActionStep, kind: str, rule: dict[str, str]) -> _TagRule:
    """Convert a rule of any type but `semver`, and remove the attributes that were used from `rule`."""
    if kind == "ref" and rule.get("event") in _REFS:
        return _REFS[rule.pop("event")]
    if kind == "sha":
        is_long = step.scope.text(rule.pop("format", "")) == "long"
        return _TagRule(test="", tag="${GITHUB_SHA}" if is_long else _GLOBALS["sha"])
    if kind == "schedule":
        tag = _expanded(step, rule.pop("pattern", "nightly"), {})
        return _TagRule(test='[ "$GITHUB_EVENT_NAME" = schedule ]', tag=tag)
    if kind == "edge":
        branch = step.word(rule.pop("branch", ""))
        return _TagRule(test=f'[ "$PISTAGE_GIT_BRANCH" = "{branch}" ]' if branch else _IS_DEFAULT, tag="edge")
    if kind == "raw" and "value" in rule:
        return _TagRule(test="", tag=_expanded(step, rule.pop("value"), _GLOBALS))
    return _match_rule(step, kind, rule)


def _match_rule(step: ActionStep, kind: str, rule: dict[str, str]) -> _TagRule:
    """Convert a `match` rule, whose tag is a group of a regular expression. Refuse a rule of any other `kind`."""
    pattern = step.scope.text(rule.pop("pattern", "")).replace(r"\d", "[0-9]")
    group = rule.pop("group", "0")
    if kind == "match" and group.isdecimal() and _is_portable(pattern):
        value = _value(step, rule)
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


def _expanded(step: ActionStep, source: str, known: Mapping[str, str]) -> str:
    """Convert a string with GitHub's expressions and the action's placeholders to shell text for double quotes."""
    words = []
    # Each part is a `${{ expression }}`, a `{{ placeholder }}` or plain text.
    for expression, placeholder, text in re.findall(rf"({EMBEDDED})|\{{\{{([^{{}}]*)\}}\}}|([^${{]+|.)", source):
        name = placeholder.strip()
        words.append(_placeholder_text(name, known) if name else step.word(expression or text))
    return "".join(words)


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
