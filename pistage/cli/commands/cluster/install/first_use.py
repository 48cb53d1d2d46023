"""Prepares the running cluster for its first use: the local agent, strict mode and the first administrator."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

from pistage.agent.session.credential import has_joined, join_cluster
from pistage.cli.commands.cluster.install.dev_data import read_dev_agent
from pistage.cli.connection import call_cluster
from pistage.cli.permissive_defaults import lines_of
from pistage.cli.screen import stdio, terminal
from pistage.client import Client, all_items
from pistage.config.client import ClientConfig
from pistage.config.layers import Config, load
from pistage.config.services import AgentConfig
from pistage.errors import Code, PistageError
from pistage.file_status import exists

if TYPE_CHECKING:
    from pistage.cli.commands.cluster.install.machine import LocalMachine
    from pistage.cli.commands.cluster.install.options import InstallOptions

_PROJECT: Final = "default"
_JOIN_S: Final = 60.0


def needs_join(machine: LocalMachine) -> bool:
    """Return whether the agent has no credential yet, neither in its data directory nor in its configuration."""
    if exists(file := machine.config_dir / "agent.yaml"):
        settings = load(AgentConfig, environ={}, file=file).settings
        if settings.token or settings.token_file or settings.join:
            return False
    return not has_joined(machine.agent_dir)


def join_agent(machine: LocalMachine, options: InstallOptions) -> None:
    """Give the agent its credential now, so that no file holds a join token that could expire before its start."""
    former_id = read_dev_agent(options.dev_dir) if options.dev_dir else ""

    async def invite(client: Client) -> str:
        """Remove the agent of `pistage dev`, which the new agent replaces, and return a new join token."""
        if any(one["id"] == former_id for one in (await client.fetch_agents())["items"]):
            await client.remove_agent(former_id, is_forced=True)
        return (await client.make_agent_token())["line"]

    flags = {"join": call_cluster(_client_config(machine), invite)}
    settings = load(AgentConfig, flags=flags, environ={}, file=machine.config_dir / "agent.yaml").settings
    try:
        asyncio.run(asyncio.wait_for(join_cluster(settings, None), _JOIN_S))
    except TimeoutError:
        message = f"the agent could not join {', '.join(settings.masters)} within {_JOIN_S:g} s"
        raise PistageError(Code.UNAVAILABLE, message, hint="see `journalctl -u pistage-master`") from None


def invite_administrator(machine: LocalMachine, name: str) -> None:
    """Print an invitation link for the first administrator. Change nothing once an administrator can log in."""

    async def invite(client: Client) -> str:
        """Return the invitation link, or "" if there is nothing to do."""
        if not (await client.fetch_login_options())["takes_cluster_token"]:
            stdio.print_message("  nothing to do: a cluster administrator has retired the cluster token")
            return ""
        users = await all_items(client.fetch_users)
        administrators = [one for one in users if _is_administrator(one)]
        active = [one["name"] for one in administrators if _can_log_in(one)]
        if active:
            stdio.print_message(
                f"  nothing to do: {active[0]} is a cluster administrator, so the project stays as it is"
            )
            again = f"pistage user invite NAME --config {machine.config_dir / 'client.yaml'}"
            stdio.print_message(f"  to replace a forgotten password: {again}")
            return ""
        if not any(one["name"] == name for one in administrators):
            _refuse_if_name_is_taken(name, users)
            await _make_strict(client)
            await client.add_user(name, is_operator=True)
        return (await client.invite_user(name))["url"]

    if link := call_cluster(_client_config(machine), invite):
        stdio.print_message(f"open this link to set the password of {name}; it works once, within 7 days", bold=True)
        terminal.echo(terminal.one_line(link))


def _refuse_if_name_is_taken(name: str, users: Iterable[Mapping[str, Any]]) -> None:
    if any(user["name"] == name for user in users):
        message = f"the user {name} exists, and is not a cluster administrator"
        raise PistageError(Code.CONFLICT, message, hint="choose another name with --admin")


async def _make_strict(client: Client) -> None:
    """Switch the default project to strict mode, which has safer defaults for teams, and print what that changes."""
    for line in lines_of((await client.fetch_strictness(_PROJECT))["items"], "effect"):
        stdio.print_message(f"  in strict mode: {terminal.one_line(line)}", fg="yellow")
    await client.put_project(_PROJECT, {"is_strict": True})


def _client_config(machine: LocalMachine) -> Config[ClientConfig]:
    """Load the machine's own file, and ignore the variables and logins that may name another cluster."""
    file = machine.config_dir / "client.yaml"
    config = load(ClientConfig, environ={}, file=file)
    if not config.settings.server:
        raise PistageError(Code.USAGE, f"{file} names no server", hint="remove the file, and repeat the command")
    return config


def _is_administrator(user: Mapping[str, Any]) -> bool:
    """Return whether `user` is a person who administers the cluster."""
    return user["kind"] != "service" and bool(user["is_operator"] or user["is_operator_by_group"])


def _can_log_in(user: Mapping[str, Any]) -> bool:
    return bool(user["has_password"]) or user["kind"] == "sso"
