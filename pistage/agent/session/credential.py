"""Joining a cluster with a join token ("invitation" in identifiers).

The agent generates its own secret, and writes it to the file `credential` in its data directory. It then presents the
join token to a master, together with a digest of the secret. Once the masters have accepted that, the secret is the
agent's token. `_Credential` describes the file.
"""

from __future__ import annotations

import asyncio
import json
import logging
import secrets
import time
from pathlib import Path
from typing import Any, Final, NotRequired, TypedDict, cast

import aiohttp

from pistage.agent.directory import lock_directory, renew_id, replace_file
from pistage.agent.idleness import disconnected_timeout_s
from pistage.agent.session.authentication import MasterAccess
from pistage.agent.session.master_calls import refusal_in
from pistage.client.tls import cluster_tls_context
from pistage.config.layers import read_authority
from pistage.config.services import AgentConfig
from pistage.errors import TRANSIENT_CODES, Code, PistageError
from pistage.file_status import exists
from pistage.value import replace
from pistage.wire.invitations import JOIN_PATH, PROOF, Invitation, digest_of, parse_join_token, proof_of

log = logging.getLogger(__name__)

_FILE: Final = "credential"
_SECRET_BYTES: Final = 32
_RETRY_DELAY_S: Final = 1.0
_REQUEST_TIMEOUT_S: Final = 20.0
_UNREACHABLE_HINT: Final = "check that this machine can reach the masters, or set masters to their load balancer"


class _Credential(TypedDict):
    """The JSON object in the credential file."""

    invitation: str  # the join token
    secret: str
    is_admitted: bool  # the masters have accepted `secret`
    former: NotRequired[str]  # until then, the accepted secret from an earlier join, or ""


async def join_cluster(settings: AgentConfig, token: str | None) -> tuple[AgentConfig, str | None]:
    """Return the settings and token for connecting to the masters, using the join token if the agent has one.

    At the first start with `join`, this redeems the join token, waiting for a master if necessary. The agent's secret
    is written to disk before any master learns about it, so an interrupted join can be repeated. Raises PistageError if
    the masters reject the join token.
    """
    file = settings.data_dir / _FILE
    credential = _read(file)
    if credential is None and not settings.join:
        return settings, token
    if credential is None or _has_new_join_token(settings, credential):
        invitation = parse_join_token(settings.join)
        credential = _new_credential(settings, earlier=credential)
        with lock_directory(settings):
            _write(file, credential)
    else:
        invitation = parse_join_token(credential["invitation"])
    invitation = _invitation_with_own_settings(invitation, settings)
    if not credential["is_admitted"]:
        former_secret = credential.pop("former", "") or token or ""  # an agent that has never joined used `token`
        deadline = time.monotonic() + disconnected_timeout_s(settings.exit_when_idle)
        with lock_directory(settings) as agent_id:
            await _register_or_renew_id(
                settings, invitation, agent_id, credential["secret"], former_secret, deadline=deadline
            )
            credential["is_admitted"] = True
            _write(file, credential)
    return _settings_with_masters_of(invitation, settings), str(credential["secret"])


def has_joined(data_dir: Path) -> bool:
    """Return whether the masters have accepted the credential in an agent's data directory."""
    credential = _read(data_dir / _FILE)
    return credential is not None and bool(credential["is_admitted"])


def _has_new_join_token(settings: AgentConfig, credential: _Credential) -> bool:
    """Return whether the `join` setting has a different join token than the credential file."""
    return bool(settings.join and credential["invitation"] != settings.join.strip())


def _new_credential(settings: AgentConfig, earlier: _Credential | None) -> _Credential:
    """Return the content of a credential file with a new secret. `earlier` is the content that it replaces."""
    return {
        "invitation": settings.join.strip(),
        "secret": secrets.token_urlsafe(_SECRET_BYTES),
        "is_admitted": False,
        "former": _last_accepted_secret(earlier),
    }


def _last_accepted_secret(credential: _Credential | None) -> str:
    """Return the agent's most recent secret that the masters have accepted, or "" if there is none."""
    if credential is None:
        return ""
    return str(credential["secret"] if credential["is_admitted"] else credential.get("former", ""))


def _settings_with_masters_of(invitation: Invitation, settings: AgentConfig) -> AgentConfig:
    """Return `settings` with the join token's URLs and CA filled in, unless the user has set them."""
    from_token: dict[str, Any] = {} if "masters" in settings.model_fields_set else {"masters": invitation.masters}
    if invitation.authority and not settings.tls_ca:
        from_token["tls_ca"] = invitation.authority
    return settings.model_copy(update=from_token)


def _invitation_with_own_settings(invitation: Invitation, settings: AgentConfig) -> Invitation:
    """Replace the join token's URLs and CA by the agent's own settings, such as those of a load balancer."""
    masters = tuple(settings.masters) if "masters" in settings.model_fields_set else invitation.masters
    return replace(invitation, masters=masters, authority=read_authority(settings) or invitation.authority)


async def _register_or_renew_id(
    settings: AgentConfig, invitation: Invitation, agent_id: str, secret: str, former_secret: str, *, deadline: float
) -> None:
    """Register `secret` with the masters. If another agent has this agent's id, take a new id and try again."""
    try:
        await _register(invitation, agent_id, secret, former_secret, deadline)
    except PistageError as refusal:
        # An agent that has a journal may have attempts under its id, so it must keep that id.
        if refusal.code is not Code.CONFLICT or exists(settings.data_dir / "journal"):
            raise
        log.warning("the data_dir was copied, so this agent gets a new id: %s", refusal.message)
        await _register(invitation, renew_id(settings), secret, former_secret="", deadline=deadline)


async def _register(invitation: Invitation, agent_id: str, secret: str, former_secret: str, deadline: float) -> None:
    """Send the join token and a digest of `secret` to each master in turn, until one of them accepts or refuses.

    If the agent has joined before, `former_secret` proves that `agent_id` belongs to it.
    """
    headers = {PROOF: proof_of(digest_of(former_secret), invitation.secret)} if former_secret else {}
    access = MasterAccess(tls=cluster_tls_context(invitation.authority) if invitation.authority else None)
    body = {"invitation": invitation.secret, "agent_id": agent_id, "digest": digest_of(secret)}
    async with access.http(timeout=aiohttp.ClientTimeout(total=_REQUEST_TIMEOUT_S)) as http:
        failure_count = 0
        while True:
            master = invitation.masters[failure_count % len(invitation.masters)]
            try:
                async with http.post(master.rstrip("/") + JOIN_PATH, json=body, headers=headers) as answer:
                    if answer.status < 300:
                        log.info("joined the cluster of %s", master)
                        return
                    refusal = refusal_in(answer.status, await answer.read())
                if refusal.code not in TRANSIENT_CODES:
                    raise refusal
                reason = refusal.message
            except (aiohttp.ClientError, TimeoutError) as error:
                reason = access.explain(error)
            if time.monotonic() >= deadline:
                message = f"this agent could not join within its exit_when_idle: {master}: {reason}"
                raise PistageError(Code.UNAVAILABLE, message, hint=_UNREACHABLE_HINT)
            log.warning("%s has not admitted this agent yet; will retry: %s", master, reason)
            failure_count += 1
            await asyncio.sleep(_RETRY_DELAY_S)


def _read(file: Path) -> _Credential | None:
    try:
        credential = json.loads(file.read_text(encoding="utf-8"))
        return cast("_Credential", credential) if {"invitation", "secret", "is_admitted"} <= credential.keys() else None
    except FileNotFoundError:
        return None
    except (OSError, ValueError, AttributeError) as error:
        raise PistageError(
            Code.STORAGE, f"{file} cannot be read: {error}", hint="remove it, and join with a new join token"
        ) from None


def _write(file: Path, credential: _Credential) -> None:
    replace_file(file, json.dumps(credential), mode=0o600)
