"""Interprets what an engine reports about a pull: its status lines, its errors, and the resulting image.

An `image` is the engine's inspect data of an image.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from http import HTTPStatus
from typing import Any, Final

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.registry.documents import RegistryError
from pistage.agent.runtimes.common.registry.references import parse_reference
from pistage.agent.runtimes.docker.engine.errors import EngineError
from pistage.core.plans.builds import BUILT_REPOSITORY, built_digest

#: Engines report a registry's HTTP status only in the error message.
_RATE_LIMITED: Final = re.compile(r"too ?many ?requests|\b(?:status|HTTP|code):? 429\b", re.IGNORECASE)
_SERVER_ERROR: Final = re.compile(r"\b5\d\d [A-Z]|\bHTTP 5\d\d\b")  # as in "503 Service Unavailable"
_DENIED: Final = re.compile(
    r"denied|unauthorized|forbidden|auth credentials|authentication required|\b(?:status|HTTP|code):? 40[13]\b",
    re.IGNORECASE,
)
#: The bare word "unknown" proves nothing. Docker puts it before every answer without a JSON body, and Go describes an
#: untrusted certificate with it.
_MISSING: Final = re.compile(
    r"(?:manifest|name)[ _]unknown|not found\s*$|\b404 Not Found|\b(?:status|HTTP|code):? 404\b", re.IGNORECASE
)
_UNKNOWN_STATUS: Final = 0  # the HTTP status of a RegistryError if the message does not reveal it
#: The statuses with which a pull reports the layers of an image. They usually mean that the image is new.
_LAYER_STATUSES: Final = frozenset({"Pulling fs layer", "Already exists"})
#: The status with which an engine announces a download. Any other one may also appear for an unchanged image.
_DOWNLOAD: Final = "Pulling fs layer"


class PullStatuses:
    """The statuses that one pull has reported so far."""

    def __init__(self) -> None:
        self._seen: set[str] = set()

    def add(self, line: Mapping[str, Any]) -> None:
        self._seen.add(str(line.get("status")))

    @property
    def is_empty(self) -> bool:
        """Return whether the pull has not got beyond looking up the tag."""
        return not self._seen

    @property
    def has_layers(self) -> bool:
        return not self._seen.isdisjoint(_LAYER_STATUSES)

    @property
    def has_download(self) -> bool:
        return _DOWNLOAD in self._seen

    @property
    def digest(self) -> str:
        """Return the digest from a status such as "Digest: sha256:…", or "" if there was none."""
        return next((status.removeprefix("Digest: ") for status in self._seen if status.startswith("Digest: ")), "")


def report_download(on_download: Callable[[], None], line: Mapping[str, Any]) -> None:
    """Call `on_download` if a line of a pull announces a download."""
    if line.get("status") == _DOWNLOAD:
        on_download()


@contextmanager
def as_registry_error() -> Iterator[None]:
    """Convert an engine's error to a RegistryError."""
    try:
        yield
    except EngineError as error:
        raise RegistryError(error.message, status=_guess_registry_status(error)) from None


def is_alias_of_built(image: Mapping[str, Any], name: str) -> bool:
    """Return whether `name` is another name, such as the image id, for an image that a step built and did not push.

    Such an image may be used only by the name that the build's output `image` gave it, which `built_digest` recognizes.
    """
    tags = image.get("RepoTags")
    if built_digest(name) or not tags:
        return False
    # A digest in the repository of `name` shows a pull. That of `pistage-build` does not, as it holds built images.
    is_pulled = BUILT_REPOSITORY not in name and bool(repository_digests(image, name))
    if is_pulled:
        return False
    # A built image has the tag `pistage-build:HEX`. Ignore any registry and path that the engine puts before it.
    return all(built_digest(tag.rpartition("/")[2]) for tag in tags)


def repository_digests(image: Mapping[str, Any], name: str) -> list[str]:
    """Return the digests by which the engine has pulled or pushed the image in the repository of `name`."""
    with suppress(ExecutionError):  # the name has a format that only the engine can parse
        asked = parse_reference(name)
        known = map(parse_reference, image.get("RepoDigests") or ())
        return sorted(
            one.digest for one in known if (one.registry, one.repository) == (asked.registry, asked.repository)
        )
    return []


def _guess_registry_status(error: EngineError) -> int:
    """Guess the registry's HTTP status from an engine's message."""
    if error.status == HTTPStatus.TOO_MANY_REQUESTS or _RATE_LIMITED.search(error.message):
        return HTTPStatus.TOO_MANY_REQUESTS
    if _SERVER_ERROR.search(error.message):
        return _UNKNOWN_STATUS
    if _DENIED.search(error.message):
        return HTTPStatus.FORBIDDEN
    if _MISSING.search(error.message):
        return HTTPStatus.NOT_FOUND
    return _UNKNOWN_STATUS
