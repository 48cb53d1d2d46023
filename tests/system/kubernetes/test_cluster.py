"""The test cluster refuses what a careful operator's does: else the other tests would show less than they say."""

import pytest

from tests.support.kubernetes.cluster import Namespace

pytestmark = pytest.mark.kubernetes


async def test_a_namespace_admits_only_restricted_pods_and_gives_the_agent_little(namespace: Namespace) -> None:
    as_agent = f"--kubeconfig={namespace.kubeconfig}"
    assert await namespace.kubectl(as_agent, "get", "pods", "--output=name") == ""
    with pytest.raises(AssertionError, match="violates PodSecurity"):
        await namespace.kubectl(as_agent, "run", "root", "--image=busybox")
    with pytest.raises(AssertionError, match='cannot list resource "secrets"'):
        await namespace.kubectl(as_agent, "get", "secrets")
    with pytest.raises(AssertionError, match='cannot list resource "pods"'):
        await namespace.kubectl(as_agent, "get", "pods", "--namespace=default")
