"""Converts the `GITHUB_TOKEN` and the `permissions` of a GitHub Actions job to `provider_token`."""

from __future__ import annotations

import re
from typing import Final

from pistage.core.values.nodes import MapNode, Node, shortened
from pistage.importers.conversion import Conversion, Draft, as_text

#: The importer first converts `secrets.GITHUB_TOKEN` and `github.token` to a secret with this name, which
#: `request_tokens` then replaces. No secret of a user can have the name, because GitHub reserves it.
TOKEN: Final = "github-token"
#: Permissions of a workflow that a provider token does not get.
_OF_OTHER_APIS: Final = frozenset({"id-token", "attestations", "artifact-metadata", "models", "repository-projects"})
_PACKAGE_HOSTS: Final = re.compile(r"\.pkg\.github\.com|docker login[^\n]{0,200}ghcr\.io")
#: The files in which package managers name their registries.
_REGISTRY_FILES: Final = (
    ".npmrc",
    ".yarnrc.yml",
    "package.json",
    "pom.xml",
    "build.gradle",
    "build.gradle.kts",
    "settings.gradle",
    "settings.gradle.kts",
    "Gemfile",
    "nuget.config",
    "NuGet.Config",
)


def request_tokens(task: Draft, permissions: Node | None, at: Node, conversion: Conversion) -> None:
    """Replace the secret `TOKEN` in a converted task and its steps by a provider token with the job's permissions."""
    granted = _granted(permissions)
    task_variables = _replace_token_secret(task, inherited=[])
    _set_permissions(task, granted, at, conversion)
    for step in task["steps"]:
        _replace_token_secret(step, inherited=task_variables)
        _set_permissions(step, granted, at, conversion)
    has_token = any("provider_token" in one for one in (task, *task["steps"]))
    if has_token and ("packages" in granted or _names_github_packages(task, conversion)):
        scope = "write" if granted.get("packages") == "write" else "read"
        conversion.change(
            at,
            "GitHub Packages accepts no token of a GitHub App: where a step uses it, replace 'provider_token' with"
            f" a secret that holds a personal access token with {scope}:packages",
        )


def _replace_token_secret(draft: Draft, *, inherited: list[str]) -> list[str]:
    """Move the variables that hold the secret `TOKEN` from a task's or step's `secrets` to its `provider_token`.

    A step with its own `provider_token` must repeat the task's variables, which are `inherited`. Return the variables
    of the new `provider_token`, or an empty list if `draft` does not use the secret.
    """
    own = [name for name, secret in draft.get("secrets", {}).items() if secret == TOKEN]
    if not own:
        return []
    draft["secrets"] = {name: secret for name, secret in draft["secrets"].items() if name not in own}
    variables = list(dict.fromkeys([*inherited, *own]))
    draft["provider_token"] = {"variable": variables if len(variables) > 1 else variables[0]}
    return variables


def _set_permissions(draft: Draft, granted: dict[str, str], at: Node, conversion: Conversion) -> None:
    """Give the `provider_token` of a task or step the job's permissions, unless it has its own, and tell the user."""
    token = draft.get("provider_token")
    if not isinstance(token, dict):
        return
    token.setdefault("permissions", granted or {"contents": "read"})
    listed = ", ".join(f"{name}: {level}" for name, level in token["permissions"].items())
    conversion.change(
        at,
        f"GITHUB_TOKEN became a 'provider_token' with {shortened(listed, 200)}: to write, it needs"
        " pistage repo add REPOSITORY --token-write PERMISSION; forks cannot run such a step, and a local"
        " run skips it if it may write",
    )


def _granted(permissions: Node | None) -> dict[str, str]:
    """Convert a job's `permissions` to those of a provider token."""
    if not isinstance(permissions, MapNode):
        return {}
    granted = {}
    for name, node in permissions.entries.items():
        level = as_text(node)
        if level != "none" and name not in _OF_OTHER_APIS:
            granted[name.replace("-", "_")] = level
    return granted


def _names_github_packages(task: Draft, conversion: Conversion) -> bool:
    """Return whether the task or a package manager's configuration names a registry of GitHub Packages."""
    texts = [repr(task), *(conversion.read(name) or "" for name in _REGISTRY_FILES)]
    conversion.spend(sum(map(len, texts)) // 500)
    return any(map(_PACKAGE_HOSTS.search, texts))
