"""Joining a cluster with a join token ("invitation" in identifiers).

The agent generates its own secret, registers it with the masters, and stores it in the `credential` file of its data
directory. That file is a JSON object with these keys:

- `invitation`: the join token
- `secret`: the agent's secret
- `is_admitted`: whether the masters have accepted the secret
- `former`: the secret from an earlier join, or "". This key is removed once the masters have accepted the new secret.
"""

from __future__ import annotations

import asyncio
import json
import logging
import secrets
import time
from pathlib import Path
from typing import Any, Final

import aiohttp

from pistage.agent.directory import lock_directory, renew_id, replace_file
from pistage.agent.idleness import disconnected_timeout_s
from pistage.agent.session.authentication import MasterAccess
from pistage.agent.session.master_calls import refusal_in
from pistage.client.tls import cluster_tls_context
from pistage.config.layers import read_authority
from pistage.config.services import AgentConfig
from pistage.errors import TRANSIENT_CODES, Code, PistageError
from pistage.value import replace
from pistage.wire.invitations import JOIN_PATH, PROOF, Invitation, digest_of, parse_join_token, proof_of

log = logging.getLogger(__name__)

_FILE: Final = "credential"
_SECRET_BYTES: Final = 32
_AGAIN_S: Final = 1.0
_ANSWER_S: Final = 20.0
_UNREACHABLE: Final = "check that this machine can reach the masters, or set masters to their load balancer"


async def join_cluster(settings: AgentConfig, token: str | None) -> tuple[AgentConfig, str | None]:
    """Return the settings and token for connecting to the masters, using the join token if the agent has one.

    At the first start with `join`, this redeems the join token, waiting for a master if necessary. The agent's secret
    is written to disk before any master learns about it, so an interrupted join can be repeated. Raises PistageError if
    the masters reject the join token.
    """
    file = settings.data_dir / _FILE
    stored = _read(file)
    if stored is None and not settings.join:
        return settings, token
    if stored is None or _has_new_join_token(settings, stored):
        invitation = parse_join_token(settings.join)
        stored = _new_credential(settings, earlier=stored)
        with lock_directory(settings):
            _write(file, stored)
    else:
        invitation = parse_join_token(stored["invitation"])
    invitation = _overridden(invitation, settings)
    if not stored["is_admitted"]:
        former = stored.pop("former", "") or token or ""  # an agent that has never joined used `token` before
        deadline = time.monotonic() + disconnected_timeout_s(settings.exit_when_idle)
        with lock_directory(settings) as agent_id:
            try:
                await _accept(invitation, agent_id, stored["secret"], former, deadline)
            except PistageError as refusal:
                if not _should_renew_id(settings, refusal):
                    raise
                log.warning("the data_dir was copied, so this agent gets a new id: %s", refusal.message)
                await _accept(invitation, renew_id(settings), stored["secret"], former="", deadline=deadline)
            _write(file, stored | {"is_admitted": True})
    return _completed_from(invitation, settings), str(stored["secret"])


def has_joined(data_dir: Path) -> bool:
    """Return whether the masters have accepted the credential in an agent's data directory."""
    stored = _read(data_dir / _FILE)
    return stored is not None and bool(stored["is_admitted"])


def _has_new_join_token(settings: AgentConfig, stored: dict[str, Any]) -> bool:
    """Return whether the `join` setting has a different join token than the credential file."""
    return bool(settings.join and stored["invitation"] != settings.join.strip())


def _new_credential(settings: AgentConfig, earlier: dict[str, Any] | None) -> dict[str, Any]:
    """Return the content of a credential file with a new secret. `earlier` is the content that it replaces."""
    return {
        "invitation": settings.join.strip(),
        "secret": secrets.token_urlsafe(_SECRET_BYTES),
        "is_admitted": False,
        "former": _former_in(earlier),
    }


def _should_renew_id(settings: AgentConfig, refusal: PistageError) -> bool:
    """Return whether a join was refused because another agent has this id, and this agent may take a new id.

    An agent that has a journal may have attempts under its id, so it must keep that id.
    """
    return refusal.code is Code.CONFLICT and not (settings.data_dir / "journal").exists()


def _completed_from(invitation: Invitation, settings: AgentConfig) -> AgentConfig:
    """Return `settings` with the join token's URLs and CA filled in, unless the user has set them."""
    from_token: dict[str, Any] = {} if "masters" in settings.model_fields_set else {"masters": invitation.masters}
    if invitation.authority and not settings.tls_ca:
        from_token["tls_ca"] = invitation.authority
    return settings.model_copy(update=from_token)


def _overridden(invitation: Invitation, settings: AgentConfig) -> Invitation:
    """Replace the join token's URLs and CA by the agent's own settings, such as those of a load balancer."""
    masters = tuple(settings.masters) if "masters" in settings.model_fields_set else invitation.masters
    return replace(invitation, masters=masters, authority=read_authority(settings) or invitation.authority)


def _former_in(stored: dict[str, Any] | None) -> str:
    """Return the agent's most recent secret that the masters have accepted, or "" if there is none.

    `stored` is the content of the agent's credential file. If the file's newest secret is not accepted yet, return the
    previous secret.
    """
    if stored is None:
        return ""
    return str(stored["secret"] if stored["is_admitted"] else stored.get("former", ""))


async def _accept(invitation: Invitation, agent_id: str, secret: str, former: str, deadline: float) -> None:
    """Join the cluster: present the join token (`invitation`) to a master, and register a digest of `secret` as this
    agent's credential.

    If the agent has joined before, `former` is its previous secret, which proves that `agent_id` belongs to it.
    """
    headers = {PROOF: proof_of(digest_of(former), invitation.secret)} if former else {}
    access = MasterAccess(tls=cluster_tls_context(invitation.authority) if invitation.authority else None)
    body = {"invitation": invitation.secret, "agent_id": agent_id, "digest": digest_of(secret)}
    async with access.http(timeout=aiohttp.ClientTimeout(total=_ANSWER_S)) as http:
        turn = 0
        while True:
            master = invitation.masters[turn % len(invitation.masters)]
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
                raise PistageError(Code.UNAVAILABLE, message, hint=_UNREACHABLE)
            log.warning("%s has not admitted this agent yet; will retry: %s", master, reason)
            turn += 1
            await asyncio.sleep(_AGAIN_S)


def _read(file: Path) -> dict[str, Any] | None:
    try:
        stored = json.loads(file.read_text(encoding="utf-8"))
        return stored if {"invitation", "secret", "is_admitted"} <= stored.keys() else None
    except FileNotFoundError:
        return None
    except (OSError, ValueError, AttributeError) as error:
        raise PistageError(
            Code.STORAGE, f"{file} cannot be read: {error}", hint="remove it, and join with a new join token"
        ) from None


def _write(file: Path, stored: dict[str, Any]) -> None:
    replace_file(file, json.dumps(stored), mode=0o600)
