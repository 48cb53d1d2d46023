"""Decides whether the agent reaches an image registry in the same way as the container engine (Docker or Podman).

The agent may ask a registry itself, for example for the digest of a tag. That answer is valid for the engine only if
both talk to the same server. Their routes can differ because of a mirror, a proxy, or a loopback address on another
machine. If the engine's description leaves any doubt, the routes count as different.
"""

from __future__ import annotations

import os
import platform
import urllib.request
from collections.abc import Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from yarl import URL

from pistage.agent.runtimes.common.registry.references import parse_reference
from pistage.agent.runtimes.docker.engine.facts import EngineFacts
from pistage.agent.runtimes.docker.pulled_images import has_containerd_store
from pistage.client.proxies import proxy_for
from pistage.config.addresses import is_loopback
from pistage.core.plans.registries import DOCKER_HUB
from pistage.file_status import exists
from pistage.value import Frozen

_CERTS_D: Final = Path("/etc/docker/certs.d")


class RegistryRoutes(Frozen):
    """How an engine reaches registries. `has_socket` is whether the agent talks to it through a Unix socket."""

    facts: EngineFacts
    has_socket: bool

    def is_shared(self, name: str, url: URL) -> bool:
        """Return whether the engine is known to ask the server at `url` for the image `name`, over the same route.

        Raises PistageError if the agent's proxy setting is invalid.
        """
        if url.path != "/" or self._may_redirect(name):
            return False
        if is_loopback(url.host or ""):
            return self._shares_loopback() and proxy_for(str(url)) is None
        # Only a certificate proves that both reach the same server, and the engine always tries TLS first.
        return url.scheme == "https" and self._shares_proxy(url)

    def _may_redirect(self, name: str) -> bool:
        """Return whether the engine may ask a mirror, or another registry than the one in `name`."""
        registry = parse_reference(name).registry
        if self.facts.is_podman:
            # Podman resolves a short name such as "alpine" through its aliases and search registries.
            is_short = not name.startswith(f"{registry}/")
            return is_short or self._may_be_remapped(registry)
        config = self.facts.info.get("RegistryConfig")
        if not config:
            return True
        if registry == DOCKER_HUB and config.get("Mirrors"):
            return True
        return has_containerd_store(self.facts.info) and self._may_have_hosts_files()

    def _may_be_remapped(self, registry: str) -> bool:
        """Return whether Podman's registries.conf may mirror, replace or block some repository of `registry`."""
        if self.facts.registries is None:
            return True
        for prefix, entry in self.facts.registries.items():
            # Each value is a mapping with the settings of a prefix, except for the list under the key "search".
            if isinstance(entry, Mapping) and _covers(prefix, registry):
                is_replaced = entry.get("Location") not in {prefix, ""}
                if is_replaced or entry.get("Mirrors") or entry.get("Blocked"):
                    return True
        return False

    def _may_have_hosts_files(self) -> bool:
        """Return whether the engine may have a hosts.toml file for some registry.

        The containerd image store reads mirrors from these files, but the engine's description does not list them.
        """
        sees_files = self._is_here() and os.access(self.facts.info.get("DockerRootDir") or "", os.F_OK)
        if not sees_files:
            return True
        of_user = Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"))  # noqa: PTH111 - `Path.home` raises for a user without an account
        directory = of_user / "docker/certs.d" if self._is_rootless() else _CERTS_D
        try:
            return any(exists(host / "hosts.toml") for host in directory.iterdir())
        except FileNotFoundError:
            return False
        except OSError:
            return True

    def _shares_loopback(self) -> bool:
        has_own_network = self._is_rootless() and not self.facts.is_podman
        return self._is_here() and not has_own_network

    def _shares_proxy(self, url: URL) -> bool:
        engine_proxy = self.facts.info.get("HttpsProxy")
        if not engine_proxy:
            return proxy_for(str(url)) is None
        own = urllib.request.getproxies()
        has_same_exceptions = _entries_of(own.get("no", "")) == _entries_of(self.facts.info.get("NoProxy") or "")
        return has_same_exceptions and _address_of(own.get("https", "")) == _address_of(engine_proxy)

    def _is_here(self) -> bool:
        """Return whether the engine runs on the agent's machine."""
        return self.has_socket and self.facts.info.get("Name") == platform.node()

    def _is_rootless(self) -> bool:
        return "name=rootless" in (self.facts.info.get("SecurityOptions") or ())


def _covers(prefix: str, registry: str) -> bool:
    """Return whether a prefix of registries.conf, such as `*.example.org` or `example.org/team`, may match."""
    host_pattern = prefix.partition("/")[0].lower()
    host_before_port = registry.rpartition(":")[0]
    return fnmatchcase(registry, host_pattern) or fnmatchcase(host_before_port, host_pattern)


def _entries_of(no_proxy: str) -> set[str]:
    return set(no_proxy.lower().replace(",", " ").split())


def _address_of(proxy: str) -> str:
    """Return a proxy's URL without its login, which the engine masks."""
    return proxy.removeprefix("http://").rpartition("@")[2].rstrip("/").lower()
