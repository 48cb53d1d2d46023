"""The options of `cluster init --install`."""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from pistage.config.addresses import is_loopback
from pistage.core.access import check_user_name
from pistage.errors import Code, PistageError
from pistage.value import Frozen

#: Behind a proxy, the master has no TLS. Its port is privileged, so that no local user can pose as it during a restart.
PROXIED_PORT: Final = 847


class InstallOptions(Frozen):
    """What the administrator asked for. All paths are absolute."""

    url: str  # at which users and other machines reach the master
    admin: str = "admin"
    runtime: str = "docker"
    is_behind_proxy: bool = False
    tls_cert: Path | None = None
    tls_key: Path | None = None
    dev_dir: Path | None = None
    # Empty with systemd. Without it, the installation runs in two phases: "files" before the master starts, and
    # "cluster" before the agent does.
    phase: str = ""

    @property
    def local_url(self) -> str:
        """Return the URL that works on the master's machine, even before its name resolves or its proxy runs."""
        if self.is_behind_proxy:
            return f"http://127.0.0.1:{PROXIED_PORT}"
        address = urlsplit(self.url)
        host = address.hostname or ""
        if is_loopback(host):
            return self.url
        is_ipv6 = ":" in host
        loopback = "[::1]" if is_ipv6 else "127.0.0.1"
        return f"https://{loopback}:{address.port}"

    def check(self) -> None:
        """Raise PistageError if the options contradict each other, or if the certificate is unusable."""
        check_user_name(self.admin)
        if self.tls_cert is None and self.tls_key is None:
            return
        if self.tls_cert is None or self.tls_key is None:
            raise PistageError(Code.USAGE, "--tls-cert and --tls-key need each other")
        if self.is_behind_proxy:
            raise PistageError(Code.USAGE, "with --behind-proxy, the proxy has the certificate", hint="omit --tls-cert")
        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(self.tls_cert, self.tls_key, password="")
        except OSError as error:
            raise PistageError(
                Code.USAGE,
                f"cannot load {self.tls_cert} with {self.tls_key}: {error.strerror}",
                hint="give a certificate and its unencrypted key, both in PEM",
            ) from None
