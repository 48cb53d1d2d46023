"""Decides which Git credentials an agent gets for a checkout: the least that can fetch the repository."""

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

_ANSWER_KEPT_S: Final = 30.0  # the tasks of a run share one probe
_PROBE_S: Final = 20.0
#: Errors of Git that say nothing about who may read the repository.
_OUTAGE: Final = re.compile(r"returned error: (5\d\d|429)|took longer|unable to access(?!.*returned error)")


class AgentRemotes:
    """One per master."""

    def __init__(self, remotes: Remotes) -> None:
        self._remotes = remotes
        self._needs_login: dict[str, tuple[float, bool]] = {}  # by address, with the time of the probe
        self._probing: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def remote_of(self, repository: StoredRepository, *, is_strict: bool) -> GitRemote:
        """Without a login if the repository is public.

        PistageError `forbidden` if a strict project has only the forge's own token for it.
        """
        remote = await self._remotes.remote_of(repository)
        anonymous = replace(remote, username="", password="")
        if not remote.password or not await self._is_private(anonymous):
            return anonymous
        if is_strict and (name := repository.settings.forge):
            forge = await self._remotes.load_forge(repository.project, name)
            if remote.password == forge.credentials.token:
                raise PistageError(  # agents show no hint
                    Code.FORBIDDEN,
                    f"{repository.name} is private, and agents of the strict project {repository.project} never "
                    f"get the Git provider's token: repeat `pistage forge add {name}` with a read-only "
                    "--clone-token-file",
                )
        return remote

    async def _is_private(self, anonymous: GitRemote) -> bool:
        """Git is asked, not the forge's API: a server can demand a login for a repository that it calls public.

        In an outage the last answer counts. Without one, no login is given away.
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
                    return False  # not kept, so that the task's retry gets a login if it needs one
            self._needs_login[anonymous.url] = time.monotonic(), is_private
            return is_private
