"""Finds the repository of a cluster that a working tree is a clone of, by comparing the addresses of its remotes."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import quote, urlsplit

from pistage.core.repositories.submodule_urls import is_same_repository, public_url, submodule_url
from pistage.errors import Code, PistageError
from pistage.git.user_git import run_git_in_tree

if TYPE_CHECKING:
    from pistage.api_types.repository_states import RepositoryState

_GIT_S: Final = 60.0
_NAMED_MAX: Final = 10
#: An entry of `git config --list -z`: `remote.NAME.url`, a newline and the address. The groups are name and address.
_CONFIGURED: Final = re.compile(r"remote\.(.+)\.(?:url|pushurl)\n(.+)", re.DOTALL)
#: A line of `git remote --verbose`: the name, a tab, the address and `(fetch)` or `(push)`. It has the same groups.
_REWRITTEN: Final = re.compile(r"^(.+?)\t(.+) \((?:fetch|push)\)", re.MULTILINE)
#: `ssh://host/PATH` or `host:PATH`. The host needs two characters, because `C:` is a Windows drive.
_SSH_PATH: Final = re.compile(r"(?:ssh://[^/]+/|[^/:]{2,}:(?!//))(?P<path>.+)")

#: The addresses of each remote, by its name.
Remotes = Mapping[str, Sequence[str]]


def read_remotes(top: Path) -> Remotes:
    """Return the addresses of a working tree's remotes: as they are configured, and as `insteadOf` rewrites them."""

    async def git(*words: str) -> str:
        return (await run_git_in_tree(top, *words, timeout_s=_GIT_S)).decode(errors="replace")

    async def ask() -> tuple[str, str]:
        return await asyncio.gather(git("config", "--list", "-z"), git("remote", "--verbose"))

    settings, listed = asyncio.run(ask())
    configured = filter(None, map(_CONFIGURED.fullmatch, settings.split("\0")))
    remotes: dict[str, list[str]] = {}
    pairs = [found.groups() for found in (*configured, *_REWRITTEN.finditer(listed))]
    for name, address in dict.fromkeys(pairs):  # in order, without duplicates
        remotes.setdefault(name, []).append(address)
    return remotes


def find_repository(remotes: Remotes, repositories: Sequence[RepositoryState]) -> RepositoryState:
    """Return the only repository that has the address of a remote. Raise PistageError `usage` for none or several."""
    found = [one for one in repositories if _names_with(_is_address_of, remotes, one)]
    if len(found) == 1:
        return found[0]
    if found:
        message = "the remotes of this working tree match several repositories"
        raise PistageError(Code.USAGE, message, hint=f"name one with --repo: {_names(found)}")
    if not repositories:
        hint = "add it with pistage repo add, or choose another project with --project; --repo then names it"
        raise PistageError(Code.USAGE, "this project has no repository", hint=hint)
    if remotes:
        shown = [f"{name} {public_url(addresses[0])}".strip() for name, addresses in remotes.items()]
        message = f"no repository of this project has the address of a remote: {', '.join(shown[:_NAMED_MAX])}"
    else:
        message = "this working tree has no remote, so its repository is unknown"
    raise PistageError(Code.USAGE, message, hint=f"name the repository with --repo: {_names(repositories)}")


def remote_of(remotes: Remotes, repository: RepositoryState) -> str:
    """Return the name of a remote that has the repository's address, preferably `origin`, or "".

    If no remote has that address, the user has chosen the repository with `--repo`. A remote then also matches if it
    has an SSH address with the repository's path on any host, since the host may be an SSH alias.
    """
    names = _names_with(_is_address_of, remotes, repository) or _names_with(_is_alias_of, remotes, repository)
    return "origin" if "origin" in names else next(iter(names), "")


def _names_with(
    matches: Callable[[str, RepositoryState], bool], remotes: Remotes, repository: RepositoryState
) -> list[str]:
    """Return the names of the remotes that have an address which `matches` the repository."""
    names = []
    for name, addresses in remotes.items():
        if any(matches(address, repository) for address in addresses):
            names.append(name)
    return names


def _is_alias_of(address: str, repository: RepositoryState) -> bool:
    """Return whether `address` is an SSH address that would match the repository if it had the repository's host."""
    found = _SSH_PATH.fullmatch(address)
    host = urlsplit(repository["url"]).netloc.rpartition("@")[2]
    return found is not None and _is_address_of(f"ssh://{host}/{found['path']}", repository)


def _is_address_of(address: str, repository: RepositoryState) -> bool:
    """Return whether `address` is a spelling of the repository's clone URL or of the URL of its web page."""
    # For a remote, `../lib` is a local directory. `submodule_url` would wrongly resolve it against the URL.
    if address.startswith("."):
        return False
    page = repository.get("page_url", "")
    # The Git provider's URL is the page's URL without the path: `https://host/team/app` gives `https://host`.
    provider = page.removesuffix(f"/{quote(repository.get('path', ''))}")
    for known in filter(None, (repository["url"], page)):
        for spelling in _with_either_scheme(address):
            # A remote's address has the same forms as a submodule's, so the same function normalizes it.
            url = submodule_url(spelling, known, provider)
            if url is not None and is_same_repository(url, known, ignores_case=bool(repository.get("forge"))):
                return True
    return False


def _with_either_scheme(address: str) -> Iterator[str]:
    scheme, _, rest = address.partition("://")
    if scheme in {"http", "https"}:
        yield f"http://{rest}"
        yield f"https://{rest}"
    else:
        yield address


def _names(repositories: Sequence[RepositoryState]) -> str:
    more = ", … (see pistage repo ls)" if len(repositories) > _NAMED_MAX else ""
    return ", ".join(one["name"] for one in repositories[:_NAMED_MAX]) + more
