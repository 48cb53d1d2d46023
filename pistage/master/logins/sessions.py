"""Browser login sessions: creates them, validates their cookies, and tracks when they were last used.

Session secrets are looked up by an HMAC that is keyed with the cluster token. Changing that token therefore ends every
session.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import logging
import re
import secrets
from collections.abc import Callable, Iterable
from typing import Final

import aiohttp
from aiohttp import web

from pistage.core import limits
from pistage.core.commands import LapseGroups, LogIn, RefreshLogins, RefreshTokens, UseLoginLink
from pistage.errors import Code, PistageError
from pistage.master.access.directory import Directory
from pistage.master.consensus.freshness import until_fresh
from pistage.master.consensus.peers import Peers
from pistage.master.consensus.replica import Replica
from pistage.master.state.queries import invitation_queries
from pistage.master.state.queries.access import sso_queries
from pistage.master.web.csrf import COOKIE, Login, set_cookie

log = logging.getLogger(__name__)

#: The route at which other masters report recently used sessions to the leader.
USES_PATH: Final = "/raft/v1/logins"
_COOKIE_CHARS: Final = 8  # characters of the Raft group id in the cookie's name
_REPORT_EVERY_S: Final = 60.0
_LOOK_EVERY_S: Final = 60.0
_ANSWER_S: Final = 10.0
_SECRET_BYTES: Final = 32
_SECRET: Final = re.compile(r"[A-Za-z0-9_-]{20,100}")


class Logins:
    """Creates and validates browser login sessions.

    Run `serve` on every master. `now_ms` returns the cluster's agreed time.
    """

    def __init__(
        self,
        replica: Replica,
        peers: Peers,
        token: str | None,
        now_ms: Callable[[], int],
        directory: Directory | None = None,
    ) -> None:
        self._directory = directory  # in-memory cache; without it, sessions are read from the state
        self._replica = replica
        self._peers = peers
        self._now_ms = now_ms
        self._token = (token or "").encode("utf-8", "surrogateescape")
        self._used: dict[str, None] = {}  # an ordered set of the digests whose use has not been reported yet
        self.cookie = COOKIE + replica.identity.group_id[-_COOKIE_CHARS:]

    def is_token(self, text: str) -> bool:
        """Return whether `text` is the cluster token, using a constant-time comparison."""
        return bool(self._token) and hmac.compare_digest(text.encode(), self._token)

    def digest_of(self, secret: str) -> str:
        """Return the HMAC under which the state stores a session secret."""
        return hmac.new(self._token, b"pistage login " + secret.encode(), hashlib.sha256).hexdigest()

    async def log_in(self, request: web.Request, response: web.Response, owner: str, *, link: str = "") -> int:
        """Create a session for the already authenticated `owner`, set its cookie, and return its expiry time.

        Call this on the leader. `link` is the digest of the one-time login link that this login consumes, if any.
        """
        secret = secrets.token_urlsafe(_SECRET_BYTES)
        digest = self.digest_of(secret)
        idle_ms = limits.LOGIN_IDLE_MS
        age_ms = limits.LOGIN_AGE_MS
        outcome = await self._replica.propose(
            UseLoginLink(link=link, digest=digest, idle_ms=idle_ms, age_ms=age_ms)
            if link
            else LogIn(digest=digest, owner=owner, idle_ms=idle_ms, age_ms=age_ms)
        )
        set_cookie(request, response, self.cookie, secret)
        return int(str(outcome.value["ends_at"]))

    async def find(self, secret: str) -> Login | None:
        """Return the session with this secret and mark it as used, or None if it is unknown or has expired.

        Raises PistageError `unavailable` if this master does not know the session and cannot check with a leader.
        """
        if not _SECRET.fullmatch(secret):
            return None
        digest = self.digest_of(secret)
        login = await self._read(digest)
        if login is None:  # the session may be new, and this master may be lagging
            await until_fresh(self._replica)
            login = await self._read(digest)
        now = self._now_ms()
        if login is None or login.ends_at <= now:
            return None
        if login.used_at < now - limits.LOGIN_USE_KNOWN_MS:  # a recently recorded use is not recorded again
            self.note_used([digest])
        return login

    async def until_ended(self, secret: str) -> None:
        """Wait until the session has ended, polling once a minute. Waiting does not count as using the session."""
        digest = self.digest_of(secret)
        while True:
            login = await self._read(digest)
            if login is None or login.ends_at <= self._now_ms():
                return
            await asyncio.sleep(_LOOK_EVERY_S)

    async def _read(self, digest: str) -> Login | None:
        if self._directory is not None:
            await self._directory.until_current()
            session = self._directory.sessions.get(digest)
            if session is None:
                return None
            return Login(owner=session.owner, used_at=session.used_at, ends_at=session.ends_at)
        async with self._replica.reader.single() as snapshot:
            return await invitation_queries.login(snapshot, digest)

    # --- usage tracking ------------------------------------------------------------------------------------------

    def note_used(self, digests: Iterable[str]) -> None:
        """Note that these login sessions or API tokens, identified by their digests, were used.

        They are included in the next periodic report to the leader.
        """
        self._used |= dict.fromkeys(digests)
        while len(self._used) > limits.LOGINS_MAX:
            self._used.pop(next(iter(self._used)))

    async def serve(self) -> None:
        """Report once a minute which logins were used, until cancelled.

        Batching the reports means that any number of requests cause only one change to the replicated state.
        """
        while True:
            await asyncio.sleep(_REPORT_EVERY_S)
            try:
                await self.report()
            except (PistageError, aiohttp.ClientError, TimeoutError) as error:
                log.info("reporting login usage failed; will retry: %s", str(error) or type(error).__name__)

    async def report(self) -> None:
        """Report to the leader which login sessions and API tokens were used since the last report.

        On the leader itself, this records that usage in the state, and removes expired sessions and lapsed SSO group
        memberships.
        """
        used = list(self._used)[: limits.LOGIN_USES_AT_ONCE]
        if self._replica.is_leading:
            await self._record_uses(used)
            if await self._has_lapsed_groups():
                await self._replica.propose(LapseGroups())
        elif used:
            await self._send_to_leader(used)
        for digest in used:
            self._used.pop(digest, None)

    async def _record_uses(self, used: list[str]) -> None:
        """Record the use of the API tokens and sessions with these digests, and remove expired sessions."""
        known_tokens = self._directory.tokens if self._directory else {}
        tokens = tuple(digest for digest in used if digest in known_tokens)
        if tokens:
            await self._replica.propose(RefreshTokens(used=tokens))
        logins = tuple(digest for digest in used if digest not in known_tokens)
        if logins or await self._has_expired_sessions():
            await self._replica.propose(
                RefreshLogins(used=logins, idle_ms=limits.LOGIN_IDLE_MS, age_ms=limits.LOGIN_AGE_MS)
            )

    async def _has_expired_sessions(self) -> bool:
        async with self._replica.reader.single() as snapshot:
            return await invitation_queries.has_ended_logins(snapshot, self._replica.now_ms())

    async def _has_lapsed_groups(self) -> bool:
        async with self._replica.reader.single() as snapshot:
            return await sso_queries.has_lapsed_groups(snapshot, self._replica.now_ms())

    async def _send_to_leader(self, used: list[str]) -> None:
        url = self._peers.url_of(self._replica.leader or "")
        if url is None:
            raise PistageError(Code.UNAVAILABLE, "the masters have no leader now")
        timeout = aiohttp.ClientTimeout(total=_ANSWER_S)
        async with self._peers.http.post(url + USES_PATH, json=used, timeout=timeout, raise_for_status=True):
            pass
