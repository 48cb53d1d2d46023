"""Runs `pistage cluster init --install` under a real systemd, as the team cluster guide does."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import trustme

from tests.support.machine import in_machine, installed_executable
from tests.support.paths import ROOT
from tests.support.suite.needs import require

pytestmark = [
    pytest.mark.machine,
    pytest.mark.executable,
    pytest.mark.nightly("tests/integration/cli/commands/test_cluster_install.py"),
    pytest.mark.timeout(3600),
]

INSTALL = "pistage cluster init --install"
CLIENT = "--config /etc/pistage/client.yaml"
PIPELINE = b"name: Secret\nimage: alpine\npull: never\nsecrets: {KEY: key}\nrun: test $KEY = kept"


@pytest.fixture(autouse=True)
def clean_machine() -> Iterator[None]:
    with installed_executable():
        yield
        in_machine("""
            systemctl stop test-nginx test-master test-agent || true
            systemctl disable --now pistage-agent pistage-master || true
            rm -rf /etc/pistage /var/lib/pistage /var/lib/pistage-unpacked /etc/systemd/system/pistage-* /home/dev/data
            rm -rf /root/.config/pistage; userdel pistage || true
        """)


def test_data_of_dev_is_served_with_a_given_certificate_on_port_443() -> None:
    in_machine("cat >/home/dev/p.yaml", PIPELINE)
    certificate = (authority := trustme.CA()).issue_cert("localhost")
    pems = {"c": certificate.cert_chain_pems[0], "k": certificate.private_key_pem, "company": authority.cert_pem}
    for name, pem in pems.items():
        in_machine(f"umask 077; mkdir -p /etc/pistage; cat >/etc/pistage/{name}", pem.bytes())
    options = "--master 127.0.0.1:443 --from-dev /home/dev/data --tls-cert /etc/pistage/c --tls-key /etc/pistage/k"
    output = in_machine(f"""
        echo kept | runuser -u dev -- pistage secret set key --data-dir /home/dev/data
        umask 077
        export DOCKER_HOST=unix:///run/docker.sock
        if {INSTALL} {options}; then exit 1; fi
        chgrp pistage /etc/pistage/c /etc/pistage/k; chmod g+r /etc/pistage/c /etc/pistage/k
        link=$({INSTALL} {options})
        curl -fsS --cacert /etc/pistage/company https://localhost/readyz
        echo 'a long enough password' | pistage login "$link" --tls-ca /etc/pistage/ca.pem
        pistage run /home/dev/p.yaml
        {INSTALL} {options}
    """)
    assert "let the group pistage read the file" in output
    assert "nothing to do: admin is a cluster administrator" in output


def test_master_behind_a_proxy_is_set_up_before_the_proxy_runs() -> None:
    output = in_machine(f"""
        {INSTALL} --master ci.example.test --behind-proxy --runtime oci
        pistage agent ls --json {CLIENT}
    """)
    assert "\nhttps://ci.example.test/login#" in output
    assert '"state": "up"' in output


@pytest.mark.nginx
def test_master_and_agent_are_added_behind_nginx() -> None:
    certificate = (authority := trustme.CA()).issue_cert("localhost")
    first = (ROOT / "conf/deploy/nginx.conf").read_text(encoding="utf-8").replace(":8470", ":847")
    second = first[first.index("server {") :].replace("443", "444").replace(":847", ":848")
    nginx = Path(require("nginx"))
    unpacked = nginx.parent / "usr/sbin/nginx"  # by scripts/services/nginx, which names a wrapper
    files = {
        "tls/cert.pem": certificate.cert_chain_pems[0].bytes(),
        "tls/key.pem": certificate.private_key_pem.bytes(),
        "tls/ca.pem": authority.cert_pem.bytes(),
        "environment": b"SSL_CERT_FILE=/etc/pistage/tls/ca.pem",
        "nginx": (unpacked if unpacked.exists() else nginx).read_bytes(),
        "nginx.conf": f"daemon off; events {{}} http {{ access_log off;\n{first}{second} }}".encode(),
    }
    for name, content in files.items():
        in_machine(f"mkdir -p /etc/pistage/tls /var/lib/nginx; cat >/etc/pistage/{name}", content)
    in_machine(f"""
        export DOCKER_HOST=unix:///run/docker.sock $(cat /etc/pistage/environment)
        link=$({INSTALL} --master localhost --behind-proxy --runtime docker)
        chmod +x /etc/pistage/nginx; systemd-run -u test-nginx /etc/pistage/nginx -c /etc/pistage/nginx.conf
        echo 'a long enough password' | pistage login "$link"
    """)
    _add_master_and_agent("https://localhost:443", "https://localhost:444", "127.0.0.1:848")


def test_master_and_agent_are_added_with_the_clusters_own_tls() -> None:
    in_machine(f"""
        link=$(DOCKER_HOST=unix:///run/docker.sock {INSTALL} --master 127.0.0.1 --runtime docker)
        echo 'a long enough password' | pistage login "$link" --tls-ca /etc/pistage/ca.pem
    """)
    _add_master_and_agent("https://127.0.0.1:8470", "https://127.0.0.1:8471", "127.0.0.1:8471")


def _add_master_and_agent(first: str, second: str, listen: str) -> None:
    """Add both, and check that the new master can lead both agents after a restart of the first services."""
    in_machine("cat >/home/dev/p.yaml", PIPELINE)
    serve = "-p Type=notify -p User=root -p EnvironmentFile=-/etc/pistage/environment pistage serve"
    master = f"--config /etc/pistage/master.yaml --listen {listen} --advertise {second} --peers {first}"
    output = in_machine(f"""
        export DOCKER_HOST=unix:///run/docker.sock $(cat /etc/pistage/environment 2>/dev/null)
        eventually() {{ for _ in $(seq 30); do eval "$1" && return; sleep 2; done; return 1; }}
        echo kept | pistage secret set key
        pistage cluster join {master} --data-dir /var/lib/pistage/m2
        systemd-run -u test-master {serve} --role master {master} --data-dir /var/lib/pistage/m2
        systemd-run -u test-agent -E DOCKER_HOST {serve} --role agent --runtime docker --name second \\
            --data-dir /var/lib/pistage/a2 --join "$(pistage agent token)"
        eventually 'pistage cluster transfer {second}'
        systemctl restart pistage-master pistage-agent
        eventually 'pistage cluster transfer {second}'
        eventually 'test $(pistage agent ls --json | grep -c "state.: .up") = 2'
        pistage run /home/dev/p.yaml
        pistage cluster status
    """)
    assert "of 2 voting masters" in output, output
