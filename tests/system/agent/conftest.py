from tests.support.agent.fixtures import (
    docker_agent,
    engine,
    master,
    no_wait_for_a_release,
    podman_engine,
    running,
    start_agent,
    stop_agent,
)
from tests.support.kubernetes.agents import baseline, restricted
from tests.support.kubernetes.fixtures import kubernetes, namespace, spare_api_server, spare_node

__all__ = [
    "baseline",
    "docker_agent",
    "engine",
    "kubernetes",
    "master",
    "namespace",
    "no_wait_for_a_release",
    "podman_engine",
    "restricted",
    "running",
    "spare_api_server",
    "spare_node",
    "start_agent",
    "stop_agent",
]
