"""A company's certificate authority, which is unrelated to any cluster."""

import ssl
import subprocess
from pathlib import Path

_NEW = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
_IS_CA = "-addext keyUsage=keyCertSign"
_IS_SERVER = "-addext basicConstraints=CA:FALSE"


class CompanyCertificates:
    """A root CA, an intermediate CA, and a certificate for `names`, as files in `directory`."""

    def __init__(self, directory: Path, names: str = "DNS:localhost") -> None:
        for name, more in (
            ("root", _IS_CA),
            ("issuer", f"{_IS_CA} -CA root.pem -CAkey root.key"),
            ("server", f"{_IS_SERVER} -addext subjectAltName={names} -CA issuer.pem -CAkey issuer.key"),
        ):
            words = f"openssl {_NEW} -subj /CN={name} -keyout {name}.key -out {name}.pem {more}".split()
            subprocess.run(words, cwd=directory, capture_output=True, check=True)
        self.root, self.issuer, self.key = directory / "root.pem", directory / "issuer.pem", directory / "server.key"
        self.chain, self.chain_and_key = directory / "chain.pem", directory / "chain-and-key.pem"
        self.chain.write_text((directory / "server.pem").read_text() + self.issuer.read_text())
        self.chain_and_key.write_text(self.chain.read_text() + self.key.read_text())

    def server_context(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.chain_and_key)
        return context
