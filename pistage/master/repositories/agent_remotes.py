"""Chooses the Git credentials that an agent gets for a checkout: the least privileged that can fetch the repository."""

from __future__ import annotations

import asyncio
import re
import time
from collections import defaultdict
from pathlib import Path
from typing import Final

from pistage.core.machine.repositories.rows import StoredRepository
from pistage.errors import Code, PistageError
from pistage.git.program import GitError, run_git
from pistage.master.repositories.remotes import Remotes
from pistage.value import replace
from pistage.wire.git import GitRemote

_ANSWER_KEPT_S: Final = 30.0  # probe results are cached, so that the tasks of a run share one
_PROBE_S: Final = 20.0
#: Git errors that indicate an outage, and so reveal nothing about who may read the repository.
_OUTAGE: Final = re.compile(r"returned error: (5\d\d|429)|took longer|unable to access(?!.*returned error)")


class AgentRemotes:
    """Provides the Git URL and credentials for checkouts on agents. There is one instance per master."""

    def __init__(self, remotes: Remotes) -> None:
        self._remotes = remotes
        self._needs_login: dict[str, tuple[float, bool]] = {}  # probe time and result, by URL
        self._probing: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def remote_of(self, repository: StoredRepository, *, is_strict: bool) -> GitRemote:
        """Return the Git remote for an agent, without credentials if the repository is public.

        Raises PistageError `forbidden` if a strict project has only the Git provider's main token for the repository.
        """
        remote = await self._remotes.remote_of(repository)
        anonymous = replace(remote, username="", password="")
        if not remote.password or not await self._is_private(anonymous):
            return anonymous
        if is_strict and (name := repository.settings.forge):
            forge = await self._remotes.load_forge(repository.project, name)
            if remote.password == forge.credentials.token:
                raise PistageError(  # agents do not display hints, so the remedy is in the message
                    Code.FORBIDDEN,
                    f"{repository.name} is private, and agents of the strict project {repository.project} never "
                    f"get the Git provider's token: repeat `pistage forge add {name}` with a read-only "
                    "--clone-token-file",
                )
        return remote

    async def _is_private(self, anonymous: GitRemote) -> bool:
        """Return whether cloning a repository needs credentials, by trying `git ls-remote` without any.

        The Git provider's API is not used, because a server can require a login even for a repository that the API
        reports as public.

        If the server is down, the previous result is returned. Without a previous result, False is returned, so that no
        credentials are handed out.
        """
        async with self._probing[anonymous.url]:
            probed_at, is_private = self._needs_login.get(anonymous.url, (None, False))
            if probed_at is not None and time.monotonic() - probed_at < _ANSWER_KEPT_S:
                return is_private
            words = ("ls-remote", "--heads", "--", anonymous.url, "HEAD")
            try:
                await run_git(Path("/"), *words, remote=anonymous, timeout_s=_PROBE_S)
                is_private = False
            except GitError as refusal:
                if _OUTAGE.search(refusal.message) is None:
                    is_private = True
                elif not is_private:
                    return False  # not cached, so that the task's retry gets credentials if it needs them
            self._needs_login[anonymous.url] = time.monotonic(), is_private
            return is_private
