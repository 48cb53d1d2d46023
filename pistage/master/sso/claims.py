"""Extracts the user's identity from the claims of an ID token and userinfo (OpenID Connect Core 1.0, section 5.1)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from pistage.config.services import SingleSignOn
from pistage.value import Frozen, Hidden

_EMAIL = "email"
_VERIFIED = "email_verified"
#: A Git provider that acts as the identity provider puts the user's login name in one of these claims.
_LOGIN_CLAIMS: Final = ("preferred_username", "nickname")


class ProviderUser(Frozen):
    """A user as described by the identity provider. Only `subject` uniquely identifies the user."""

    subject: str
    name: str  # "" if the claim is missing or is an unverified email address
    groups: tuple[str, ...]
    address: str = ""  # the email address, only if it is verified
    logins: tuple[str, ...] = ()  # all of the user's names at the provider, except unverified addresses
    why_no_name: str = ""
    why_no_groups: str = ""  # set if the groups are unknown, which differs from having none
    id_token: Hidden[str] = ""  # identifies the session at the provider


def lacks_claims(settings: SingleSignOn, claims: Mapping[str, Any]) -> bool:
    """Return whether the ID token lacks a claim that a login needs, which userinfo might provide."""
    needed = {settings.name_claim, settings.groups_claim}
    if settings.name_claim == _EMAIL:
        needed.add(_VERIFIED)
    return any(claim not in claims for claim in needed)


def user_in(
    settings: SingleSignOn, token: Mapping[str, Any], userinfo: Mapping[str, Any], failure: str = ""
) -> ProviderUser:
    """Build the user from an ID token's claims and userinfo. `failure` is the error of the userinfo request, if any."""
    claims = {**userinfo, **token}
    email = _text(claims, _EMAIL)
    name = _text(claims, settings.name_claim)
    is_verified = _is_verified(email, token, userinfo)
    address = email if is_verified else ""

    texts = (name, address, *(_text(claims, claim) for claim in _LOGIN_CLAIMS))
    candidates = [one for one in texts if one]
    if not _may_serve_as_name(settings, is_verified=is_verified):
        candidates = [one for one in candidates if one.lower() != email.lower()]
    logins = tuple(dict.fromkeys(candidates))

    if name:
        why_no_name = "" if name in logins else f"the provider has not verified the address {name[:70]!r}"
    else:
        why_no_name = failure or f"the provider sends no claim {settings.name_claim!r} (sso.name_claim)"
    groups = _groups_in(claims, settings.groups_claim)
    return ProviderUser(
        subject=token["sub"],
        name="" if why_no_name else name,
        groups=groups,
        address=address,
        logins=logins,
        why_no_name=why_no_name,
        why_no_groups="" if groups else _why_no_groups(settings.groups_claim, claims, failure),
    )


def _is_verified(email: str, token: Mapping[str, Any], userinfo: Mapping[str, Any]) -> bool | None:
    """Return whether the provider has verified an address, or None if it does not say. If in conflict, return False."""
    # `email_verified` applies only to the address in the same set of claims. Some providers send it as a string.
    verdicts = {str(one.get(_VERIFIED)).lower() for one in (token, userinfo) if _text(one, _EMAIL) == email}
    if "false" in verdicts:
        return False
    return True if "true" in verdicts else None


def _may_serve_as_name(settings: SingleSignOn, *, is_verified: bool | None) -> bool:
    """Return whether the user's email address is accepted as a name, in whichever claim it appears."""
    if is_verified is None:
        # The provider says nothing. That is enough, for example, if `preferred_username` happens to equal the address,
        # but not if users are named by their addresses.
        return settings.name_claim != _EMAIL
    return is_verified


def _groups_in(claims: Mapping[str, Any], claim: str) -> tuple[str, ...]:
    """Return the groups in a claim, which holds either a list of strings or a single string."""
    sent = claims.get(claim)
    listed = sent if isinstance(sent, list) else [sent]
    return tuple(one for one in listed if isinstance(one, str))


def _why_no_groups(claim: str, claims: Mapping[str, Any], failure: str) -> str:
    """Explain why no groups were found, or return "" if the user really has none."""
    if claim in claims:
        return f"the claim {claim!r} is not a list of strings" if claims[claim] else ""
    elsewhere = claims.get("_claim_names")  # distributed claims (section 5.6.2); Entra ID uses them above 200 groups
    if (isinstance(elsewhere, dict) and claim in elsewhere) or claims.get("hasgroups"):
        return "the provider has left them out of the ID token, as it does when there are too many"
    return failure


def _text(claims: Mapping[str, Any], claim: str) -> str:
    value = claims.get(claim)
    return value if isinstance(value, str) else ""
