"""Validates an OIDC ID token (OpenID Connect Core 1.0, section 3.1.3.7).

PyJWT verifies the signature and the standard claims.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import jwt

from pistage.core.limits import SSO_SUBJECT_CHARS_MAX
from pistage.core.values.text import truncate_end
from pistage.errors import Code, PistageError

#: Only asymmetric algorithms are allowed: `none` is no signature, and with HS256 a public key could be misused as the
#: secret.
ALGORITHMS: Final = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA")
_CLOCK_SKEW_S: Final = 60
_CLOCKS: Final = "compare the clocks of the masters and the provider"
#: For each error of PyJWT that users commonly meet: its class, the reason to show, and a hint.
_REASONS: Final[tuple[tuple[type[jwt.PyJWTError], str, str], ...]] = (
    (jwt.ExpiredSignatureError, "it has expired", _CLOCKS),
    (jwt.ImmatureSignatureError, "it is dated in the future", _CLOCKS),
    (jwt.InvalidAudienceError, "its audience is another client", "see sso.client_id of the masters"),
    (jwt.InvalidIssuerError, "it is from another issuer", "see sso.issuer of the masters"),
)


def verified_claims(
    token: str, keys: Sequence[Mapping[str, Any]], *, issuer: str, client_id: str, nonce: str
) -> dict[str, Any] | None:
    """Return a token's verified claims, or None if none of `keys` signed it.

    Raises PistageError `unauthenticated` if the token is invalid.
    """
    try:
        for key in _keys_for(jwt.get_unverified_header(token), keys):
            try:
                claims = jwt.decode(
                    token,
                    key,
                    algorithms=ALGORITHMS,
                    issuer=[issuer],
                    audience=client_id,
                    leeway=_CLOCK_SKEW_S,
                    options={"require": ["iss", "sub", "aud", "exp", "iat"], "enforce_minimum_key_length": True},
                )
            except jwt.InvalidSignatureError:
                continue
            _refuse_foreign(claims, client_id, nonce)
            return claims
    except (jwt.PyJWTError, ValueError, TypeError, OverflowError) as error:  # OverflowError: invalid timestamps
        for kind, reason, hint in _REASONS:
            if isinstance(error, kind):
                raise refusal(reason, hint) from None
        raise refusal(truncate_end(str(error), 200)) from None
    return None


def refusal(reason: str, hint: str = "") -> PistageError:
    """Build the error for a rejected ID token."""
    return PistageError(Code.UNAUTHENTICATED, f"the provider's ID token was rejected: {reason}", hint=hint or None)


def _keys_for(header: Mapping[str, Any], keys: Sequence[Mapping[str, Any]]) -> Iterator[jwt.PyJWK]:
    """Yield the provider's keys that may have signed a token with this header.

    Keys and key URLs embedded in the header itself are ignored.
    """
    algorithm = header.get("alg")
    if algorithm not in ALGORITHMS:
        reason = "it is not signed" if algorithm == "none" else f"it is signed with {str(algorithm)[:20]!r}"
        raise refusal(reason, f"let the provider sign with one of {', '.join(ALGORITHMS)}")
    for key in keys:
        # The key's id (`kid`), purpose (`use`) and algorithm (`alg`) must match wherever they are specified.
        is_named = "kid" not in header or key.get("kid") == header["kid"]
        is_for_signatures = key.get("use", "sig") == "sig"
        has_same_algorithm = key.get("alg", algorithm) == algorithm
        if is_named and is_for_signatures and has_same_algorithm:
            try:
                yield jwt.PyJWK(dict(key), algorithm)
            except jwt.PyJWTError, ValueError, TypeError:  # unsupported or malformed key (RFC 7517, section 5)
                continue


def _refuse_foreign(claims: Mapping[str, Any], client_id: str, nonce: str) -> None:
    """Raise PistageError unless an OIDC ID token was issued to this client, for this login.

    This checks the claims that plain JWT validation does not: `azp` (authorized party), `nonce` and `sub`. A token with
    further audiences is accepted only if `azp` is this client's id.
    """
    is_ours_alone = claims["aud"] in (client_id, [client_id])
    is_issued_to_us = claims["azp"] == client_id if "azp" in claims else is_ours_alone
    if not is_issued_to_us:
        raise refusal("it was issued to another client", "see sso.client_id of the masters")
    if claims.get("nonce") != nonce:
        raise refusal("its nonce does not belong to this login", "log in again")
    subject = claims["sub"]
    if not (isinstance(subject, str) and 0 < len(subject) <= SSO_SUBJECT_CHARS_MAX and subject.isprintable()):
        raise refusal(f"its subject is not a string of 1 to {SSO_SUBJECT_CHARS_MAX} characters")
