"""Runs `pistage cluster init --install` under a real systemd, as the team cluster guide does."""

from collections.abc import Iterator

import pytest
import trustme

from tests.support.executable import require_executable
from tests.support.machine import in_machine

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
    in_machine("cat >/usr/local/bin/pistage; chmod +x /usr/local/bin/pistage", require_executable().read_bytes())
    yield
    in_machine("""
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
