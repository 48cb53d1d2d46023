"""Runs the printed systemd units and the single executable under a real systemd, as the deployment guide does."""

from collections.abc import Iterator

import pytest

from tests.support.machine import in_machine, installed_executable

pytestmark = [
    pytest.mark.machine,
    pytest.mark.executable,
    pytest.mark.nightly("tests/system/test_deploy.py"),
    pytest.mark.timeout(3600),
]

CLIENT = "--config /etc/pistage/client.yaml"
PIPELINE = b"""
name: Units
image: alpine
retry: 0
tasks:
  fits:
    run: echo "limit $(cat /sys/fs/cgroup/memory.max), socket ${NOTIFY_SOCKET:-unset}"
    resources: {memory: 64Mi}
  exceeds:
    needs: fits
    run: dd if=/dev/zero of=/dev/null bs=200M count=1
    resources: {memory: 32Mi}
"""
#: The agent's settings, and the commands that prepare its unit.
AGENTS = {
    "docker": ("engine: unix:///run/docker.sock", "true"),
    "podman": ("engine: unix:///run/podman/podman.sock", "true"),
    "rootless oci": (
        "runtime: oci\noci_outbound: false\nimage_archives: [/etc/pistage/alpine.tar]",
        """docker save alpine:latest >/etc/pistage/alpine.tar
        usermod --add-subuids 300000-365535 --add-subgids 300000-365535 pistage
        mkdir /etc/systemd/system/pistage-agent.service.d
        pistage systemd oci | sed -E 's/^# (User|Delegate)/\\1/' >/etc/systemd/system/pistage-agent.service.d/oci.conf
        """,
    ),
}


@pytest.fixture(scope="module")
def executable() -> Iterator[None]:
    with installed_executable():
        yield


@pytest.fixture(scope="module")
def master(executable: None) -> Iterator[None]:
    try:
        # Nothing waits between systemctl and the first request.
        in_machine(f"""
            useradd --system pistage
            pistage cluster init /etc/pistage --master 127.0.0.1
            ln -s master-1.yaml /etc/pistage/master.yaml
            echo 'lease: 300s' >>/etc/pistage/master.yaml
            pistage cluster authority --pem /etc/pistage/cluster-key >/etc/pistage/ca.pem
            chown -R pistage: /etc/pistage
            pistage systemd master >/etc/systemd/system/pistage-master.service
            systemctl enable --now pistage-master
            curl -fsS --cacert /etc/pistage/ca.pem https://127.0.0.1:8470/readyz
            pistage ps {CLIENT}
        """)
        yield
    finally:
        in_machine("""
            journalctl -u pistage-master | tail -n 20; systemctl disable --now pistage-master || true
            rm -rf /etc/pistage /var/lib/pistage /etc/systemd/system/pistage-*; userdel pistage
        """)


@pytest.mark.usefixtures("master")
@pytest.mark.parametrize("kind", AGENTS)
def test_agent_unit_applies_limits_and_names_a_kill_for_memory(kind: str) -> None:
    settings, preparation = AGENTS[kind]
    name = kind.replace(" ", "-")
    try:
        in_machine(f"""
            echo "join: $(pistage agent token --name {name} {CLIENT})" >/etc/pistage/agent.yaml
            echo 'pull: never\n{settings}' >>/etc/pistage/agent.yaml
            pistage systemd agent >/etc/systemd/system/pistage-agent.service
            {preparation}
            systemctl daemon-reload; systemctl start pistage-agent
        """)
        output = in_machine(f"cat >/root/p.yaml; ! timeout 900 pistage run /root/p.yaml {CLIENT}", PIPELINE)
        assert f"limit {64 << 20}, socket unset" in output
        assert "killed for using more memory than its limit of 32 MiB" in output
    finally:
        in_machine("""
            systemctl stop pistage-agent
            rm -rf /var/lib/pistage/agent /var/lib/pistage-unpacked/agent /etc/systemd/system/pistage-agent.*
        """)
