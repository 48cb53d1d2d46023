"""Master processes that use TLS."""

from pathlib import Path

from pistage.client import Client
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.tls.certificates import read_authorities
from tests.support.e2e.masters import Masters
from tests.support.e2e.processes import TOKEN


class SecureMasters(Masters):
    """Masters that share a cluster key, with agents and CLI commands that trust its CA."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.key = directory / "cluster-key"
        make_key_file(self.key)
        self.authority = read_authorities(self.key)
        self.secure_urls = [url.replace("http:", "https:") for url in self.urls.values()]

    def serve_with(self, name: str, tls: str) -> None:
        self.serve(name, "--cluster-key-file", str(self.key), "--tls", tls)

    def start_secure_agent(self, name: str, runtime: str = "host") -> None:
        masters = ",".join(self.secure_urls)
        how = ("--runtime", runtime, "--allow-host-runtime")
        self._start(name, "serve", "--role", "agent", "--masters", masters, "--tls-ca", self.authority, *how)

    def client(self, *, is_secure: bool = True) -> Client:
        if is_secure:
            return Client(self.secure_urls, TOKEN, tls_ca=self.authority, first_patience_s=120, patience_s=120)
        return Client(list(self.urls.values()), TOKEN, first_patience_s=120, patience_s=120)
