"""The handshake ("hello") between masters, and the detection of two processes with the same node id."""

from __future__ import annotations

import ssl
from typing import Final

import aiohttp

from pistage import __version__
from pistage.client.network import untrusted_certificate_error
from pistage.core.commands import versions
from pistage.errors import Code, PistageError
from pistage.master.consensus.raft_log import Identity
from pistage.wire import clock
from pistage.wire.peers import PeerHello, unpack_hello

HELLO_PATH: Final = "/raft/v1/hello"
_ANSWER_S = 2.0
_SAME_KEY: Final = "give every master the same cluster_key_file"
#: The exceptions raised for a URL at which no master responds. `ValueError` covers an invalid host name (IDNA) and a
#: response that is not text. A wrong URL in one master's configuration must not stop the others.
UNREACHABLE: Final = (aiohttp.ClientError, OSError, ValueError)


def hello_of(
    identity: Identity,
    url: str,
    peers: tuple[str, ...] = (),
    *,
    incarnation: str = "",
    cluster_keys: tuple[str, ...] = (),
) -> PeerHello:
    """Build the handshake message with which a master introduces itself to other masters.

    `incarnation` identifies the running process, to distinguish processes that have the same node id.
    """
    return PeerHello(
        node_id=identity.node_id,
        group_id=identity.group_id,
        url=url,
        version=__version__,
        command_version=versions.NEWEST,
        founders=identity.founders,
        peers=peers,
        clock_ms=clock.machine_ms(),
        incarnation=incarnation,
        cluster_keys=cluster_keys,
    )


async def fetch_hello(session: aiohttp.ClientSession, url: str) -> PeerHello | PistageError:
    """Fetch the handshake message of the master at `url`, which identifies it and its cluster.

    On failure, return the error instead of raising it.
    """
    try:
        async with session.get(url + HELLO_PATH, timeout=aiohttp.ClientTimeout(total=_ANSWER_S)) as response:
            if response.status in {401, 403}:
                return PistageError(
                    Code.UNAUTHENTICATED, f"{url} has a different token", hint="set the same token on every master"
                )
            if response.status != 200:
                return PistageError(Code.UNAVAILABLE, f"{url} answered {response.status}")
            return unpack_hello(await response.read())
    except UNREACHABLE as error:
        return PistageError(Code.UNAVAILABLE, f"{url}: {why_unreachable(error)}")
    except PistageError as error:
        return PistageError(error.code, f"{url}: {error.message}", hint=error.hint)


def why_unreachable(error: Exception) -> str:
    """Describe why a connection to another master failed, with a remedy if one is known."""
    match error:
        case aiohttp.ClientConnectorCertificateError(certificate_error=ssl.SSLCertVerificationError() as cause):
            refusal = untrusted_certificate_error(error.host, cause.verify_message, f"with `tls`, {_SAME_KEY}")
            return f"{refusal} ({refusal.hint})"
        case _:
            return str(error) or type(error).__name__


def key_mismatch_error(ours: PeerHello, theirs: PeerHello) -> PistageError | None:
    """Return an error if two masters have different cluster keys, with no key in common; otherwise None.

    `ours` and `theirs` are their handshake messages. A master that has no key at all is accepted, because a cluster's
    first key is installed on one master at a time.
    """
    shared_keys = set(ours.cluster_keys) & set(theirs.cluster_keys)
    if shared_keys or not ours.cluster_keys or not theirs.cluster_keys:
        return None
    return PistageError(
        Code.USAGE,
        f"{theirs.url} has the cluster key {theirs.cluster_keys[0]}, and cluster_key_file has"
        f" {' and '.join(ours.cluster_keys)}",
        hint=_SAME_KEY,
    )


async def has_duplicate(session: aiohttp.ClientSession, hello: PeerHello, url: str) -> bool:
    """Return whether a different process with this master's node id responds at `url`, which means that one data
    directory is a copy of the other.

    `hello` is this master's own handshake message.
    """
    # Two processes can be told apart only if both state their incarnation.
    if not hello.incarnation:
        return False
    found = await fetch_hello(session, url)
    if not isinstance(found, PeerHello) or not found.incarnation:
        return False
    return found.node_id == hello.node_id and found.incarnation != hello.incarnation


def duplicate_id_error(url: str) -> PistageError:
    """Return the error with which a master stops when the process at `url` has the same node id."""
    return PistageError(
        Code.CONFLICT,
        f"the master at {url} has the same id: one of the two data directories is a copy of the other",
        hint="stop the master that you do not want; `pistage cluster join --replace` gives this one an id of its own",
    )
