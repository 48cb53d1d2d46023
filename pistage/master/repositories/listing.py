"""Lists the branches and tags of Git servers, over persistent HTTP connections."""

from __future__ import annotations

from typing import Final

import aiohttp

from pistage import __version__
from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.git.connections import pooled_session
from pistage.git.smart_http import ssl_context_of
from pistage.wire.git import GitRemote

_TIMEOUT: Final = aiohttp.ClientTimeout(total=60, sock_connect=10)
_BYTES_MAX: Final = 32 * limits.MIB  # Git providers list a ref for every pull request that ever existed
# Some servers use the Git protocol only for user agents named like this.
_AGENT: Final = f"git/2 (Pistage/{__version__})"
_LOGIN_HINT: Final = "add it again with credentials that may read it"


class HeadLister:
    """An HTTP client that lists the refs of Git repositories.

    Create one per term as leader, and close it afterwards. It uses the connections of `pool`, or else its own.
    """

    def __init__(self, pool: aiohttp.BaseConnector | None = None) -> None:
        self._session = pooled_session(pool)

    async def aclose(self) -> None:
        """Close the client and its own connections."""
        await self._session.close()

    async def fetch_listing(self, remote: GitRemote) -> bytes:
        """Fetch a repository's ref advertisement, to be parsed by `read_advertisement`.

        On failure, raises a PistageError whose message contains no credentials.
        """
        headers = {"User-Agent": _AGENT} | ({"Authorization": remote.authorization} if remote.authorization else {})
        try:
            async with self._session.get(
                f"{remote.url}/info/refs?service=git-upload-pack",
                headers=headers,
                allow_redirects=False,
                ssl=ssl_context_of(remote.authority),
                timeout=_TIMEOUT,
            ) as answer:
                if answer.status != 200:
                    raise _refusal(answer.status)
                return await _read(answer)
        except aiohttp.ClientConnectorCertificateError, aiohttp.ClientSSLError:
            hint = "give its CA certificate when you add it"
            raise PistageError(
                Code.UNAVAILABLE, "its server's TLS certificate could not be verified", hint=hint
            ) from None
        except TimeoutError:
            raise PistageError(Code.UNAVAILABLE, "its server did not answer in time") from None
        except aiohttp.ClientError, OSError:
            raise PistageError(Code.UNAVAILABLE, "its server cannot be reached") from None


async def _read(answer: aiohttp.ClientResponse) -> bytes:
    body = bytearray()
    async for piece in answer.content.iter_any():
        body += piece
        if len(body) > _BYTES_MAX:
            raise PistageError(Code.TOO_LARGE, f"the list of its refs has more than {_BYTES_MAX // limits.MIB} MiB")
    return bytes(body)


def _refusal(status: int) -> PistageError:
    details: dict[str, object] = {"needs_login": status in {401, 404}}
    if status in {401, 403}:
        return PistageError(Code.CONFLICT, f"its server denied access ({status})", hint=_LOGIN_HINT, details=details)
    if status == 404:
        return PistageError(
            Code.CONFLICT,
            "it was not found on its server (404)",
            hint=f"if it is private, {_LOGIN_HINT}",
            details=details,
        )
    if 300 <= status < 400:
        hint = "repeat pistage repo add with its current address, which may end in .git, and with --name NAME"
        return PistageError(Code.CONFLICT, f"its server reports that it has moved ({status})", hint=hint)
    return PistageError(Code.UNAVAILABLE, f"its server answered {status}")
