"""Converts `docker/metadata-action` to a bash script that derives image tags and labels from the run's Git context.

The script has three parts:

1. One line for each tag rule (see `tag_rules`) may add a tag, such as `main`, to the array `names`.
2. The array `tags` combines each name with each image, as in `shop/web:main`. The array `labels` gets the OCI labels.
3. Each output of the action is written to a file `$PISTAGE_ENV/NAME`, which sets the variable `NAME` for later steps.
   `step.provide` makes the workflow's `steps.ID.outputs.*` expressions read these variables.
"""

from __future__ import annotations

import re
from typing import Final

from pistage.core.plans.compat import output_variable_of
from pistage.core.values.nodes import shortened
from pistage.importers.conversion import NotConvertedError
from pistage.importers.github import tag_rules
from pistage.importers.github.drafts import ActionStep
from pistage.importers.github.expressions import running_variable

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
_FILL_TAGS_AND_LABELS: Final = r"""for image in "${images[@],,}"; do
  for name in "${names[@]}"; do [ -z "$image" ] || tags+=("$image:$name"); done
done
for label in "title=${GITHUB_REPOSITORY##*/}" {url,source}="$PISTAGE_GIT_URL" "version=$names" \
  "created=$(date -u +%FT%T.000Z)" "revision=$GITHUB_SHA"; do labels+=("org.opencontainers.image.$label"); done"""
#: The shell words that each standard output consists of, one for each of its lines.
_OUTPUTS: Final = {"tags": '"${tags[@]}"', "labels": '"${labels[@]}"', "version": '"${names[0]}"'}
_PRINT_JSON: Final = r"""printf '%s\n' "${tags[@]}" | jq -Rnc '{tags: [inputs | select(. != "")]}'"""
_LABELS: Final = ("title", "url", "source", "version", "created", "revision")
#: Prints the action's definition file for `docker buildx bake`.
_PRINT_BAKE_FILE: Final = r"""jq -n --arg version "$names" --arg images "${images[*],,}" --arg tags "${tags[*]}" '
  {target: {"docker-metadata-action": {
    tags: ($tags | split(" ")),
    labels: ($ARGS.positional | map(capture("(?<key>[^=]+)=(?<value>.*)")) | from_entries),
    args: {DOCKER_META_IMAGES: ($images | split(" ") | join(",")), DOCKER_META_VERSION: $version}
  }}}' --args "${labels[@]}" """


def metadata_script(step: ActionStep) -> str:
    """Return a bash script that sets the action's outputs `tags`, `labels` and `version`."""
    step.ignore("github-token annotations")
    flavor = tag_rules.flavor_of(step)
    rules = tag_rules.rules_of(step)

    lines = [_ADD]
    if any(rule.get("type") == "semver" for rule in rules):
        lines.append(_SEMVER)
    lines.append(f"images=({_images(step)}) names=() tags=() labels=() latest={flavor.latest}")
    lines += [tag_rules.rule_line(step, rule, flavor) for rule in rules]
    latest_tag = tag_rules.shell_text(step, flavor.latest_tag, {})
    lines.append(f'[[ $latest != true || -z $names ]] || add "{latest_tag}"')

    lines.append(_FILL_TAGS_AND_LABELS)
    if labels := [f'"{tag_rules.shell_text(step, label, tag_rules.PLACEHOLDERS)}"' for label in step.lines("labels")]:
        lines.append(f"labels+=({' '.join(labels)})")

    variables = {name: output_variable_of(step.id, name) for name in _OUTPUTS if step.id}
    lines += [f"printf '%s\\n' {_OUTPUTS[name]} >\"$PISTAGE_ENV/{variables[name]}\"" for name in variables]
    lines += _exported_variables(step)
    lines += _outputs_on_demand(step)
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
        command = _PRINT_JSON if name == "JSON" else f"printf '%s\\n' {_OUTPUTS[name.lower()]}"
        lines.append(f'{command} >"$PISTAGE_ENV/DOCKER_METADATA_OUTPUT_{name}"')
    return lines


def _outputs_on_demand(step: ActionStep) -> list[str]:
    """Return the commands for the outputs that are set only on demand: the Bake file, and the labels in `json`."""
    lines = []
    if step.job.is_read_later(f"steps.{step.id}.outputs.bake-file"):
        variable = output_variable_of(step.id, "bake-file")
        file = f'"$RUNNER_TEMP/{variable.lower()}.json"'
        lines += [f"{_PRINT_BAKE_FILE}>{file}", f'echo {file} >"$PISTAGE_ENV/{variable}"']
        step.provide({"bake-file": running_variable(variable)})
    for name in _LABELS:
        label = f"org.opencontainers.image.{name}"
        variable = output_variable_of(step.id, f"label-{name}")
        if step.job.is_read_later(f"steps.{step.id}.outputs.json") and step.job.is_read_later(label):
            value = f"""printf '%s\\n' "${{labels[@]}}" | sed -n 's/^{label}=//p' | tail -n 1"""
            lines.append(f'{value} >"$PISTAGE_ENV/{variable}"')
            step.provide({f"json.labels.{label}": running_variable(variable)})
    return lines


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
