"""Tests that the Kubernetes test cluster is as restrictive as a hardened one, which the other tests rely on."""

import pytest

from tests.support.kubernetes.cluster import Namespace

pytestmark = pytest.mark.kubernetes


async def test_namespace_enforces_restricted_pods_and_minimal_agent_rights(namespace: Namespace) -> None:
    as_agent = f"--kubeconfig={namespace.kubeconfig}"
    assert await namespace.kubectl(as_agent, "get", "pods", "--output=name") == ""
    with pytest.raises(AssertionError, match="violates PodSecurity"):
        await namespace.kubectl(as_agent, "run", "root", "--image=busybox")
    with pytest.raises(AssertionError, match='cannot list resource "secrets"'):
        await namespace.kubectl(as_agent, "get", "secrets")
    with pytest.raises(AssertionError, match='cannot list resource "pods"'):
        await namespace.kubectl(as_agent, "get", "pods", "--namespace=default")
