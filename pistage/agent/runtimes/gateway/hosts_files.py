"""Builds the shell script that writes a private engine's `hosts.toml` files, which point the engine at the gateway.

Each registry has a directory, and `_default` applies to those without one. A directory without a file makes the engine
contact that registry directly. In a file, `server` is the real registry, and the engine tries each `host` before it:

    server = ""
    [host."http://127.0.0.1:1009/push/ghcr.io"]
    capabilities = ["push"]
    [host."http://127.0.0.1:1009"]
    capabilities = ["pull", "resolve", "referrers"]
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable

from pistage.agent.runtimes.gateway.pushes import PUSH_PATH
from pistage.value import Frozen


class HostsFile(Frozen):
    """The settings of one registry. Its pulls always go to the gateway first."""

    host: str
    server: str  # the registry's URL, or "" for the engine's default
    may_pull_from_server: bool
    pushes_to_gateway: bool


def hosts_script(directory: str, gateway_url: str, files: Iterable[HostsFile], direct_hosts: Iterable[str]) -> str:
    """Return a script that writes `files` below `directory`, and lets the engine contact `direct_hosts` itself."""
    script = f"mkdir -p {directory} && cd {directory} || exit"
    script += _set_mirror_variable(gateway_url)  # begins and ends with a newline
    script += f"mkdir -p {shlex.join(direct_hosts)}"
    for file in files:
        text = shlex.quote(_text_before_mirror(file, gateway_url))
        path = shlex.quote(f"{file.host}/hosts.toml")
        script += f" && mkdir -p {shlex.quote(file.host)}"
        # `$$` names a temporary file, so that the engine never reads a partial one.
        script += f""" && printf '%s\\n' {text} "$mirror" >$$ && mv $$ {path}"""
    return script


def _set_mirror_variable(gateway_url: str) -> str:
    """Return shell code that sets `$mirror` to the entry for pulls, whose capabilities depend on the Docker version.

    Docker 29 needs the capability `referrers`, or it sends requests for referrers to the real registry. Docker 28
    rejects that capability. Omitting the whole list is no solution: the gateway would then get every push, and Docker
    28 does not say which registry a push is meant for.
    """
    return f"""
[ -s .version ] || dockerd --version >.version
case $(cat .version) in "Docker version 28."*) more= ;; *) more=', "referrers"' ;; esac
mirror=$(printf '[host."{gateway_url}"]\\ncapabilities = ["pull", "resolve"%s]' "$more")
"""


def _text_before_mirror(file: HostsFile, gateway_url: str) -> str:
    text = f'server = "{file.server}"'
    if not file.may_pull_from_server:
        text += '\ncapabilities = ["push"]'
    if file.pushes_to_gateway:
        text += f'\n[host."{gateway_url}{PUSH_PATH}/{file.host}"]\ncapabilities = ["push"]'
    return text
