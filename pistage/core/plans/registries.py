"""Container registry hosts and image references: parsing, normalization and pull policies."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from pistage.core.runtimes import PullPolicy
from pistage.core.values.stable_unicode import stable_lower
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from pistage.core.plans.plan import Task

DOCKER_HUB: Final = "docker.io"
_NAMES_OF_DOCKER_HUB: Final = frozenset(
    {DOCKER_HUB, "index.docker.io", "registry-1.docker.io", "registry.hub.docker.com", "hub.docker.com"}
)
#: The URL form of Docker Hub, as used in Docker's own configuration.
_URL_OF_DOCKER_HUB: Final = re.compile(r"https://([a-z0-9.-]+)(?:/v[12])?/?")
#: One dot-separated part of a DNS name.
_LABEL: Final = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
#: A DNS name or an IPv6 address in brackets, and an optional port. The groups are the two parts.
_HOST: Final = re.compile(rf"({_LABEL}(?:\.{_LABEL})*|\[[0-9a-f:.]+\])(?::([0-9]{{1,5}}))?")
_HOST_CHARS_MAX: Final = 253 + len(":65535")
_PORT_MAX: Final = 65_535
#: One slash-separated part of a repository name: letters and digits, joined by ".", "_", "__" or dashes.
_PART: Final = r"[a-z0-9]+(?:(?:\.|__?|-+)[a-z0-9]+)*"
#: The pattern of an image name without its registry and digest. The groups are the repository and the tag.
NAME_AND_TAG: Final = rf"({_PART}(?:/{_PART})*)(?::([A-Za-z0-9_][A-Za-z0-9_.-]{{0,127}}))?"
#: Pull policies, ordered by how often they contact the registry. None stands for a policy that is not set.
_POLICIES: Final = (PullPolicy.NEVER, PullPolicy.MISSING, None, PullPolicy.ALWAYS)


def registry_host(text: str) -> str:
    """Normalize a registry host to the form used in image names, with its port if any. Docker Hub is `docker.io`.

    Raise an `invalid` error for anything else, such as a URL.
    """
    host = text.lower()
    url = _URL_OF_DOCKER_HUB.fullmatch(host)
    name = host if url is None else url[1]
    if name in _NAMES_OF_DOCKER_HUB:
        return DOCKER_HUB
    if "/" in host:
        _, _, after_scheme = host.partition("://")
        bare, _, _ = (after_scheme or host).partition("/")
        hint = f"write {bare}" if _HOST.fullmatch(bare) else "write the host as in an image name: ghcr.io"
        raise PistageError(
            Code.INVALID, f"{text[:100]!r} must be only a registry host, without a scheme or path", hint=hint
        )
    found = _HOST.fullmatch(host)
    if found is None or len(host) > _HOST_CHARS_MAX or not _is_port_or_absent(found[2]):
        hint = "write the host as in an image name: ghcr.io, or registry.example.org:5000"
        raise PistageError(Code.INVALID, f"{text[:100]!r} is not the host of a registry", hint=hint)
    if not _is_host(host):
        hint = f"write a port if it is a machine, {host}:5000; Docker Hub is {DOCKER_HUB}"
        message = f"{host!r} cannot be a registry host: it must contain a dot or a port"
        raise PistageError(Code.INVALID, message, hint=hint)
    return host


def check_registry_username(username: str) -> None:
    """Raise an `invalid` error unless `username` is valid for a registry login."""
    if not username:
        raise PistageError(Code.INVALID, "the user name is empty", hint="give it with -u")
    if ":" in username or not username.isprintable():
        # HTTP Basic authentication cannot send such a name (RFC 7617 §2). The message does not quote it, because a
        # password may follow the colon.
        hint = "give the password separately"
        raise PistageError(Code.INVALID, "the user name must not contain a colon or control characters", hint=hint)


def registry_of(image: str) -> str:
    """Return the host of the registry from which container engines pull `image`."""
    host, slash, _ = image.partition("/")
    if not slash or not _is_host(host):
        return DOCKER_HUB
    host = stable_lower(host)
    return DOCKER_HUB if host in _NAMES_OF_DOCKER_HUB else host


def without_registry(image: str) -> str:
    """Return an image name without its registry host."""
    host, slash, rest = image.partition("/")
    return rest if slash and _is_host(host) else image


def address_of(registry: str) -> str:
    """Return the server address under which engines and their clients expect the credentials for a registry."""
    return "https://index.docker.io/v1/" if registry == DOCKER_HUB else registry


def registries_of(task: Task) -> frozenset[str]:
    """Return the registries of the task's images that have no credentials in the pipeline file."""
    registries = set()
    for container in task.containers:
        has_login = container.auth is not None and bool(container.auth.username)
        if container.image and not has_login:
            registries.add(registry_of(container.image))
    return frozenset(registries)


def policies_of(task: Task, default: PullPolicy | None = None) -> dict[str, PullPolicy | None]:
    """Return the pull policy for each container image that a task uses.

    Several containers may use the same image with different policies. The policy that contacts the registry most often
    then applies.
    """
    # `_POLICIES` has the policy with the most contact last, so that policy overwrites the others in the result.
    ranked = sorted(task.containers, key=lambda one: _POLICIES.index(one.pull or default))
    return {one.image: one.pull or default for one in ranked if one.image}


def digest_in(image: str) -> str:
    """Return the digest in an image reference, or "" if it has none."""
    return image.partition("@")[2]


def with_digest(image: str, digest: str) -> str:
    """Pin a container image to `digest`, by returning the reference `NAME@DIGEST`."""
    return f"{image.partition('@')[0]}@{digest}"


def _is_port_or_absent(digits: str | None) -> bool:
    return digits is None or 0 < int(digits) <= _PORT_MAX


def _is_host(first: str) -> bool:
    """Return whether the first component of an image name is a host rather than a Docker Hub namespace."""
    return first == "localhost" or "." in first or ":" in first or first != stable_lower(first)
