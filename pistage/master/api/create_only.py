"""The create-only condition of PUT requests: with `If-None-Match: *`, a request never replaces what exists."""

from __future__ import annotations

from aiohttp import hdrs, web

from pistage import wire
from pistage.core.commands.versions import CREATE_ONLY_SINCE
from pistage.errors import Code, PistageError
from pistage.master.api.idempotency import digest_of_request
from pistage.master.consensus.replica import Replica
from pistage.master.web.http import BODY_DIGEST, Handler


def is_create_only(request: web.Request) -> bool:
    """Return whether the request may only create its resource. Raise `usage` for any other condition in that header."""
    condition = request.headers.get(hdrs.IF_NONE_MATCH)
    if condition is None:
        return False
    if condition.strip() != "*":
        raise PistageError(Code.USAGE, "the header If-None-Match of a PUT request must be *", hint="* only creates")
    return True


def create_key_of(request: web.Request) -> str:
    """Return the `create_key` of the request's Raft command, which is empty unless the request is create-only.

    The key lets a retry succeed although its first try has created the resource. Only a retry has the same key: the
    same caller, idempotency key, URL and body. Without a body digest or an idempotency key, a retry cannot be
    recognized, and the key is random. Call this after reading the body, which computes its digest.
    """
    if not is_create_only(request):
        return ""
    if BODY_DIGEST not in request:
        return wire.new_id()
    # The key is stored, and the body may contain a secret. Someone who reads the key could test guesses of that secret
    # by hashing them. Including the caller's credentials in the hash prevents that.
    credentials = [request.headers.get(name, "") for name in (hdrs.AUTHORIZATION, hdrs.COOKIE)]
    return digest_of_request(request, *credentials, request.path_qs, request[BODY_DIGEST]) or wire.new_id()


def with_leader_check(replica: Replica, handler: Handler) -> Handler:
    """Wrap a PUT handler so that a create-only request is not forwarded to a leader that may be too old for it.

    Such a leader would ignore `If-None-Match`, and replace the existing resource.
    """

    async def answer(request: web.Request) -> web.StreamResponse:
        may_be_ignored = replica.command_version < CREATE_ONLY_SINCE and not replica.is_leading
        if may_be_ignored and is_create_only(request):
            message = "not every master supports this operation yet"
            raise PistageError(Code.UNAVAILABLE, message, hint="upgrade the others first")
        return await handler(request)

    return answer
