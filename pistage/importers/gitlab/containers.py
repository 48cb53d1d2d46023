"""Converts the containers of a GitLab CI job: its `image` and its `services`.

The functions write to `task`, the draft of the job's task. `variables.template` turns a string with `$NAME` references
into a Pistage template. `as_mapping(node, *keys)` rejects any key but `keys`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from pistage.core.values.nodes import MapNode, Node
from pistage.importers.conversion import Draft, NotConvertedError, as_mapping, as_text, as_texts, escaped, health_of
from pistage.importers.gitlab.rules import JobVariables, variables_in

_PULL_POLICIES: Final = {"always": "always", "if-not-present": "missing", "never": "never"}


def set_image(task: Draft, variables: JobVariables, node: Node) -> None:
    """Convert `image`, which is the name of an image or a mapping."""
    mapping = as_mapping(node, "name", "entrypoint", "pull_policy") if isinstance(node, MapNode) else None
    if mapping and any(as_texts(mapping.get("entrypoint"))):
        raise NotConvertedError("scripts do not run through an entrypoint: call it in the script")
    task["image"] = variables.template(as_text(mapping.get("name") if mapping else node))
    if pull := _pull_of(node):
        task["pull"] = pull


def add_service(
    task: Draft, variables: JobVariables, item: Node, *, job_image: Node | None, exported: Iterable[str]
) -> None:
    """Convert an item of `services`, which is the name of an image or a mapping.

    `job_image` is the job's own `image`. `exported` names the job's variables that only a shell can set, and which the
    service therefore does not get.
    """
    conversion = variables.conversion
    known_keys = ("name", "alias", "command", "variables", "pull_policy")
    mapping = as_mapping(item, *known_keys) if isinstance(item, MapNode) else None
    image = variables.template(as_text(mapping.get("name") if mapping else item))
    host = _service_host(image, aliases=as_text(mapping and mapping.get("alias")))
    written_variables = variables_in(mapping and mapping.get("variables"))
    own_env = {name: variables.template(text) for name, text in written_variables.items()}
    job_env = task.get("env", {})
    # A service gets the job's variables, except outputs of other tasks and inputs that are free text.
    withheld = [name for name, text in job_env.items() if ".needs" in text or name in variables.free]
    shared_env = {name: text for name, text in job_env.items() if name not in withheld}
    service: Draft = {
        "image": image,
        "env": shared_env | own_env,
        "health": health_of(image),
        "pull": _service_pull(item, job_image),
        "command": [escaped(word) for word in as_texts(mapping and mapping.get("command"))],
    }
    task.setdefault("services", {})[host] = {key: value for key, value in service.items() if value}
    missing = ", ".join(name for name in (*exported, *withheld) if name not in own_env)
    if missing:
        hint = "if it needs them, set them in its 'env' or 'secrets'"
        conversion.change(item, f"the service '{host}' does not get {missing}: {hint}")
    if not service["health"]:
        conversion.change(item, f"steps do not wait for the port of '{host}': add a 'health' check")


def _service_host(image: str, *, aliases: str) -> str:
    """Return a service's host name: its only alias, or else a name that is derived from its image."""
    hosts = aliases.replace(",", " ").split()
    if not hosts:  # the image without its tag or digest: tutum/wordpress:4 becomes tutum-wordpress
        hosts = [re.sub(r"(?::[^/]*|@.*)$", "", image).replace("/", "-")]
    if len(hosts) > 1 or not hosts[0]:
        raise NotConvertedError("a service needs an image and a single name: choose one of its aliases")
    return hosts[0]


def _service_pull(item: Node, job_image: Node | None) -> str:
    """Return a service's `pull`, or "" if it needs none.

    In GitLab, a service does not inherit the pull policy of its job's image, and defaults to `always`.
    """
    if own_policy := _pull_of(item):
        return own_policy
    return "always" if _pull_of(job_image) else ""


def _pull_of(image: Node | None) -> str:
    """Convert the `pull_policy` of a GitLab image.

    Return "" if it is absent. Also return "" for `always` followed by a fallback policy, since that is Pistage's
    default.
    """
    policies = as_texts(image.get("pull_policy")) if isinstance(image, MapNode) else []
    if any(policy not in _PULL_POLICIES for policy in policies):
        raise NotConvertedError("'pull_policy' is always, if-not-present or never")
    has_fallback = len(set(policies)) > 1 and policies[0] == "always"
    return _PULL_POLICIES[policies[0]] if policies and not has_fallback else ""
