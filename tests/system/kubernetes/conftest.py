from tests.support.kubernetes.fixtures import kubernetes, namespace, spare_api_server, spare_node

__all__ = ["kubernetes", "namespace", "spare_api_server", "spare_node"]
