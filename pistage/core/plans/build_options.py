"""Resolves the options of a `build` step against the step's variables, and validates them.

Every function raises an `invalid` error for a bad value.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final

from pistage.core.plans.builds import Build, BuildLogin, BuildValue
from pistage.core.plans.plan import RegistryAuth, Task
from pistage.core.plans.registries import (
    DOCKER_HUB,
    NAME_AND_TAG,
    check_registry_username,
    registry_host,
    registry_of,
    without_registry,
)
from pistage.core.plans.secrets import PUSH_LOGIN
from pistage.core.runtimes import PullPolicy
from pistage.core.values.text import truncate_end
from pistage.errors import Code, PistageError
from pistage.value import Frozen, Hidden, replace

_WORKSPACE: Final = "/workspace"
_PLATFORM: Final = re.compile(r"[a-z0-9]+(?:/[a-z0-9_.-]+){0,2}")
#: Finds where an empty value has left a gap in the name of an image, as in `ghcr.io/:main` or `shop:`.
_GAP: Final = re.compile(r"(?:^|/)(?:$|[/:._-])|:(?:$|[.-])")


class BuildOptions(Frozen):
    """The validated options of one build.

    `context` and `dockerfile` are absolute paths in the workspace. `secrets` is keyed by id, and `logins` by registry.
    `cache_image` is "" unless a registry holds the layer cache.
    """

    context: str
    dockerfile: str
    target: str
    args: Hidden[Mapping[str, str]]
    labels: Hidden[Mapping[str, str]]
    tags: tuple[str, ...]
    platforms: tuple[str, ...]
    secrets: Hidden[Mapping[str, str]]
    logins: Mapping[str, RegistryAuth]
    pushes: bool
    uses_cache: bool
    cache_image: str
    pull: PullPolicy | None

    @property
    def pushed_names(self) -> tuple[str, ...]:
        """Return the images that the build writes to registries. Only a build that pushes updates `cache_image`."""
        return tuple(filter(None, (*self.tags, self.cache_image))) if self.pushes else ()


def build_options(build: Build, workdir: str, env: Mapping[str, str]) -> BuildOptions:
    """Resolve a build's options. `env` has the step's variables and secrets."""
    secrets = {name: env[variable] for name, variable in build.secrets}
    logins = dict(_login(one, env) for one in build.logins)
    env = _without_credentials(env, build)
    context = workspace_path(workdir, _text(build.context, env))
    dockerfile = _text(build.dockerfile, env)
    cache = _text(build.cache, env).strip()  # "false" for no cache, "" or "true" for the default, or an image's name
    options = BuildOptions(
        context=context,
        dockerfile=workspace_path(workdir, dockerfile) if dockerfile else f"{context}/Dockerfile",
        target=_text(build.target, env).strip(),
        args=dict(_pairs(build.args, env, defaults=env)),
        labels=dict(_pairs(build.labels, env)),
        tags=tuple(dict.fromkeys(map(checked_tag, _entries(build.tags, env)))),
        platforms=tuple(map(checked_platform, _entries(build.platforms, env))),
        secrets=secrets,
        logins=logins,
        pushes=_text(build.push, env) == "true",
        uses_cache=cache != "false",
        cache_image="" if cache in {"", "true", "false"} else checked_tag(cache),
        pull=build.pull,
    )
    if options.pushes and not options.tags:
        raise PistageError(Code.INVALID, "a push needs a tag, but 'tags' is empty", hint="give one, or do not push")
    if options.cache_image and _full_name(options.cache_image) in map(_full_name, options.tags):
        hint = "give the cache a tag of its own, such as NAME:cache"
        raise PistageError(Code.INVALID, f"the cache would overwrite the image {cache}", hint=hint)
    return options


def without_incomplete_names(build: Build, env: Mapping[str, str]) -> tuple[Build, list[str]]:
    """Remove the tags and the cache image that have an empty part. Return the build and the removed names.

    A build that loses a name does not push.
    """
    tags = list(_entries(build.tags, env))
    cache = _text(build.cache, env).strip()
    names = [*tags, cache] if cache else tags
    removed = [name for name in names if _GAP.search(name)]
    if not removed:
        return build, []
    kept = tuple(BuildValue(text=tag) for tag in tags if tag not in removed)
    kept_cache = BuildValue() if cache in removed else build.cache
    return replace(build, tags=kept, push=Build().push, cache=kept_cache), removed  # the default `push` is false


def push_logins_of(task: Task, secrets: Iterable[str]) -> list[str]:
    """Return the names among `secrets` of the stored logins that a step of the task may push with."""
    logins = (name for name in secrets if name.startswith(PUSH_LOGIN))
    return [name for name in logins if _may_push_to(task, name.removeprefix(PUSH_LOGIN))]


def entries_in(text: str) -> list[str]:
    """Split a list of tags or platforms at commas and line breaks."""
    return [entry.strip() for entry in re.split("[,\n]", text) if entry.strip()]


def checked_tag(name: str) -> str:
    """Return the name of an image to build, with its host in lower case."""
    rest = without_registry(name)
    if re.fullmatch(NAME_AND_TAG, rest):
        # For a bad host, raise the general error below: in `shop:feature/login`, the real mistake is in the tag.
        with suppress(PistageError):
            return name if rest == name else f"{registry_host(registry_of(name))}/{rest}"
    hint = "write [REGISTRY/]NAME[:TAG], with NAME in lower case and only letters, digits, '_', '.' and '-' in TAG"
    raise PistageError(Code.INVALID, f"{_quoted(name)} is not a valid image tag", hint=hint)


def checked_platform(text: str) -> str:
    if not _PLATFORM.fullmatch(text):
        hint = "write OS/ARCHITECTURE, such as linux/arm64"
        raise PistageError(Code.INVALID, f"{_quoted(text)} is not a valid platform", hint=hint)
    return text


def workspace_path(workdir: str, text: str) -> str:
    """Return the absolute path of a build's context or Dockerfile."""
    path = posixpath.normpath(posixpath.join(workdir, text))
    if not f"{path}/".startswith(f"{_WORKSPACE}/"):
        hint = f"a build reads only files in {_WORKSPACE}: copy them there"
        raise PistageError(Code.INVALID, f"{_quoted(path)} is outside the workspace", hint=hint)
    return path


def _without_credentials(env: Mapping[str, str], build: Build) -> dict[str, str]:
    """Return `env` without the variables that hold the build's secrets and passwords.

    An entry of `args` without a value takes its value from `env`. The caller of an action could otherwise use that to
    turn a password into a build argument.
    """
    secret_variables = dict(build.secrets).values()
    password_variables = (one.password for one in build.logins)  # `password` is the name of a variable
    private = {*secret_variables, *password_variables}
    return {name: value for name, value in env.items() if name not in private}


def _may_push_to(task: Task, registry: str) -> bool:
    """Return whether a step of the task may push to `registry`. A name from a variable may be on any registry."""
    for step in task.steps():
        build = step.as_build
        if build is None or not build.may_push or step.skip_reason is not None:
            continue
        for name in (*build.tags, build.cache):
            if name.text in {"true", "false"}:  # `cache` names no image
                continue
            if name.variable or registry in map(registry_of, entries_in(name.text)):
                return True
    return False


def _full_name(name: str) -> str:
    """Spell out the default registry, namespace and tag of an image."""
    registry = registry_of(name)
    rest = without_registry(name)
    namespace = "library/" if registry == DOCKER_HUB and "/" not in rest else ""
    default_tag = "" if ":" in rest else ":latest"
    return f"{registry}/{namespace}{rest}{default_tag}"


def _entries(values: Iterable[BuildValue], env: Mapping[str, str]) -> Iterator[str]:
    for value in values:
        yield from entries_in(_text(value, env))


def _text(value: BuildValue, env: Mapping[str, str]) -> str:
    text = value.value_in(env)
    if text is None:
        hint = "set it in 'env', or write it to $PISTAGE_ENV in an earlier step"
        raise PistageError(Code.INVALID, f"the step reads the variable {value.variable}, which is not set", hint=hint)
    return text


def _pairs(
    values: Sequence[BuildValue], env: Mapping[str, str], defaults: Mapping[str, str] | None = None
) -> Iterator[tuple[str, str]]:
    """Yield the names and values of `args` or `labels`. A value either has its own name, or holds NAME=VALUE lines.

    As in `docker build`, a line with only a NAME takes its value from `defaults`, and is omitted if it is not among
    them. If `defaults` is None, its value is "".
    """
    for value in values:
        if value.name:
            yield value.name, _text(value, env)
            continue
        for line in filter(None, map(str.strip, _text(value, env).split("\n"))):
            name, has_value, text = line.partition("=")
            if not name:
                raise PistageError(Code.INVALID, f"{_quoted(line)} has no name", hint="write NAME=VALUE")
            if has_value or defaults is None:
                yield name, text
            elif name in defaults:
                yield name, defaults[name]


def _login(login: BuildLogin, env: Mapping[str, str]) -> tuple[str, RegistryAuth]:
    # As `docker login` does, accept a URL or the name of a repository.
    without_scheme = _text(login.registry, env).strip().rpartition("://")[2]
    host = without_scheme.partition("/")[0]
    username = _text(login.username, env).strip()
    if not username:
        raise PistageError(Code.INVALID, "the user name of a login is empty", hint="set 'username'")
    check_registry_username(username)
    password = _text(BuildValue(variable=login.password), env)
    if login.is_from_env and not password.strip():
        hint = "check the step that sets it"
        raise PistageError(Code.INVALID, f"the password in the variable {login.password} is empty", hint=hint)
    return registry_host(host or DOCKER_HUB), RegistryAuth(username=username, password=password)


def _quoted(text: str) -> str:
    return repr(truncate_end(text, 200))
