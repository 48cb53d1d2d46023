"""Converts Docker's GitHub actions for logins and builds to `build` steps, and gives an engine to jobs that use one.

For example, `docker/login-action` followed by `docker/build-push-action` becomes one `build` step with a `login`. The
login action first becomes a `docker login` script, which `add_engine` removes unless the job needs an engine.

`DOCKER_ACTIONS`, at the end, maps each action to its converter. A converter returns a script that replaces the action,
or sets keys of the Pistage step, `step.scope.step`. It must consume every input in `step.given`, either by reading it
(`source`, `text` or `lines`) or by dropping it (`ignore`). `step.word` converts an input to shell text for use in
double quotes, and `step.prepare` adds a line to a script that runs before the step.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Mapping
from typing import Final

from pistage.core.values.nodes import SourcePosition, shortened
from pistage.importers.conversion import Draft, NotConvertedError
from pistage.importers.github.build_inputs import (
    convert_list,
    convert_logins,
    convert_pairs,
    convert_secrets,
    push_condition,
    secret_name_in,
    tags_and_push_of,
)
from pistage.importers.github.drafts import ActionConverter, ActionStep, JobDraft
from pistage.importers.github.expressions import running_variable
from pistage.importers.github.image_tags import metadata_script
from pistage.value import replace

LOGIN: Final = 'printf %s "$REGISTRY_PASSWORD" | docker login --password-stdin'
# By default, docker/build-push-action builds from the commit, which has no .git directory. To imitate that, the script
# `_COPY_SCRIPT` copies the workspace to the directory `_CONTEXT_DIRECTORY`, and deletes every .git in the copy.
_CONTEXT_DIRECTORY: Final = "_context"
_COPY_SCRIPT: Final = (
    f"cp -a . /tmp/{_CONTEXT_DIRECTORY}; mv /tmp/{_CONTEXT_DIRECTORY} .\n"
    f"find {_CONTEXT_DIRECTORY} -name .git -prune -exec rm -rf '{{}}' +"
)
#: The term that replaces a build action's output `digest`.
_DIGEST: Final = running_variable("BUILD_DIGEST")
#: A script that uploads a README to Docker Hub. The two `{}` are the README's path and the repository, and `format`
#: turns doubled braces into single ones. The script has three commands:
#:
#: 1. Define `hub`, which sends the JSON on its stdin to a path of Docker Hub's API.
#: 2. Exchange the user name and password for a token.
#: 3. Upload the README's first 25,000 characters, and the short description unless it is empty.
_DESCRIPTION_SCRIPT: Final = """\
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

    A step builds from a copy if the previous step runs `_COPY_SCRIPT`. No clean-up follows the last step of the task.
    """
    for index in reversed(range(1, len(steps))):  # backwards, so that an insertion shifts no step that is still to come
        builds_from_copy = _COPY_SCRIPT in steps[index - 1].get("run", "")
        is_last = index == len(steps) - 1
        if builds_from_copy and not is_last:
            cleanup = {"name": "Remove the build context", "when": "always", "run": f"rm -rf {_CONTEXT_DIRECTORY}"}
            steps.insert(index + 1, cleanup)


def _convert_setup(step: ActionStep) -> None:
    step.ignore("version install use cache-binary cache-image cleanup keep-state driver driver-opts image platforms")
    options = "buildkitd-flags buildkitd-config buildkitd-config-inline config-inline buildx-version qemu-version"
    step.ignore(options, "agents configure the builder")
    step.provide({"name": step.scope.constant("default")})
    step.job.has_docker_setup = True
    if step.name.endswith(("qemu-action", "docker-buildx")):
        step.say("a build for another platform needs an agent on whose machine QEMU is installed")


def _convert_login(step: ActionStep) -> str:
    step.ignore("logout")
    given = {key: step.source(key) for key in ("registry", "username", "password")}
    if secret_name_in(step, given["password"]) == "github_token":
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


def _convert_build(step: ActionStep) -> None:
    step.ignore("builder load pull github-token project")
    step.ignore("provenance sbom attests annotations", "the image gets no attestations or annotations")
    step.disclose("tags")  # an image's name is public, so `secrets.X` in it becomes `vars.X`
    context, dockerfile = _context_and_dockerfile(step)
    tags = step.lines("tags")
    push = step.source("push")
    tags, push = tags_and_push_of(step, tags, push)
    pushes = push_condition(step, push)
    build = {
        "context": "" if context in {".", "./"} else step.value(context, "BUILD_CONTEXT"),
        "dockerfile": step.value(dockerfile, "BUILD_DOCKERFILE"),
        "target": step.value(step.source("target"), "BUILD_TARGET"),
        "args": convert_pairs(step, "build-args", "BUILD_ARG"),
        "labels": convert_pairs(step, "labels", "BUILD_LABEL"),
        "tags": convert_list(step, tags, "BUILD_TAG"),
        "platforms": convert_list(step, step.lines("platforms", ",\n"), "BUILD_PLATFORM"),
        "secrets": convert_secrets(step),
        "push": pushes,
        "login": convert_logins(step) if pushes else None,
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
    contexts = step.job.contexts  # what GitHub expressions can read; unrelated to a build's context
    contexts.values = {name: term for name, term in contexts.values.items() if term != _DIGEST}
    # If this build may be skipped and an earlier one exists, the variable could still hold the earlier digest.
    if step.is_unconditional or not any("build" in one for one in step.job.task["steps"]):
        step.provide({"digest": _DIGEST})


def _context_and_dockerfile(step: ActionStep) -> tuple[str, str]:
    """Return the build context and the Dockerfile, both relative to the workspace."""
    context = step.source("context")
    dockerfile = step.source("file").removeprefix("./")
    if "://" in context:
        raise NotConvertedError("clone the repository with dep: Clone Repository, and build its directory")
    # The context is the commit if it is `{{defaultContext}}`, `{{defaultContext}}:DIRECTORY` or empty. The pattern's
    # leading `|` matches the empty string.
    git_context = re.fullmatch(r"|\{\{ *defaultContext *\}\}:?(.*)", context)
    if not git_context:
        return context, dockerfile
    # The action fetches the commit itself, so the task needs a checkout. `has_checkout` turns that on, and the key
    # `checkout` holds its options.
    step.job.has_checkout = True
    step.job.task.setdefault("checkout", {"submodules": True})
    if step.job.contexts.has_own_script:  # an earlier step runs a script of the user
        step.say("the context is the workspace with the changes of earlier steps, and not the commit")
    context = git_context[1] or ""
    wants_git_directory = "BUILDKIT_CONTEXT_KEEP_GIT_DIR" in step.given.get("build-args", "")
    if not wants_git_directory:  # build from a copy without .git
        step.prepare(_COPY_SCRIPT)
        context = posixpath.join(_CONTEXT_DIRECTORY, context).rstrip("/")
    return context, posixpath.join(context, dockerfile) if dockerfile else ""


def _convert_bake(step: ActionStep) -> str:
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


def _convert_description(step: ActionStep) -> str:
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
    return exports + _DESCRIPTION_SCRIPT.format(readme, repository)


DOCKER_ACTIONS: Final[Mapping[str, ActionConverter]] = {
    "docker/setup-buildx-action": _convert_setup,
    "docker/setup-qemu-action": _convert_setup,
    "docker/setup-compose-action": _convert_setup,
    "docker/login-action": _convert_login,
    "docker/metadata-action": metadata_script,
    "crazy-max/ghaction-docker-meta": metadata_script,  # the former name
    "crazy-max/ghaction-docker-buildx": _convert_setup,
    "docker/build-push-action": _convert_build,
    "depot/setup-action": _convert_setup,
    "depot/build-push-action": _convert_build,
    "docker/bake-action": _convert_bake,
    "peter-evans/dockerhub-description": _convert_description,
}
