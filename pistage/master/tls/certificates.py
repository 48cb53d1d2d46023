"""A master's TLS certificates: the self-renewing one from the cluster CA, and an optional one for browsers."""

from __future__ import annotations

import asyncio
import base64
import logging
import ssl
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from pistage.client.tls import MASTERS_NAME, cluster_tls_context
from pistage.config.services import MasterConfig
from pistage.core.lifetimes import Lifetime
from pistage.errors import Code, PistageError
from pistage.files import load_key_pair
from pistage.master.secrets.cluster_key import read_cluster_keys, wrong_key
from pistage.master.state.layout import MasterPath
from pistage.master.tls.authority import VALID, ClusterAuthority
from pistage.master.tls.lifetimes import lifetime_of_chain

log = logging.getLogger(__name__)

_LOOK_S: Final = 60.0  # poll interval for renewal and for a changed browser certificate
_RENEWED_AFTER: Final = VALID * 2 / 3


class MasterCertificates:
    """The TLS contexts for a master's incoming and outgoing connections. Run `serve` to renew their certificates.

    During a cluster key rotation, the new CA signs the certificate and the old CA cross-signs the new one. A client
    that trusts only one of the two CAs can therefore still connect. That includes masters that have already removed the
    old key.
    """

    def __init__(self, settings: MasterConfig, url: str) -> None:
        if settings.cluster_key_file is None:
            raise PistageError(
                Code.USAGE,
                f"tls is {settings.tls}, and the masters' certificates are derived from the cluster key",
                hint="`pistage cluster key FILE` writes one; set cluster_key_file on every master",
            )
        keys = read_cluster_keys(settings.cluster_key_file)
        self.last_keys = RecordedKeyFingerprints(settings, [key.fingerprint for key in keys])
        self._authorities = [ClusterAuthority(key) for key in keys]
        self._hosts = _hosts_of(url)
        self._files = _files_for_browsers(settings)
        self._loaded_mtimes: Sequence[int] = ()
        self._issued_at = datetime.fromtimestamp(0, UTC)
        self.authority = _text_of(self._authorities)
        self.to_masters = cluster_tls_context(self.authority)
        self.server = _server_context()
        self._for_browsers = _server_context()
        self.supplied_lifetime: Lifetime | None = None  # of the `tls_cert` that browsers get
        if self._files is not None:
            self.server.sni_callback = self._choose_certificate
            self.read_files()
        self.renew(_now())

    async def serve(self) -> None:
        """Renew the master's certificate before it expires, and reload the browser certificate when it changes."""
        while True:
            await asyncio.sleep(_LOOK_S)
            if self._needs_renewal():
                try:
                    self.renew(_now())
                    log.info("the certificate of this master was renewed")
                except OSError as error:  # out of file descriptors; the old certificate is valid for days
                    log.error("the certificate of this master cannot be renewed now: %s", error.strerror)
            if self._files is not None and self._loaded_mtimes != _mtimes_of(self._files):
                try:
                    self.read_files()
                except PistageError as error:  # the previous certificate is used until both files match again
                    log.error("%s", error)

    def _needs_renewal(self) -> bool:
        now = _now()
        is_old = now > self._issued_at + _RENEWED_AFTER
        is_not_yet_valid = now < self._issued_at  # the clock was ahead when it was issued, and has been corrected
        return is_old or is_not_yet_valid

    def _choose_certificate(
        self, connection: ssl.SSLObject | ssl.SSLSocket, name: str | None, _: ssl.SSLContext
    ) -> None:
        """Serve the browser certificate to every client that does not ask for `MASTERS_NAME` through SNI."""
        if name != MASTERS_NAME:
            connection.context = self._for_browsers

    def renew(self, now: datetime) -> None:
        """Issue a new certificate for this master. Open connections continue with the old one."""
        current, *former = self._authorities
        cross_signed = b"".join(one.vouch_for(current, now) for one in former)
        certificate_and_key = current.sign_master(self._hosts, now)
        chain = certificate_and_key + cross_signed
        load_key_pair(self.server, chain, certificate_and_key)
        self._issued_at = now

    def read_files(self) -> None:
        """Load the browser certificate.

        Raises PistageError `usage` if it is unusable, leaving the previous one active.
        """
        assert self._files is not None, "tls_cert and tls_key must be set"
        self._loaded_mtimes = _mtimes_of(self._files)
        certificate, key = self._files
        context = _server_context()  # a new context, since OpenSSL drops the old key if a certificate does not match it
        try:
            chain = certificate.read_bytes()
            load_key_pair(context, chain, key.read_bytes())
        except (OSError, ssl.SSLError) as error:
            reason = getattr(error, "reason", None) or error.strerror or error
            raise PistageError(
                Code.USAGE,
                f"tls_cert {certificate} and tls_key {key} cannot be used: {reason}",
                hint="they must be a certificate chain and its key, in PEM and without a password",
            ) from None
        self._for_browsers = context
        self.supplied_lifetime = lifetime_of_chain(chain)


def read_authorities(cluster_key_file: Path) -> str:
    """Return the `tls_ca` value for agents and clients: a base64 CA certificate for each cluster key in the file."""
    return _text_of([ClusterAuthority(key) for key in read_cluster_keys(cluster_key_file)])


def _now() -> datetime:
    """Return the time of the system clock, against which OpenSSL checks certificates."""
    return datetime.now(UTC)


def _text_of(authorities: Sequence[ClusterAuthority]) -> str:
    return " ".join(base64.b64encode(one.certificate).decode() for one in authorities)


def _server_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    # Many load balancers offer at most TLS 1.2 to their backends. Clients with the cluster's CA insist on TLS 1.3.
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers("ECDHE+AESGCM:ECDHE+CHACHA20")
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.set_alpn_protocols(["http/1.1"])
    return context


def _hosts_of(url: str) -> list[str]:
    host = urlsplit(url).hostname or ""
    return list(dict.fromkeys(one for one in (host, "localhost", "127.0.0.1", "::1") if one))


def _files_for_browsers(settings: MasterConfig) -> tuple[Path, Path] | None:
    match settings.tls_cert, settings.tls_key:
        case None, None:
            return None
        case Path() as certificate, Path() as key:
            return certificate, key
        case _:
            raise PistageError(Code.USAGE, "tls_cert and tls_key must be set together", hint="set both, or neither")


def _mtimes_of(files: tuple[Path, Path]) -> Sequence[int]:
    try:
        return [file.stat().st_mtime_ns for file in files]
    except OSError:
        return ()


class RecordedKeyFingerprints:
    """Detects a wrong cluster key, by comparing `fingerprints` with those recorded in the master's data directory.

    The caller must hold the directory's lock.
    """

    def __init__(self, settings: MasterConfig, fingerprints: Sequence[str]) -> None:
        self._file = MasterPath.KEY_FINGERPRINTS.within(settings.data_dir)
        self._present = list(fingerprints)
        self._lost = settings.lost_cluster_keys

    def refuse_others(self) -> None:
        """Raise PistageError `usage` if this master was started with the wrong cluster key.

        At least one of the cluster keys from the master's previous start must still be configured, or be declared lost.
        """
        last = self._load()
        if last and set(last).isdisjoint([*self._present, *self._lost]):
            raise wrong_key("the certificates of this cluster are derived from", last[0], self._present)

    def remember(self) -> None:
        """Save the fingerprints of this master's cluster keys, so that the next start can detect a wrong key.

        Call this only after the keys have passed the master's startup checks.
        """
        if self._load() != self._present:
            with suppress(OSError):  # a master must be able to start on a full disk
                self._file.write_text(" ".join(self._present) + "\n", encoding="ascii")

    def _load(self) -> list[str]:
        try:
            return self._file.read_text(encoding="ascii").split()
        except OSError, ValueError:
            return []
