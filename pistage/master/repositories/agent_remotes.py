"""Chooses the Git credentials that an agent gets for a checkout.

A credential counts as read-only if it comes from a Git provider and is not that provider's main token. The first rule
that applies decides:

1. A trusted run gets a read-only credential, even for a public repository, since providers throttle anonymous clones.
2. A public repository is cloned without a credential.
3. In a strict project, a checkout that would need the provider's main token is refused.
4. Otherwise, the agent gets the repository's credential.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from contextlib import suppress
from typing import Final

from pistage.core.machine.repositories.rows import StoredRepository
from pistage.errors import Code, PistageError
from pistage.git.probe import GitAnswer, probe_git
from pistage.master.repositories.remotes import Remotes
from pistage.value import Frozen
from pistage.wire.git import GitRemote

_ANSWER_KEPT_S: Final = 30.0  # probe results are cached, so that the tasks of a run share one
_VISIBILITY_S: Final = 5.0  # time limit for asking the API whether a repository is private
# Time limit for obtaining credentials. It is long enough to renew the token of a GitHub App. It also leaves time to
# probe the server and ask the API while an agent waits.
_LOGIN_S: Final = 6.0


class _Visibility(Frozen):
    """The cached result of asking whether a repository is private."""

    is_private: bool
    expires_at: float  # monotonic


class AgentRemotes:
    """Provides the Git URL and credentials for checkouts on agents. There is one instance per master."""

    def __init__(self, remotes: Remotes) -> None:
        self._remotes = remotes
        self._visibilities: dict[str, _Visibility] = {}  # by URL
        self._probe_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def remote_of(
        self, repository: StoredRepository, *, is_strict: bool, is_untrusted: bool = False
    ) -> GitRemote:
        """Return the Git remote for an agent, by the rules in the module's docstring.

        Raises PistageError `forbidden` if a strict project has only the Git provider's main token for the repository.
        """
        anonymous = await self._remotes.anonymous_remote_of(repository)
        remote = await self._fetch_credentials(repository, anonymous)
        if remote is None:
            return anonymous
        provider_name = repository.settings.forge  # "" for a plain Git server
        is_read_only = await self._is_read_only(repository, remote)
        if is_read_only and not is_untrusted:
            return remote
        if not remote.password or not await self._is_private(repository, anonymous):
            return anonymous
        is_main_token = bool(provider_name) and not is_read_only
        if is_strict and is_main_token:
            raise PistageError(  # agents do not display hints, so the remedy is in the message
                Code.FORBIDDEN,
                f"{repository.name} is private, and agents of the strict project {repository.project} never "
                f"get the Git provider's token: repeat `pistage forge add {provider_name}` with a read-only "
                "--clone-token-file",
            )
        return remote

    async def _fetch_credentials(self, repository: StoredRepository, anonymous: GitRemote) -> GitRemote | None:
        """Return the remote with its credentials, or None if the API is slow or down and the repository is public."""
        try:
            async with asyncio.timeout(_LOGIN_S):
                return await self._remotes.remote_of(repository)
        except TimeoutError:
            if not await self._is_private(repository, anonymous):
                return None
            return await self._remotes.remote_of(repository)  # the API may only be slow
        except PistageError as error:
            if error.code is not Code.UNAVAILABLE or await self._is_private(repository, anonymous):
                raise
            return None

    async def _is_read_only(self, repository: StoredRepository, remote: GitRemote) -> bool:
        """Return whether the credential in `remote` comes from a Git provider, and is not its main token."""
        if not repository.settings.forge:
            return False
        provider = await self._remotes.load_forge(repository.project, repository.settings.forge)
        return remote.password != provider.credentials.token

    async def _is_private(self, repository: StoredRepository, anonymous: GitRemote) -> bool:
        """Return whether cloning a repository needs credentials, by asking its Git server without any.

        The Git server comes first, because it can require a login even for a repository that the API reports as public.
        If it neither serves the repository nor asks for a login, the provider's API decides. If that is unknown too,
        the previous result is used. An outage therefore never causes credentials to be handed out for a repository
        that was public.
        """
        asked_at = time.monotonic()
        async with self._probe_locks[anonymous.url]:
            previous = self._visibilities.get(anonymous.url, _Visibility(is_private=False, expires_at=asked_at))
            if asked_at < previous.expires_at:
                return previous.is_private
            answer = await probe_git(anonymous, pool=self._remotes.session.connector)
            is_private = _is_private_by_answer(answer, has_provider=bool(repository.settings.forge))
            cached_s = _ANSWER_KEPT_S
            if is_private is None:
                is_private = await self._is_private_by_api(repository, default=previous.is_private)
                cached_s = 0.0  # only the requests that waited for this result share it
            self._visibilities[anonymous.url] = _Visibility(
                is_private=is_private, expires_at=time.monotonic() + cached_s
            )
            return is_private

    async def _is_private_by_api(self, repository: StoredRepository, *, default: bool) -> bool:
        """Return whether the provider's API reports the repository as private, or `default` without an answer."""
        with suppress(PistageError, TimeoutError):
            async with asyncio.timeout(_VISIBILITY_S):
                if (at_forge := await self._remotes.at_forge(repository)) is not None:
                    return await at_forge.fetch_is_private()
        return default


def _is_private_by_answer(answer: GitAnswer, *, has_provider: bool) -> bool | None:
    """Interpret a Git server's answer to an anonymous request. Return None if the answer does not decide."""
    if answer is GitAnswer.SERVES:
        return False
    if answer is GitAnswer.NEEDS_LOGIN:
        return True
    # A plain Git server has no API to ask, and may demand a login with 403, a redirect or a page.
    if not has_provider and answer in {GitAnswer.REFUSES, GitAnswer.OTHER_PAGE}:
        return True
    return None
