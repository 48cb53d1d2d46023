"""Describes what is wrong with the connection to a Git provider ("forge") or with a webhook, and the remedy."""

from __future__ import annotations

from typing import Final

from pistage.api_types.forges import SetupProblem
from pistage.core.repositories.hook_states import POLL_S, hook_state_of
from pistage.core.repositories.settings import Forge, HookState, Repository
from pistage.master.repositories.forge_monitor import expiry_messages
from pistage.master.sso.flows import CALLBACK_PATH
from pistage.remedies import Remedy, RemedyCode

FORGE_HOOK_PATH: Final = "/hooks/forges/"


def forge_problems(name: str, forge: Forge, public_url: str, now_ms: int) -> list[SetupProblem]:
    """Return the problems that reconnecting a Git provider solves."""
    remedy = RemedyCode.RECONNECT_PROVIDER.of(provider=name)
    problems = [_problem("expiry", message, remedy) for message in expiry_messages(name, forge, now_ms)]
    outdated_address = address_problem(name, forge, public_url)
    if outdated_address:
        return [outdated_address, *problems]
    return [*_login_problems(forge, public_url), *problems]


def address_problem(name: str, forge: Forge, public_url: str) -> SetupProblem | None:
    """Return a problem if the masters' `public_url` has changed since the Git provider was told their address."""
    known = public_url_known_to(forge)
    if not known or not public_url or known == public_url:
        return None
    message = f"the masters are at {public_url}, but the Git provider {name} still sends webhooks and logins to {known}"
    return _problem("address", message, RemedyCode.RECONNECT_PROVIDER.of(provider=name))


def public_url_known_to(forge: Forge) -> str:
    """Return the masters' address that a Git provider was given, or "" if it is unknown."""
    base_of_hook_url, _, _ = forge.hook_url.partition(FORGE_HOOK_PATH)
    return base_of_hook_url or forge.public_url


def hook_problems(name: str, settings: Repository, forge: Forge) -> list[SetupProblem]:
    """Return a problem if a repository should rely on a webhook but is being polled. Otherwise return an empty list."""
    state = hook_state_of(settings)
    if state in {None, HookState.CONFIRMED}:
        return []
    if state is HookState.MISSED:
        fact = "the webhook did not announce a push"
    elif state is HookState.DUE:
        fact = "the webhook is being renewed"
    elif settings.hook_id or forge.hook_url:
        fact = "no delivery has confirmed the webhook yet"
    else:
        fact = "the repository has no webhook"
    remedy = RemedyCode.REPAIR_WEBHOOK.of(repository=name, provider=settings.forge, path=settings.path)
    return [_problem("webhook", f"{fact}, so the masters poll every {POLL_S:g} s until a delivery arrives", remedy)]


def warning_of(problem: SetupProblem) -> str:
    """Return a problem as one sentence, for clients that show only `warnings`."""
    return ": ".join(filter(None, (problem["message"], problem.get("hint"))))


def _login_problems(forge: Forge, public_url: str) -> list[SetupProblem]:
    login = forge.login
    if login is None or not login.needs_redirect_uri:
        return []
    needed = f"the OAuth application {login.client_id} has the redirect URI {public_url}{CALLBACK_PATH}"
    hint = "enter that URI at the Git provider; then log in with the provider, or save the login's settings again"
    return [{"kind": "address", "message": f"users cannot log in until {needed}", "hint": hint}]


def _problem(kind: str, message: str, remedy: Remedy) -> SetupProblem:
    return {"kind": kind, "message": message, "hint": remedy.hint, "remedy": remedy.as_json()}
