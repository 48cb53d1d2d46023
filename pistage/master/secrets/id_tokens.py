"""Identity tokens (OIDC): short-lived signed tokens that identify a step, which clouds accept instead of stored keys.

They are JSON Web Tokens (RFC 7519) signed with ES256 or RS256. A verifier finds the public keys through the issuer's
URL (OpenID Connect Discovery 1.0).
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, Literal

lazy import jwt

from pistage.errors import Code, PistageError
from pistage.master.secrets.cluster_key import ClusterKey
from pistage.master.secrets.rsa_keys import RsaKeys
lazy from pistage.master.secrets.derived_keys import signing_key

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
    from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey

#: The paths at which verifiers find the public keys.
DISCOVERY_PATH: Final = "/.well-known/openid-configuration"
KEYS_PATH: Final = "/.well-known/jwks.json"
#: The lifetime of a token. A step exchanges it for the cloud's own credentials when it starts.
VALID_S: Final = 3_600
_BYTES: Final = 32  # the size of a P-256 coordinate
#: The claims that are empty unless the run belongs to a repository.
CLAIMS_OF_COMMIT: Final = ("repository", "repository_id", "ref", "branch", "tag", "event", "commit", "pull_request")
_CLAIMS: Final = (
    "iss",
    "aud",
    "iat",
    "nbf",
    "exp",
    "sub",
    "jti",
    "project",
    "pipeline",
    "action",
    "run_id",
    "run_number",
    "task",
    "agent",
    "environment",
    *CLAIMS_OF_COMMIT,
)


class IdTokenSigner:
    """Signs identity tokens with a key that all masters share, and publishes the public keys.

    `issuer` is the masters' public URL. Run `serve` on every master. The keys for both algorithms are published, so
    tokens remain valid when `algorithm` is changed.
    """

    def __init__(
        self,
        keys: Sequence[ClusterKey],
        issuer: str,
        rsa_keys: RsaKeys | None = None,
        algorithm: Literal["ES256", "RS256"] = "ES256",
    ) -> None:
        self._keys = keys
        self._issuer = issuer.rstrip("/")
        self._algorithm = algorithm
        self._rsa_keys = rsa_keys if issuer else None

    async def serve(self) -> None:
        """Load the RSA key for signing identity tokens, retrying until the key is available."""
        if self._rsa_keys is not None:
            await self._rsa_keys.serve()

    def sign(self, audience: str, claims: Mapping[str, Any], now_s: int) -> str:
        """Return a signed token for `audience`.

        Raises PistageError `conflict` if the masters have no cluster key or no issuer, and `unavailable` until the RSA
        key for RS256 exists.
        """
        if not self._keys or not self._issuer:
            raise PistageError(
                Code.CONFLICT,
                "the masters are not configured to issue identity tokens",
                hint="set cluster_key_file, and issuer to the https:// URL at which the audience reaches them",
            )
        name, key = self._signing_key()
        times = {"iat": now_s, "nbf": now_s - 60, "exp": now_s + VALID_S}  # `nbf` allows for a verifier's slow clock
        body = {"iss": self._issuer, "aud": audience, **times, **claims}
        return jwt.encode(body, jwt.Key.load(key, self._algorithm), headers={"kid": name})

    def discovery(self) -> dict[str, Any]:
        """Return the issuer's OpenID Connect discovery document."""
        return {
            "issuer": self._issuer,
            "jwks_uri": self._issuer + KEYS_PATH,
            "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": ["ES256", "RS256"],
            "claims_supported": list(_CLAIMS),
        }

    async def load_public_keys(self) -> dict[str, Any]:
        """Return the public keys that verify identity tokens, after loading any RSA key that was recently added to the
        replicated state.
        """
        if self._rsa_keys is not None:
            await self._rsa_keys.load()
        return await asyncio.to_thread(self.public_keys)

    def public_keys(self) -> dict[str, Any]:
        """Return the JWK Set (RFC 7517). During a cluster key rotation it includes both the old and the new keys."""
        keys = []
        for name, key in self._signers.items():
            point = key.public_key().public_numbers()
            x, y = (_base64(number.to_bytes(_BYTES, "big")) for number in (point.x, point.y))
            keys.append({"kty": "EC", "crv": "P-256", "use": "sig", "alg": "ES256", "kid": name, "x": x, "y": y})
        return {"keys": keys + [_public_rsa_key(key) for key in self._loaded_rsa_keys()]}

    def _signing_key(self) -> tuple[str, EllipticCurvePrivateKey | RSAPrivateKey]:
        """Return the id and the private key for signing."""
        if self._algorithm != "RS256":
            return next(iter(self._signers.items()))  # the first key belongs to the current cluster key
        key = next(iter(self._loaded_rsa_keys()), None)
        if key is None:
            raise PistageError(
                Code.UNAVAILABLE,
                "the masters have no key for RS256 yet",
                hint="it is created once all masters are known to have the same cluster key: `pistage cluster status`",
            )
        return _public_rsa_key(key)["kid"], key

    def _loaded_rsa_keys(self) -> list[RSAPrivateKey]:
        return [] if self._rsa_keys is None else self._rsa_keys.loaded

    @cached_property
    def _signers(self) -> Mapping[str, EllipticCurvePrivateKey]:
        """Return the ES256 keys by key id. One is derived from each cluster key, and the first one signs."""
        return {key.derive("id token name", 8).hex(): signing_key(key, "id tokens") for key in self._keys}


def _public_rsa_key(key: RSAPrivateKey) -> dict[str, str]:
    """Return the public part of an RSA key as a JSON Web Key.

    The key id is a hash of the RSA key. It cannot be based on the cluster key, because after a restore from backup the
    same cluster key may get a different RSA key.
    """
    numbers = key.public_key().public_numbers()
    n = _base64_of_integer(numbers.n)
    e = _base64_of_integer(numbers.e)
    name = hashlib.sha256(n.encode()).hexdigest()[:16]
    return {"kty": "RSA", "use": "sig", "alg": "RS256", "kid": name, "n": n, "e": e}


def _base64_of_integer(number: int) -> str:
    """Encode an unsigned integer in as few big-endian bytes as it needs (RFC 7518, section 2)."""
    length = (number.bit_length() + 7) // 8
    return _base64(number.to_bytes(length, "big"))


def _base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")
