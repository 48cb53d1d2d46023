"""Three master processes with TLS behind real nginx or HAProxy, which run the shipped configuration."""

import base64
import json
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from pistage.client import Client
from tests.support.e2e.processes import TOKEN, until
from tests.support.e2e.tls_masters import SecureMasters
from tests.support.master.tls.company import CompanyCertificates
from tests.support.paths import ROOT
from tests.support.real_programs import serving
from tests.support.suite.needs import require

BALANCERS = ("nginx", "haproxy")


class BalancedMasters(SecureMasters):
    """Masters whose clients and agents trust only the balancer's CA, and so cannot connect to a master directly."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.company = CompanyCertificates(directory)
        self.url = f"https://localhost:{self.port}"
        self.environ |= {"PISTAGE_SERVER": self.url, "PISTAGE_TLS_CA": str(self.company.root)}

    def client(self, *, is_secure: bool = True) -> Client:
        return Client([self.url], TOKEN, tls_ca=self.company.root.read_text(), first_patience_s=120, patience_s=120)

    async def leader(self) -> str:
        """Wait for a leader that is running, and return its name."""

        async def found() -> str | None:
            async with self.client() as client:
                url = ((await client.fetch_cluster())["leader_url"] or "").replace("https:", "http:")
            return next((name for name in self.running if self.urls.get(name) == url), None)

        return str(await until(found))

    async def join_agent(self) -> None:
        """Start an agent that has a join token and the balancer's address, but no cluster token."""
        code, out, said = await self.cli("agent", "token")
        assert code == 0, said
        line = next(word for word in out.decode().split() if word.startswith("pistage-agent-"))
        token = self.environ.pop("PISTAGE_TOKEN")
        self.start_agent("--join", line, "--allow-host-runtime", runtime="host")
        self.environ["PISTAGE_TOKEN"] = token

    def balancer_command(self, name: str) -> list[object]:
        """Write the shipped configuration with this cluster's addresses and files, and return the command for it."""
        authority, file = self.directory / "ca.pem", self.directory / f"{name}.conf"
        authority.write_text(ssl.DER_cert_to_PEM_cert(base64.b64decode(self.authority)))
        own = {f"{master}.example.org:8470": url.removeprefix("http://") for master, url in self.urls.items()}
        own["/etc/pistage/ca.pem"] = str(authority)
        if name == "haproxy":
            own |= {"bind :443": f"bind 127.0.0.1:{self.port}", "user haproxy": ""}
            own["/etc/pistage/tls/cert-and-key.pem"] = str(self.company.chain_and_key)
            file.write_text(_shipped("haproxy.cfg", own))
            return [require(name), "-db", "-f", file]
        own |= {"listen 443": f"listen 127.0.0.1:{self.port}", "/etc/pistage/tls/key.pem": str(self.company.key)}
        own["/etc/pistage/tls/cert.pem"] = str(self.company.chain)
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        places = "".join(f"{kind}_temp_path {self.directory}/{kind};" for kind in kinds)
        main = f"daemon off; master_process off; pid {self.directory}/nginx.pid; events {{}}"
        file.write_text(f"{main} http {{ access_log off; {places}\n{_shipped('nginx-balancer.conf', own)} }}")
        return [require(name), "-e", "stderr", "-c", file]


@asynccontextmanager
async def behind(balancer: str, directory: Path, **settings: Any) -> AsyncIterator[BalancedMasters]:
    """Start the balancer and three masters with these settings, and wait for a leader."""
    masters, config = BalancedMasters(directory), directory / "master.yaml"
    own = {"tls": "on", "cluster_key_file": str(masters.key), "public_url": masters.url}
    config.write_text(json.dumps(own | {"trusted_proxies": ["127.0.0.1"]} | settings))
    with serving(masters.balancer_command(balancer), directory / f"{balancer}.log"):
        try:
            for name in masters.founders:
                masters.serve(name, "--config", str(config))
            await masters.leader()
            yield masters
        finally:
            for name in masters.running:
                print(f"--- {name}\n{masters.log_of(name)[-3000:]}")
            masters.stop_all()


def _shipped(name: str, replacements: Mapping[str, str]) -> str:
    text = (ROOT / "conf/deploy" / name).read_text()
    for old, new in replacements.items():
        assert old in text, old
        text = text.replace(old, new)
    return text
