"""The `invitation ls|rm` commands, which list and revoke the join tokens of agents ("invitations")."""

from __future__ import annotations

from typing import Any, Final

import click

from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.commands.cluster.agents import projects_of
from pistage.cli.connection import connected
from pistage.cli.screen import stdio
from pistage.client import Client

_NAMED_MAX: Final = 5  # most agents named in one table row


invitation_verb = CommandGroup(
    "invitation",
    aliases={"revoke": "rm"},
    help="List and revoke the join tokens (invitations) of agents. Create one with `pistage agent token`.",
)


@invitation_verb.command("ls", help="List valid join tokens, what they grant, and the agents that joined with them.")
@click.option("--all", "with_ended", is_flag=True, help="Also list invalid tokens that agents have joined with.")
@stdio.format_option()
@connected()
async def list_invitations(client: Client, *, with_ended: bool, fmt: str) -> None:
    columns: dict[str, stdio.Cell] = {
        "ID": lambda one: str(one["id"]),
        "LEFT": lambda one: f"{one['agents_left']}/{one['agents']}" if one["is_open"] else "-",
        "EXPIRES": _until,
        "NAME": lambda one: str(one.get("name") or "-"),
        "LABELS": lambda one: ",".join(f"{key}={value}" for key, value in one.get("labels", {}).items()) or "-",
        "PROJECTS": projects_of,
        "JOINED": _joined,
        "CREATOR": lambda one: str(one.get("owner") or "-"),
        "ONCE": lambda one: "yes" if one.get("is_once") else "-",
    }
    stdio.print_items(await client.fetch_invitations(with_ended=with_ended), columns, fmt=fmt)


@invitation_verb.command("rm", help="Revoke a join token. By default, agents that joined with it keep working.")
@click.argument("invitation_id", metavar="ID")
@click.option("--with-agents", is_flag=True, help="Also revoke the agents that joined with it.")
@stdio.result_option
@connected()
async def revoke_invitation(client: Client, *, invitation_id: str, with_agents: bool, fmt: str = "table") -> None:
    answer = await client.revoke_invitation(invitation_id, with_agents=with_agents)
    count = len(answer["revoked"])
    if with_agents:
        agents = "1 agent revoked" if count == 1 else f"{count} agents revoked"
    else:
        agents = "agents that joined with it keep working"
    stdio.print_message(f"{invitation_id}: revoked; {agents}")
    stdio.print_result(answer, fmt=fmt)


def _until(invitation: Any) -> str:
    if not invitation["is_open"]:
        return "ended"
    if token_id := invitation.get("ends_with_token"):
        return f"{invitation['expires_at']}, or token {token_id} ends"
    if invitation["ends_with_session"]:
        return f"{invitation['expires_at']}, or its session ends"
    return str(invitation["expires_at"])


def _joined(invitation: Any) -> str:
    names = [agent["name"] for agent in invitation["joined"]]
    shown = ",".join(names[:_NAMED_MAX])
    if len(names) > _NAMED_MAX:
        return f"{shown} and {len(names) - _NAMED_MAX} more"
    return shown or "-"
