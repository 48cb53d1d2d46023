"""Identity tokens: short-lived, signed statements of who a step is, which clouds accept instead of stored keys.

They are JSON Web Tokens (RFC 7519) with ES256 or RS256 signatures. Whoever checks them finds the public keys by the
issuer's URL (OpenID Connect Discovery 1.0).
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, Literal

from pistage.errors import Code, PistageError
from pistage.master.secrets.cluster_key import ClusterKey
from pistage.master.secrets.rsa_keys import RsaKeys

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
    from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey

#: Where those who check identity tokens find the keys.
DISCOVERY_PATH: Final = "/.well-known/openid-configuration"
KEYS_PATH: Final = "/.well-known/jwks.json"
#: For how long a token is good: it is exchanged for a cloud's own credentials at the beginning of a step.
VALID_S: Final = 3_600
_BYTES: Final = 32  # of a coordinate
#: The claims that are empty unless the run is of a repository.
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
    *CLAIMS_OF_COMMIT,
)


class IdTokenSigner:
    """Signs with a key that all masters have. `issuer` is their public URL. Run `serve` on each of them.

    The keys of both algorithms are published, so that tokens stay good when `algorithm` is changed.
    """

    def __init__(
        self,
        keys: Sequence[ClusterKey],
        issuer: str,
        rsa_keys: RsaKeys | None = None,
        algorithm: Literal["ES256", "RS256"] = "ES256",
    ) -> None:
        self._keys, self._issuer, self._algorithm = keys, issuer.rstrip("/"), algorithm
        self._rsa_keys = rsa_keys if issuer else None

    async def serve(self) -> None:
        """Get the RSA key, and return."""
        if self._rsa_keys is not None:
            await self._rsa_keys.serve()

    def sign(self, audience: str, claims: Mapping[str, Any], now_s: int) -> str:
        """A token for this audience.

        PistageError `conflict` if the masters have no cluster key or no issuer, `unavailable` until there is a key.
        """
        if not self._keys or not self._issuer:
            raise PistageError(
                Code.CONFLICT,
                "the masters give no identity tokens",
                hint="set cluster_key_file, and issuer to the https:// URL at which the audience reaches them",
            )
        import jwt  # noqa: PLC0415 - takes long to import

        name, key = self._signing_key()
        times = {"iat": now_s, "nbf": now_s - 60, "exp": now_s + VALID_S}
        body = {"iss": self._issuer, "aud": audience, **times, **claims}
        return jwt.encode(body, key, self._algorithm, headers={"kid": name})

    def discovery(self) -> dict[str, Any]:
        """What the issuer says of itself."""
        return {
            "issuer": self._issuer,
            "jwks_uri": self._issuer + KEYS_PATH,
            "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": ["ES256", "RS256"],
            "claims_supported": list(_CLAIMS),
        }

    async def load_public_keys(self) -> dict[str, Any]:
        """`public_keys`, with an RSA key that the state has only just got."""
        if self._rsa_keys is not None:
            await self._rsa_keys.load()
        return await asyncio.to_thread(self.public_keys)

    def public_keys(self) -> dict[str, Any]:
        """The keys that tokens are signed with, while the cluster key is replaced both (RFC 7517)."""
        keys = []
        for name, key in self._signers.items():
            point = key.public_key().public_numbers()
            x, y = (_base64(number.to_bytes(_BYTES, "big")) for number in (point.x, point.y))
            keys.append({"kty": "EC", "crv": "P-256", "use": "sig", "alg": "ES256", "kid": name, "x": x, "y": y})
        return {"keys": keys + [_public_rsa_key(key) for key in self._loaded_rsa_keys()]}

    def _signing_key(self) -> tuple[str, EllipticCurvePrivateKey | RSAPrivateKey]:
        """The key that signs, with its name."""
        if self._algorithm != "RS256":
            return next(iter(self._signers.items()))
        key = next(iter(self._loaded_rsa_keys()), None)
        if key is None:
            raise PistageError(
                Code.UNAVAILABLE,
                "the masters have no key for RS256 yet",
                hint="it is made once all of them have been seen with the same cluster key: `pistage cluster status`",
            )
        return _public_rsa_key(key)["kid"], key

    def _loaded_rsa_keys(self) -> list[RSAPrivateKey]:
        return [] if self._rsa_keys is None else self._rsa_keys.loaded

    @cached_property
    def _signers(self) -> Mapping[str, EllipticCurvePrivateKey]:
        from pistage.master.secrets.derived_keys import signing_key  # noqa: PLC0415 - takes long to import

        return {key.derive("id token name", 8).hex(): signing_key(key, "id tokens") for key in self._keys}


def _public_rsa_key(key: RSAPrivateKey) -> dict[str, str]:
    """Its name follows from the key itself: after a restore, the same cluster key may get another one."""
    numbers = key.public_key().public_numbers()
    n, e = (_base64(number.to_bytes(-(-number.bit_length() // 8), "big")) for number in (numbers.n, numbers.e))
    name = hashlib.sha256(n.encode()).hexdigest()[:16]
    return {"kty": "RSA", "use": "sig", "alg": "RS256", "kid": name, "n": n, "e": e}


def _base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")
