"""Chooses the Git credentials that an agent gets for a checkout.

A credential counts as read-only if it comes from a Git provider and is not that provider's main token. Any other
credential is handed out only for a private repository. The *flag* is the visibility that the provider's API reports.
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
from pistage.wire.git import GitRemote

_ANSWER_KEPT_S: Final = 30.0  # probe results are cached, so that the tasks of a run share one
_FLAG_S: Final = 5.0  # time limit for reading the flag
# Time limit for obtaining credentials. It is long enough to renew the token of a GitHub App. It also leaves time to
# probe the server and read the flag while an agent waits.
_LOGIN_S: Final = 6.0


class AgentRemotes:
    """Provides the Git URL and credentials for checkouts on agents. There is one instance per master."""

    def __init__(self, remotes: Remotes) -> None:
        self._remotes = remotes
        self._needs_login: dict[str, tuple[float, bool]] = {}  # by URL: when the result expires, and the result
        self._probing: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def remote_of(
        self, repository: StoredRepository, *, is_strict: bool, is_untrusted: bool = False
    ) -> GitRemote:
        """Return the Git remote for an agent.

        As a rule, the remote has a credential only if the repository is private. The exception is a read-only
        credential for a trusted run. It is given for a public repository too, because providers throttle anonymous
        downloads.

        Raises PistageError `forbidden` if a strict project has only the Git provider's main token for the repository.
        """
        anonymous = await self._remotes.anonymous_remote_of(repository)
        try:
            async with asyncio.timeout(_LOGIN_S):
                remote = await self._remotes.remote_of(repository)
        except TimeoutError:
            if not await self._is_private(repository, anonymous):
                return anonymous
            remote = await self._remotes.remote_of(repository)  # the API may only be slow
        except PistageError as error:
            # If the provider's API is down, a public repository can still be cloned without credentials.
            if error.code is not Code.UNAVAILABLE or await self._is_private(repository, anonymous):
                raise
            return anonymous
        name = repository.settings.forge  # of the Git provider; "" for a plain Git server
        is_read_only = await self._is_read_only(repository, remote)
        if is_read_only and not is_untrusted:
            return remote
        if not remote.password or not await self._is_private(repository, anonymous):
            return anonymous
        is_main_token = bool(name) and not is_read_only
        if is_strict and is_main_token:
            raise PistageError(  # agents do not display hints, so the remedy is in the message
                Code.FORBIDDEN,
                f"{repository.name} is private, and agents of the strict project {repository.project} never "
                f"get the Git provider's token: repeat `pistage forge add {name}` with a read-only "
                "--clone-token-file",
            )
        return remote

    async def _is_read_only(self, repository: StoredRepository, remote: GitRemote) -> bool:
        """Return whether the credential in `remote` comes from a Git provider, and is not its main token."""
        if not repository.settings.forge:
            return False
        provider = await self._remotes.load_forge(repository.project, repository.settings.forge)
        return remote.password != provider.credentials.token

    async def _is_private(self, repository: StoredRepository, anonymous: GitRemote) -> bool:
        """Return whether cloning a repository needs credentials, by asking its Git server without any.

        The Git server comes first, because it can require a login even for a repository that the API reports as public.
        If it neither serves the repository nor asks for a login, the provider's flag decides. If that is unknown too,
        the previous result is used. An outage therefore never causes credentials to be handed out for a repository
        that was public.
        """
        asked_at = time.monotonic()
        async with self._probing[anonymous.url]:
            expires_at, was_private = self._needs_login.get(anonymous.url, (asked_at, False))
            if asked_at < expires_at:
                return was_private
            answer = await probe_git(anonymous, pool=self._remotes.session.connector)
            kept_s = _ANSWER_KEPT_S
            # A plain Git server has no flag, and may ask for a login with 403, a redirect or a page.
            is_denied = answer in {GitAnswer.REFUSES, GitAnswer.OTHER_PAGE} and not repository.settings.forge
            if answer is GitAnswer.SERVES:
                is_private = False
            elif answer is GitAnswer.NEEDS_LOGIN or is_denied:
                is_private = True
            else:
                is_private = await self._fetch_flag(repository, default=was_private)
                kept_s = 0.0  # only the requests that waited for this result share it
            self._needs_login[anonymous.url] = time.monotonic() + kept_s, is_private
            return is_private

    async def _fetch_flag(self, repository: StoredRepository, *, default: bool) -> bool:
        """Return whether the provider's API reports the repository as private, or `default` without an answer."""
        with suppress(PistageError, TimeoutError):
            async with asyncio.timeout(_FLAG_S):
                if (at_forge := await self._remotes.at_forge(repository)) is not None:
                    return await at_forge.fetch_is_private()
        return default
