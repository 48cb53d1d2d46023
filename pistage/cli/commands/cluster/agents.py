"""The `agent ls|show|demand|drain|resume|assign|rm|token|revoke` commands, for agents and their join tokens."""

from __future__ import annotations

import shlex
import time
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

import click

from pistage.cli import cluster_status, completion
from pistage.cli.arguments import options
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.connection import call_cluster, connected
from pistage.cli.screen import stdio
from pistage.client import Client
from pistage.config.client import ClientConfig
from pistage.config.converters import labels_in
from pistage.config.layers import Config
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from pistage.client import Agent

_POLL_INTERVAL_S: Final = 1.0
_NAMED_MAX: Final = 10  # most agents listed in one error message


agent_verb = CommandGroup(
    "agent",
    help="""Manage agents and create join tokens.

    Refer to an agent by its name, its ID or an ID prefix.
    """,
)


@agent_verb.command("ls", help="List agents.")
@stdio.format_option()
@connected()
async def list_agents(client: Client, *, fmt: str) -> None:
    columns: dict[str, stdio.Cell] = {
        "NAME": lambda agent: str(agent["name"]),
        "STATE": _state,
        "VERSION": lambda agent: str(agent.get("version") or "-"),
        "RUNTIMES": lambda agent: ",".join(agent.get("runtimes") or []),
        "SLOTS": lambda agent: _usage_of(agent, "slots"),
        "CPUS": lambda agent: _usage_of(agent, "cpus_milli", lambda milli: f"{milli / 1000:g}"),
        "MEMORY": lambda agent: _usage_of(agent, "memory_bytes", stdio.size),
        "GPUS": lambda agent: _usage_of(agent, "gpus"),
        "LABELS": _labels_of,
        "PROJECTS": projects_of,
        "EPOCH": lambda agent: str(agent.get("epoch") or "-"),
        "SEEN": stdio.age_of("last_seen"),
        "CLOCK": lambda agent: cluster_status.clock(agent.get("clock_offset_ms")),
        "ID": lambda agent: str(agent["id"]),
        "REASON": lambda agent: str(agent.get("reason") or agent.get("refusal") or ""),
    }
    stdio.print_items((await client.fetch_agents())["items"], columns, fmt=fmt)


@agent_verb.command("show", help="Show the details of an agent.")
@click.argument("name", shell_complete=completion.complete_agent)
@stdio.format_option("yaml", "json")
@connected()
async def show_agent(client: Client, *, name: str, fmt: str) -> None:
    stdio.print_value(await _find(client, name), fmt=fmt)


@agent_verb.command("demand", help="List the tasks that wait only for a machine, by project, labels and size.")
@click.option(
    "--label",
    "labels",
    multiple=True,
    metavar="LABEL=VALUE",
    help="Only tasks for an agent with exactly these labels; repeatable.",
)
@stdio.format_option()
@connected()
async def list_demand(client: Client, *, labels: Sequence[str], fmt: str) -> None:
    columns: dict[str, stdio.Cell] = {
        "PROJECT": lambda one: str(one["project"]),
        "AGENT": lambda one: ", ".join(one["agent"]) or "(any)",
        "TASKS": lambda one: str(one["tasks"]),
        "CPUS": lambda one: f"{one['cpus_milli'] / 1000:g}",
        "MEMORY": lambda one: stdio.size(one["memory_bytes"]),
        "GPUS": lambda one: str(one["gpus"]),
    }
    stdio.print_items((await client.fetch_demand(labels=labels_in(labels) or None))["items"], columns, fmt=fmt)


@agent_verb.command(
    "drain",
    help="""Stop giving new tasks to an agent. Running tasks continue until the deadline, if there is one.

    Until then, the agent also takes the tasks that need its volumes or networks. Afterwards, those that need the files
    in its volumes fail, and the others move.

    Exits with 8 if the agent is still busy after --timeout. The agent keeps draining.
    """,
)
@click.argument("name", shell_complete=completion.complete_agent)
@options.duration_option(
    "--deadline", "deadline_s", "Stop tasks that are still running after this duration, as if their agent were lost."
)
@click.option("--wait", "is_waiting", is_flag=True, help="Wait until the agent is idle.")
@options.duration_option("--timeout", "timeout_s", "With --wait: stop waiting after this time.")
@stdio.result_option
@options.client_options
def drain_agent(
    *,
    name: str,
    deadline_s: float | None,
    is_waiting: bool,
    timeout_s: float | None,
    config: Config[ClientConfig],
    fmt: str = "table",
) -> None:
    if timeout_s is not None and not is_waiting:
        raise click.UsageError("--timeout needs --wait")

    async def drain(client: Client) -> None:
        agent = await _find(client, name)
        await client.drain_agent(agent["id"], deadline_s=deadline_s)
        until = f"; running tasks are stopped after {stdio.duration(deadline_s)}" if deadline_s is not None else ""
        stdio.print_message(f"{agent['name']}: accepts no new tasks{until}")
        if is_waiting:
            await _until_idle(client, agent, timeout_s)
            stdio.print_message(f"{agent['name']}: is idle")
        await _print_changed(client, agent, fmt)

    call_cluster(config, drain)


async def _until_idle(client: Client, agent: Agent, timeout_s: float | None) -> None:
    """Wait until the agent is idle or has been removed. Raise PistageError `timeout` after `timeout_s`."""
    deadline = None if timeout_s is None else time.monotonic() + timeout_s
    printed_count: int | None = None
    while True:
        agents: list[Agent] = (await client.fetch_agents())["items"]
        current = next((one for one in agents if one["id"] == agent["id"]), None)
        if current is None:
            return
        count = current["used"]["slots"]  # the number of its running tasks
        if current.get("is_idle", count == 0):  # if the master omits `is_idle`, an agent without tasks is idle
            return
        work = _tasks(count) if count else "volumes or networks of unfinished tasks"
        if count != printed_count:
            printed_count = count
            stdio.print_message(f"{agent['name']}: {work} left")
        left_s = _POLL_INTERVAL_S if deadline is None else deadline - time.monotonic()
        if left_s <= 0:
            raise PistageError(
                Code.TIMEOUT,
                f"agent {agent['name']} still has {work}",
                hint=f"it continues to drain; pistage agent resume {shlex.quote(agent['name'])} stops that",
            )
        await client.pause(min(_POLL_INTERVAL_S, left_s))


@agent_verb.command("resume", help="Let a drained agent accept tasks again.")
@click.argument("name", shell_complete=completion.complete_agent)
@stdio.result_option
@connected()
async def resume_agent(client: Client, *, name: str, fmt: str = "table") -> None:
    agent = await _find(client, name)
    await client.resume_agent(agent["id"])
    stdio.print_message(f"{agent['name']}: accepts tasks again")
    await _print_changed(client, agent, fmt)


@agent_verb.command(
    "assign",
    help="""Dedicate an agent to projects, replacing its previous assignment. Running tasks continue.

    A dedicated agent runs only the tasks of its projects. A shared agent runs the tasks of every project that allows
    shared agents.
    """,
)
@click.argument("name", shell_complete=completion.complete_agent)
@click.argument("projects", metavar="[PROJECT…]", nargs=-1, shell_complete=completion.complete_project)
@click.option("--shared", "is_shared", is_flag=True, help="Make the agent shared again.")
@stdio.result_option
@options.client_options
def assign_agent(
    *, name: str, projects: Sequence[str], is_shared: bool, config: Config[ClientConfig], fmt: str = "table"
) -> None:
    if (is_shared and projects) or (not is_shared and not projects):
        raise click.UsageError("give either projects or --shared")

    async def assign(client: Client) -> Agent:
        agent = await _find(client, name)
        return await client.assign_agent(agent["id"], projects or None)

    agent = call_cluster(config, assign)
    assignment = "is shared" if is_shared else f"runs only tasks of {projects_of(agent)}"
    stdio.print_message(f"{agent['name']}: {assignment}")
    stdio.print_result(agent, fmt=fmt)


@agent_verb.command(
    "rm",
    help="""Remove an agent permanently. Stop a connected agent first, or it registers again.

    With --force, the agent's running attempts are lost, and their tasks are retried elsewhere within their retry
    limits. If the agent is still alive, a retry can start before the lost attempt has stopped.
    """,
)
@click.argument("name", shell_complete=completion.complete_agent)
@click.option("--force", "is_forced", is_flag=True, help="Remove the agent even if it is connected or busy.")
@stdio.result_option
@connected()
async def remove_agent(client: Client, *, name: str, is_forced: bool, fmt: str = "table") -> None:
    agent = await _find(client, name)
    removed = await client.remove_agent(agent["id"], is_forced=is_forced)
    lost = len(removed["attempts_lost"])
    abandoned = f", {_tasks(lost)} abandoned" if lost else ""
    stdio.print_message(f"{removed['name']}: removed{abandoned}")
    if removed["was_connected"]:
        stdio.print_message("the agent was connected: stop it, or it registers again", fg="yellow")
    stdio.print_result(removed, fmt=fmt)


@agent_verb.command(
    "token",
    help="""Print a join token for a new agent: `pistage serve --role agent --join JOIN_TOKEN`.

    The token contains the masters' addresses, their CA certificate and a secret that can only be used to join. The
    agent then gets its own credential and never needs the cluster token.

    The agent gets the labels given by --label. The only labels that it can set itself are os, arch, gpu,
    gpu_vendor and runtime.
    """,
)
@click.option(
    "--agents", type=click.IntRange(min=1), default=1, metavar="N", help="Number of agents that can join. Default: 1."
)
@options.duration_option("--for", "age_s", "Lifetime of the token. Default: 10m.")
@click.option("--name", default="", metavar="NAME", help="Name for the agents. Default: each agent's own name.")
@click.option("--label", "labels", multiple=True, metavar="LABEL=VALUE", help="Label for the agents; repeatable.")
@click.option(
    "--assign",
    "projects",
    multiple=True,
    metavar="PROJECT",
    shell_complete=completion.complete_project,
    help="Dedicate the agents to this project; repeatable.",
)
@click.option(
    "--once",
    "is_once",
    is_flag=True,
    help="Give each agent one task, or the tasks that share its volumes. It is then revoked, and exits with 0.",
)
@stdio.result_option
@options.client_options
def make_token(
    *,
    agents: int,
    age_s: float | None,
    name: str = "",
    labels: Sequence[str] = (),
    projects: Sequence[str] = (),
    is_once: bool = False,
    config: Config[ClientConfig],
    fmt: str = "table",
) -> None:
    made = call_cluster(
        config,
        lambda client: client.make_agent_token(
            agents=agents, age_s=age_s, name=name, labels=labels_in(labels), projects=projects, is_once=is_once
        ),
    )
    stdio.print_result(made, fmt=fmt, text=made["line"])  # the API calls the join token a "line"
    who = "one agent" if agents == 1 else f"{agents} agents"
    stdio.print_message(f"for {who}, until {made['expires_at']}")


@agent_verb.command(
    "revoke",
    help="""Revoke an agent that joined with a join token. Its tasks are lost, and may be retried.

    The join token becomes invalid. Other agents that joined with it are not affected.
    """,
)
@click.argument("name", shell_complete=completion.complete_agent)
@stdio.result_option
@connected()
async def revoke_agent(client: Client, *, name: str, fmt: str = "table") -> None:
    agent = await _find(client, name)
    await client.revoke_agent(agent["id"])
    stdio.print_message(f"{agent['name']}: revoked, together with its join token")
    stdio.print_result({"removed": [agent["id"]]}, fmt=fmt)


async def _print_changed(client: Client, agent: Agent, fmt: str) -> None:
    """Print an agent's record after a command has changed it, if the output format is JSON or YAML.

    If the agent has since been removed from the cluster, print the earlier record `agent`.
    """
    if fmt != "table":
        agents: list[Agent] = (await client.fetch_agents())["items"]
        stdio.print_value(next((one for one in agents if one["id"] == agent["id"]), agent), fmt=fmt)


def _labels_of(agent: Mapping[str, Any]) -> str:
    labels = agent.get("labels") or {}
    return ",".join(f"{key}={value}" for key, value in labels.items()) or "-"


async def _find(client: Client, name: str) -> Agent:
    """Fetch the agent with this id, or else with this name, or else whose id starts with `name`."""
    agents: list[Agent] = (await client.fetch_agents())["items"]
    with_id = [agent for agent in agents if agent["id"] == name]
    with_name = [agent for agent in agents if agent["name"] == name]
    with_prefix = [agent for agent in agents if agent["id"].startswith(name)]
    found = with_id or with_name or with_prefix
    if len(found) == 1:
        return found[0]
    if found:
        ids = ", ".join(agent["id"] for agent in found[:_NAMED_MAX])
        if len(found) > _NAMED_MAX:
            ids += ", …"
        raise PistageError(Code.CONFLICT, f"{len(found)} agents match {name}", hint=f"use the id: {ids}")
    raise PistageError(Code.NOT_FOUND, f"no agent {name}", hint="see `pistage agent ls`")


def projects_of(item: Any) -> str:
    """Format the projects that an agent or a join token is dedicated to."""
    projects = item.get("projects")
    if projects is None:
        return "(shared)"
    return ",".join(projects) or "(none)"


def _state(agent: Any) -> str:
    """Format an agent's state with its qualifiers, such as "up, one task, draining"."""
    state = str(agent.get("state") or ("connected" if agent.get("is_connected") else "gone"))
    if state == "up" and agent.get("is_connected") is False:
        state = "up, not connected"
    elif agent.get("refusal"):
        state = f"{state}, takes no work"
    if agent.get("once"):  # it joined with a token from `agent token --once`
        state = f"{state}, one task"
    if not agent.get("is_draining"):
        return state
    until = stdio.parse_time(agent.get("drain_until"))
    if until is None:
        return f"{state}, draining"
    left_s = (until - datetime.now(UTC)).total_seconds()
    return f"{state}, draining, {stdio.duration(left_s)} left" if left_s > 0 else f"{state}, draining, deadline passed"


def _tasks(count: int) -> str:
    return f"{count} task{'' if count == 1 else 's'}"


def _usage_of(agent: Any, key: str, to_text: Any = str) -> str:
    """Format the usage and capacity of one of an agent's resources, such as "2/8"."""
    capacity = agent.get("capacity") or {}
    used = agent.get("used") or {}
    return f"{to_text(used.get(key, 0))}/{to_text(capacity[key])}" if key in capacity else "-"
