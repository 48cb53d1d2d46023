"""Converts Docker's GitHub actions for logins and builds to `build` steps, and gives an engine to jobs that use one.

`DOCKER_ACTIONS`, at the end, maps each action to its converter. A converter returns a script that replaces the action,
or sets keys of the Pistage step, `step.scope.step`. It works with these members of `step`:

- `given` holds the action's inputs that are not handled yet. Any that remain become a `todo`.
- `source`, `lines` and `text` take an input out of `given`: as written, split into entries, or with its `${{ }}`
  expressions evaluated. A "source" is an input as written.
- `ignore` drops the inputs in a space-separated list. Its second argument is the reason that the user is told.
- `word` converts a source to shell text for use in double quotes. `value` converts it to a template or, if only a
  script can compute it, to `{from_env: VARIABLE}`. Its second argument proposes the name of that variable.
- `exports` passes inputs to the script in environment variables. `need` adds a tool that the script calls.
- `prepare` adds a line to a script that runs before the step. `provide` defines the action's outputs for later steps.
- `say` tells the user about a change in behavior.

`step.job.contexts` holds what GitHub expressions can read, such as `steps.ID.outputs`. It is unrelated to a build's
context, the directory from which an image is built.

`step.scope.term` evaluates a source to a "term". Its class tells when the value is known:

- `KnownTerm`: now, as for `${{ matrix.os }}`. `texts` has its value in each matrix job.
- `PlannedTerm`: when a run is planned, as for `${{ github.ref }}`. `expression` is its value as a Pistage expression,
  and `truth` is the condition under which GitHub treats it as true.
- `RunningTerm`: only in a running step, as for `${{ secrets.TOKEN }}`.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Mapping
from typing import Any, Final

from pistage.core.values.nodes import SourcePosition, shortened
from pistage.importers.conversion import Draft, NotConvertedError
from pistage.importers.github.drafts import ActionConverter, ActionStep, JobDraft
from pistage.importers.github.expressions import KnownTerm, RunningTerm, running_variable
from pistage.importers.github.image_tags import metadata_script
from pistage.value import replace

LOGIN: Final = 'printf %s "$REGISTRY_PASSWORD" | docker login --password-stdin'
# By default, docker/build-push-action builds from the commit, which has no .git directory. To imitate that, the script
# `_COPY` copies the workspace to the directory `_CONTEXT`, and deletes every .git in the copy.
_CONTEXT: Final = "_context"
_COPY: Final = f"cp -a . /tmp/{_CONTEXT}; mv /tmp/{_CONTEXT} .\nfind {_CONTEXT} -name .git -prune -exec rm -rf '{{}}' +"
#: The term that replaces a build action's output `digest`.
_DIGEST: Final = running_variable("BUILD_DIGEST")
#: A script that uploads a README to Docker Hub. The two `{}` are the README's path and the repository, and `format`
#: turns doubled braces into single ones. The script has three commands:
#:
#: 1. Define `hub`, which sends the JSON on its stdin to a path of Docker Hub's API.
#: 2. Exchange the user name and password for a token.
#: 3. Upload the README's first 25,000 characters, and the short description unless it is empty.
_DESCRIPTION: Final = """\
hub() {{ curl -fsS -H 'Content-Type: application/json' --data-binary @- "https://hub.docker.com/v2/$@"; }}
token=$(jq -n '{{identifier: env.HUB_USER, secret: env.HUB_PASSWORD}}' | hub auth/token | jq -r .access_token)
jq -Rs '{{full_description: .[:25000], description: env.HUB_SUMMARY}} | del(.description | select(length == 0))' "{}" |
  hub "repositories/{}" -X PATCH -H "Authorization: Bearer $token" -o /dev/null
"""


def add_engine(job: JobDraft, reason: str, at: SourcePosition) -> None:
    """Give the task a private Docker engine if the job needs one.

    `reason` tells the user why the job needs an engine, and is "" if the caller found no reason. A job that sets up
    Docker but has no `build` step also gets an engine. A job without an engine loses its `docker login` steps, because
    each `build` step has its own logins.
    """
    steps = job.task["steps"]
    has_build = any("build" in one for one in steps)
    if not reason and job.has_docker_setup and not has_build:
        reason = "it sets up Docker"
    if reason:
        job.task["docker"] = True
        message = f"'{shortened(job.name)}' has docker: true, because {reason}; an agent must allow that (allow_docker)"
        job.conversion.change(at, message)
    else:
        steps[:] = [one for one in steps if LOGIN not in one.get("run", "")]


def remove_contexts(steps: list[Draft]) -> None:
    """After each build from a copy of the workspace, insert a step that deletes the copy.

    A step builds from a copy if the previous step runs `_COPY`. No clean-up follows the last step of the task.
    """
    for index in reversed(range(1, len(steps))):  # backwards, so that an insertion shifts no step that is still to come
        builds_from_copy = _COPY in steps[index - 1].get("run", "")
        is_last = index == len(steps) - 1
        if builds_from_copy and not is_last:
            steps.insert(index + 1, {"name": "Remove the build context", "when": "always", "run": f"rm -rf {_CONTEXT}"})


def _setup(step: ActionStep) -> None:
    step.ignore("version install use cache-binary cache-image cleanup keep-state driver driver-opts image platforms")
    options = "buildkitd-flags buildkitd-config buildkitd-config-inline config-inline buildx-version qemu-version"
    step.ignore(options, "agents configure the builder")
    step.provide({"name": step.scope.constant("default")})
    step.job.has_docker_setup = True
    if step.name.endswith(("qemu-action", "docker-buildx")):
        step.say("a build for another platform needs an agent on whose machine QEMU is installed")


def _login(step: ActionStep) -> str:
    step.ignore("logout")
    given = {key: step.source(key) for key in ("registry", "username", "password")}
    if _secret_in(step, given["password"]) == "github_token":
        given |= {"password": "${{ secrets.GHCR_TOKEN }}"}
        # The token alone identifies the user, and a scheduled run has no actor.
        given["username"] = re.sub(r"github\.actor\b", "github.repository_owner", given["username"])
        step.say("ghcr.io accepts no token of a GitHub App: store a token with write:packages as the secret ghcr-token")
    if not given["username"] or not given["password"]:
        raise NotConvertedError("a login needs 'username' and 'password'")
    # `export` is "" if the password became a variable or secret of the step, and otherwise a shell assignment.
    export = step.scope.set_variable("REGISTRY_PASSWORD", given["password"])
    registry = f' "{step.word(given["registry"])}"' if given["registry"] else ""
    script = f'{LOGIN} --username "{step.word(given["username"])}"{registry}\n'
    if export:
        script = f"{export}\n{script}"
    # Later builds need these inputs for their own `login`, so save a copy of the step that still has them.
    step.job.logins.append(replace(step, given=given))
    step.job.has_docker_setup = True
    return script


def _build(step: ActionStep) -> None:
    step.ignore("builder load pull github-token project")
    step.ignore("provenance sbom attests annotations", "the image gets no attestations or annotations")
    step.disclose("tags")  # an image's name is public, so `secrets.X` in it becomes `vars.X`
    context, dockerfile = _context(step)
    tags = step.lines("tags")
    push = step.source("push")
    tags, push = _with_output(step, tags, push)
    pushes = _condition(step, push)
    build = {
        "context": "" if context in {".", "./"} else step.value(context, "BUILD_CONTEXT"),
        "dockerfile": step.value(dockerfile, "BUILD_DOCKERFILE"),
        "target": step.value(step.source("target"), "BUILD_TARGET"),
        "args": _pairs(step, "build-args", "BUILD_ARG"),
        "labels": _pairs(step, "labels", "BUILD_LABEL"),
        "tags": _values(step, tags, "BUILD_TAG"),
        "platforms": _values(step, step.lines("platforms", ",\n"), "BUILD_PLATFORM"),
        "secrets": _secrets(step),
        "push": pushes,
        "login": _logins(step) if pushes else None,
    }
    if step.job.logins and pushes is not True:  # the build never pushes, or only under a condition
        step.say("a login is used only for a push: for private base images, run pistage registry login")
    options: dict[str, object] = {key: value for key, value in build.items() if value}
    if step.text("no-cache") == "true":
        options["cache"] = False
    step.scope.step["build"] = options or True  # `build: true` is a build with the default options
    for directory in re.findall(r"\bdest=([\w/.-]+)", step.given.get("cache-to", "")):
        step.prepare(f"mkdir -p {directory}")  # later scripts usually move it
    step.ignore("cache-from cache-to", "the agent keeps a layer cache")
    _provide_digest(step)


def _provide_digest(step: ActionStep) -> None:
    """Let later steps read the `digest` output of this build."""
    # Each build overwrites BUILD_DIGEST, so later steps can no longer read the `digest` output of an earlier build.
    contexts = step.job.contexts
    contexts.values = {name: term for name, term in contexts.values.items() if term != _DIGEST}
    # If this build may be skipped and an earlier one exists, the variable could still hold the earlier digest.
    if step.is_unconditional or not any("build" in one for one in step.job.task["steps"]):
        step.provide({"digest": _DIGEST})


def _context(step: ActionStep) -> tuple[str, str]:
    """Return the build context and the Dockerfile, both relative to the workspace."""
    context = step.source("context")
    dockerfile = step.source("file").removeprefix("./")
    if "://" in context:
        raise NotConvertedError("clone the repository with dep: Clone Repository, and build its directory")
    # The context is the commit if it is `{{defaultContext}}`, `{{defaultContext}}:DIRECTORY` or empty. The pattern's
    # leading `|` matches the empty string.
    of_git = re.fullmatch(r"|\{\{ *defaultContext *\}\}:?(.*)", context)
    if not of_git:
        return context, dockerfile
    # The action fetches the commit itself, so the task needs a checkout. `has_checkout` turns that on, and the key
    # `checkout` holds its options.
    step.job.has_checkout = True
    step.job.task.setdefault("checkout", {"submodules": True})
    if step.job.contexts.has_own_script:  # an earlier step runs a script of the user
        step.say("the context is the workspace with the changes of earlier steps, and not the commit")
    context = of_git[1] or ""
    wants_git_directory = "BUILDKIT_CONTEXT_KEEP_GIT_DIR" in step.given.get("build-args", "")
    if not wants_git_directory:  # build from a copy without .git
        step.prepare(_COPY)
        context = posixpath.join(_CONTEXT, context).rstrip("/")
    return context, posixpath.join(context, dockerfile) if dockerfile else ""


def _bake(step: ActionStep) -> str:
    step.ignore("builder github-token")
    step.ignore("provenance sbom", "the image gets no attestations")
    if step.text("source") not in {"", "."}:
        raise NotConvertedError("clone the 'source' with dep: Clone Repository, and run docker buildx bake")
    step.job.task.setdefault("checkout", {})
    step.job.has_checkout = True
    # `type=gha` is the cache service of GitHub Actions, which an agent does not have.
    settings = [one for one in step.lines("set") if not re.search(r"cache-(?:from|to)=type=gha", one)]
    words = [f'--file "{step.word(one.removeprefix("cwd://"))}"' for one in step.lines("files", ",\n")]
    words += [f'--set "{step.word(one)}"' for one in settings]
    words += [f'--{key}="{step.word(step.source(key))}"' for key in ("pull", "load", "push") if step.given.get(key)]
    words += [f'"{step.word(one)}"' for one in step.lines("targets", ",\n")]
    return f"docker buildx bake {' '.join(words)}\n"


def _description(step: ActionStep) -> str:
    """Convert the action that copies a README to Docker Hub."""
    names = {"username": "HUB_USER", "password": "HUB_PASSWORD", "short-description": "HUB_SUMMARY"}
    if not step.given.get("password"):
        raise NotConvertedError("it is converted only with 'password'")
    if "github.event.repository.description" in step.given.get("short-description", ""):
        step.ignore("short-description", "the repository's description is unknown here, so Docker Hub keeps its own")
    exports = step.exports(names)
    step.need("jq")
    readme = step.word(step.source("readme-filepath") or "README.md")
    repository = step.word(step.source("repository") or "${{ github.repository }}")
    step.scope.step["shell"] = "bash"
    return exports + _DESCRIPTION.format(readme, repository)


def _with_output(step: ActionStep, tags: list[str], push: str) -> tuple[list[str], str]:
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


def _condition(step: ActionStep, source: str) -> bool | str:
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


def _values(step: ActionStep, sources: list[str], variable: str) -> list[Any]:
    """Convert the entries of a list input. Those that a script must compute go into `variable`_1, `variable`_2, …."""
    if _has_unclosed_quote(sources):
        raise NotConvertedError("a quoted value with several lines is not converted: write it in 'build'")
    return [step.value(_unquoted(one), f"{variable}_{number}") for number, one in enumerate(sources, 1)]


def _has_unclosed_quote(entries: list[str]) -> bool:
    return any(one.count('"') % 2 for one in entries)


def _unquoted(entry: str) -> str:
    """Remove the quotes of a CSV field, which is how the actions read an entry of a list."""
    return entry[1:-1].replace('""', '"') if entry[0] == entry[-1] == '"' else entry


def _pairs(step: ActionStep, key: str, variable: str) -> Draft | list[Any]:
    """Convert NAME=VALUE lines to a mapping, or to a list if an expression supplies a name."""
    lines = step.lines(key)
    pairs = [re.fullmatch(r"([\w./-]+)=(.*)", _unquoted(one), re.DOTALL) for one in lines]
    if not all(pairs) or _has_unclosed_quote(lines):
        return _values(step, lines, variable)
    named = [pair.groups() for pair in pairs if pair]
    return {name: step.value(value, f"{variable}_{number}") for number, (name, value) in enumerate(named, 1)}


def _secrets(step: ActionStep) -> dict[str, str]:
    """Convert the `ID=${{ secrets.NAME }}` lines of the input `secrets` to a map from ID to Pistage secret."""
    pairs = (_unquoted(one).partition("=") for one in step.lines("secrets"))
    return {name: _secret(step, value) for name, _, value in pairs}


def _secret_in(step: ActionStep, source: str) -> str:
    """Return the name of the secret that an input consists of, or ""."""
    term = step.scope.term(source)
    return term.secret if isinstance(term, RunningTerm) else ""


def _secret(step: ActionStep, source: str) -> str:
    """Convert `${{ secrets.HUB_TOKEN }}` to the name `hub-token`, and record that the pipeline needs that secret."""
    if (name := _secret_in(step, source)) in {"", "github_token"}:
        raise NotConvertedError(f"{shortened(source)} is not a stored secret: store it, and name it in 'build'")
    return step.job.conversion.secret(name)


def _logins(step: ActionStep) -> list[Draft]:
    """Convert the job's earlier login steps to the `login` list of the build step `step`."""
    found: list[Draft] = []
    for number, login in enumerate(step.job.logins, 1):
        if not login.is_unconditional:
            login.say("the login is used whenever the build pushes, whatever its condition")
        # Evaluate the inputs in the contexts of the login step, but add any variables to the build step.
        evaluator = replace(step, scope=replace(step.scope, look_up=login.scope.look_up))
        entry: Draft = {}
        for key in ("registry", "username"):
            if value := evaluator.value(login.given[key], f"BUILD_{key.upper()}_{number}"):
                entry[key] = value
        entry["password"] = _secret(evaluator, login.given["password"])
        if entry not in found:
            found.append(entry)
    return found


DOCKER_ACTIONS: Final[Mapping[str, ActionConverter]] = {
    "docker/setup-buildx-action": _setup,
    "docker/setup-qemu-action": _setup,
    "docker/setup-compose-action": _setup,
    "docker/login-action": _login,
    "docker/metadata-action": metadata_script,
    "crazy-max/ghaction-docker-meta": metadata_script,  # the former name
    "crazy-max/ghaction-docker-buildx": _setup,
    "docker/build-push-action": _build,
    "depot/setup-action": _setup,
    "depot/build-push-action": _build,
    "docker/bake-action": _bake,
    "peter-evans/dockerhub-description": _description,
}
