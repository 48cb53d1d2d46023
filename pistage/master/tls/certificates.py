"""The certificates of one master: its own, which it renews by itself, and one for browsers if there is one."""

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

from pistage.client.tls import MASTERS_NAME, trusting
from pistage.config.services import MasterConfig
from pistage.errors import Code, PistageError
from pistage.files import load_key_pair
from pistage.master.secrets.cluster_key import read_cluster_keys, wrong_key
from pistage.master.state.layout import MasterPath
from pistage.master.tls.authority import VALID, ClusterAuthority

log = logging.getLogger(__name__)

_LOOK_S: Final = 60.0  # for a new certificate for browsers
_RENEWED_AFTER: Final = VALID * 2 / 3


class MasterCertificates:
    """The contexts for connections to this master, and from it to others. Run `serve` to keep them good.

    While the cluster key is replaced, the new authority signs and the one before it vouches for that: those who trust
    only one of the two, whichever it is, can connect. Masters that have removed the old key are among them.
    """

    def __init__(self, settings: MasterConfig, url: str) -> None:
        if settings.cluster_key_file is None:
            raise PistageError(
                Code.USAGE,
                f"tls is {settings.tls}, and the masters' certificates are derived from the cluster key",
                hint="`pistage cluster key FILE` writes one; set cluster_key_file on every master",
            )
        keys = read_cluster_keys(settings.cluster_key_file)
        self.last_keys = LastKeys(settings, [key.fingerprint for key in keys])
        self._authorities = [ClusterAuthority(key) for key in keys]
        self._hosts = _hosts_of(url)
        self._files = _files_for_browsers(settings)
        self._changed_at: Sequence[int] = ()
        self._made_at = datetime.fromtimestamp(0, UTC)
        self.authority = _text_of(self._authorities)
        self.to_masters = trusting(self.authority)
        self.server = _server_context()
        self._for_browsers = _server_context()
        if self._files is not None:
            self.server.sni_callback = self._choose
            self.read_files()
        self.renew(datetime.now(UTC))

    async def serve(self) -> None:
        """Renew the master's certificate before it ends, and read that for browsers when it changes."""
        while True:
            await asyncio.sleep(_LOOK_S)
            if datetime.now(UTC) - self._made_at > _RENEWED_AFTER:
                try:
                    self.renew(datetime.now(UTC))
                    log.info("the certificate of this master was renewed")
                except OSError as error:  # no more files can be opened now; the old one is good for days
                    log.error("the certificate of this master cannot be renewed now: %s", error.strerror)
            if self._files is not None and self._changed_at != _changes_of(self._files):
                try:
                    self.read_files()
                except PistageError as error:  # the last one stays until both files fit again
                    log.error("%s", error)

    def _choose(self, connection: ssl.SSLObject | ssl.SSLSocket, name: str | None, _: ssl.SSLContext) -> None:
        if name != MASTERS_NAME:
            connection.context = self._for_browsers

    def renew(self, now: datetime) -> None:
        """Make a new certificate. Connections that are open keep the old one."""
        current, *former = self._authorities
        vouchers = b"".join(one.vouch_for(current, now) for one in former)
        with_key = current.sign_master(self._hosts, now)
        load_key_pair(self.server, with_key + vouchers, with_key)
        self._made_at = now

    def read_files(self) -> None:
        """Read the certificate for browsers. PistageError `usage` if it is of no use: the last one stays then."""
        assert self._files is not None, "there are none"
        self._changed_at = _changes_of(self._files)
        certificate, key = self._files
        context = _server_context()  # a new one: OpenSSL drops the old key for a certificate that it does not fit
        try:
            load_key_pair(context, certificate.read_bytes(), key.read_bytes())
        except (OSError, ssl.SSLError) as error:
            reason = getattr(error, "reason", None) or error.strerror or error
            raise PistageError(
                Code.USAGE,
                f"tls_cert {certificate} and tls_key {key} cannot be used: {reason}",
                hint="they are a chain of certificates and its key, in PEM and without a password",
            ) from None
        self._for_browsers = context


def read_authorities(cluster_key_file: Path) -> str:
    """What `tls_ca` of agents and clients is set to: a certificate in base64 for each cluster key in the file."""
    return _text_of([ClusterAuthority(key) for key in read_cluster_keys(cluster_key_file)])


def _text_of(authorities: Sequence[ClusterAuthority]) -> str:
    return " ".join(base64.b64encode(one.certificate).decode() for one in authorities)


def _server_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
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
            raise PistageError(Code.USAGE, "tls_cert and tls_key belong together", hint="set both, or none")


def _changes_of(files: tuple[Path, Path]) -> Sequence[int]:
    try:
        return [file.stat().st_mtime_ns for file in files]
    except OSError:
        return ()


class LastKeys:
    """Compares the `fingerprints` of a master's keys with those in its directory, which the caller has locked."""

    def __init__(self, settings: MasterConfig, fingerprints: Sequence[str]) -> None:
        self._file = MasterPath.KEY_FINGERPRINTS.within(settings.data_dir)
        self._present, self._lost = list(fingerprints), settings.lost_cluster_keys

    def refuse_others(self) -> None:
        """PistageError `usage` if none of the last keys is present, and none is said to be lost."""
        last = self._load()
        if last and set(last).isdisjoint([*self._present, *self._lost]):
            raise wrong_key("the certificates of this cluster are made of", last[0], self._present)

    def remember(self) -> None:
        """Write down the present keys, once the master has accepted them."""
        if self._load() != self._present:
            with suppress(OSError):  # a master starts on a full disk, too
                self._file.write_text(" ".join(self._present) + "\n", encoding="ascii")

    def _load(self) -> list[str]:
        try:
            return self._file.read_text(encoding="ascii").split()
        except (OSError, ValueError):
            return []
