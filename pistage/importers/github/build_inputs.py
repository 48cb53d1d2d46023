"""Converts the inputs of `docker/build-push-action` to the values of a Pistage `build` step.

A "source" is an input as written, with its `${{ }}` expressions. `step.value(source, "BUILD_TAG")` converts it to a
template or, if only a script can compute it, to `{from_env: VARIABLE}`. The second argument proposes that variable.

`step.scope.term` evaluates a source to a "term". Its class tells when the value is known:

- `KnownTerm`: now, as for `${{ matrix.os }}`. `texts` has its value in each matrix job.
- `PlannedTerm`: when a run is planned, as for `${{ github.ref }}`. `expression` is its value as a Pistage expression,
  and `truth` is the condition under which GitHub treats it as true.
- `RunningTerm`: only in a running step, as for `${{ secrets.TOKEN }}`.
"""

from __future__ import annotations

import re
from typing import Any

from pistage.core.values.nodes import shortened
from pistage.importers.conversion import Draft, NotConvertedError
from pistage.importers.github.drafts import ActionStep
from pistage.importers.github.expressions import KnownTerm, RunningTerm
from pistage.value import replace


def tags_and_push_of(step: ActionStep, tags: list[str], push: str) -> tuple[list[str], str]:
    """Return the tags and the `push` input, amended by `outputs` if that describes an image.

    An example of `outputs` is `type=image,name=acme/app,push=true`.
    """
    entries = step.lines("outputs", ",\n")
    if any(one.startswith("annotation") for one in entries):
        step.say("the image gets no annotations")
        entries = [one for one in entries if not one.startswith("annotation")]
    if not entries:
        return tags, push
    options = _image_options(entries)
    if not tags and "name" in options:
        tags = [options["name"]]
    if options.get("push-by-digest", "false") != "false":
        step.say("a push needs a tag, so the image also gets the tag 'by-digest'")
        tags = [f"{one}:by-digest" for one in tags]
    if options["type"] == "registry":  # this type always pushes
        return tags, "true"
    return tags, options.get("push", push)


def push_condition(step: ActionStep, source: str) -> bool | str:
    """Convert a boolean input to `true`, `false` or a condition."""
    term = step.scope.term(source)
    if isinstance(term, RunningTerm):
        raise NotConvertedError("'push' depends on a secret or an earlier step: write it as a condition")
    if isinstance(term, KnownTerm):
        # Build a condition on the matrix variables that selects the jobs in which the input is true.
        true_jobs = [job for job, text in term.texts.items() if text == "true"]
        matrix = step.scope.rows
        truth = matrix.condition(wanted=true_jobs, jobs=step.scope.jobs)
    else:
        # The keys of `cases` are the term's possible values. For a string, `truth` would accept even "false".
        is_boolean = True in term.cases
        truth = term.truth if is_boolean else f"({term.expression}) | string | lower == 'true'"
    if truth in {"true", "false"}:
        return truth == "true"
    return truth


def convert_list(step: ActionStep, sources: list[str], variable: str) -> list[Any]:
    """Convert the entries of a list input. Those that a script must compute go into `variable`_1, `variable`_2, …."""
    if _has_unclosed_quote(sources):
        raise NotConvertedError("a quoted value with several lines is not converted: write it in 'build'")
    return [step.value(_unquoted(one), f"{variable}_{number}") for number, one in enumerate(sources, 1)]


def convert_pairs(step: ActionStep, key: str, variable: str) -> Draft | list[Any]:
    """Convert NAME=VALUE lines to a mapping, or to a list if an expression supplies a name."""
    lines = step.lines(key)
    pairs = [re.fullmatch(r"([\w./-]+)=(.*)", _unquoted(one), re.DOTALL) for one in lines]
    if not all(pairs) or _has_unclosed_quote(lines):
        return convert_list(step, lines, variable)
    named = [pair.groups() for pair in pairs if pair]
    return {name: step.value(value, f"{variable}_{number}") for number, (name, value) in enumerate(named, 1)}


def convert_secrets(step: ActionStep) -> dict[str, str]:
    """Convert the `ID=${{ secrets.NAME }}` lines of the input `secrets` to a map from ID to Pistage secret."""
    pairs = (_unquoted(one).partition("=") for one in step.lines("secrets"))
    return {name: _stored_secret(step, value) for name, _, value in pairs}


def convert_logins(step: ActionStep) -> list[Draft]:
    """Convert the job's earlier login steps to the `login` list of the build step `step`."""
    entries: list[Draft] = []
    for number, login in enumerate(step.job.logins, 1):
        if not login.is_unconditional:
            login.say("the login is used whenever the build pushes, whatever its condition")
        # Evaluate the inputs in the contexts of the login step, but add any variables to the build step.
        evaluator = replace(step, scope=replace(step.scope, look_up=login.scope.look_up))
        entry: Draft = {}
        for key in ("registry", "username"):
            if value := evaluator.value(login.given[key], f"BUILD_{key.upper()}_{number}"):
                entry[key] = value
        entry["password"] = _stored_secret(evaluator, login.given["password"])
        if entry not in entries:
            entries.append(entry)
    return entries


def secret_name_in(step: ActionStep, source: str) -> str:
    """Return the name of the secret that an input consists of, or ""."""
    term = step.scope.term(source)
    return term.secret if isinstance(term, RunningTerm) else ""


def _stored_secret(step: ActionStep, source: str) -> str:
    """Convert `${{ secrets.HUB_TOKEN }}` to the name `hub-token`, and record that the pipeline needs that secret."""
    if (name := secret_name_in(step, source)) in {"", "github_token"}:
        raise NotConvertedError(f"{shortened(source)} is not a stored secret: store it, and name it in 'build'")
    return step.job.conversion.secret(name)


def _image_options(entries: list[str]) -> dict[str, str]:
    """Parse the `NAME=VALUE` entries of `outputs`. Raise `NotConvertedError` unless they describe a single image."""
    options = {}
    for entry in entries:
        name, _, value = entry.strip('"').partition("=")
        options[name] = value
    is_image = options.get("type", "") in {"image", "registry", "docker"}
    known = {"type", "name", "push", "push-by-digest", "name-canonical", "oci-mediatypes"}
    has_unknown_option = bool(options.keys() - known)
    has_repeated_key = len(entries) > len(options)  # which indicates several outputs
    if not is_image or has_unknown_option or has_repeated_key:
        raise NotConvertedError("'outputs' is converted only for an image: run docker buildx build with docker: true")
    return options


def _has_unclosed_quote(entries: list[str]) -> bool:
    return any(one.count('"') % 2 for one in entries)


def _unquoted(entry: str) -> str:
    """Remove the quotes of a CSV field, which is how the actions read an entry of a list."""
    return entry[1:-1].replace('""', '"') if entry[0] == entry[-1] == '"' else entry
