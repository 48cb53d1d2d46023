#!/usr/bin/env python3
"""Starts a one-task agent for each task that waits for a machine. See docs/operations/autoscaling.md.

COMMAND gets a join token in PISTAGE_JOIN and a unique PISTAGE_NAME. It starts an agent, and exits when that has exited.
This script never stops an agent: the masters retire it. It reads PISTAGE_SERVER, PISTAGE_TOKEN_FILE and PISTAGE_TLS_CA.
Create its token with `pistage token create --scope autoscaler`, and the same --label and --assign options.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import math
import os
import secrets
import subprocess
import time
from pathlib import Path

from pistage.api_types.cluster import WaitingWork
from pistage.client import Client
from pistage.errors import TRANSIENT_CODES, PistageError

log = logging.getLogger("autoscale")
PAUSE_MAX_S = 300.0
BOOT_MAX_S = 600.0  # after this, the join token has expired, so another machine is started


class Pool:
    """The machines that this process has started, by the names of their agents."""

    def __init__(self, client: Client, options: argparse.Namespace) -> None:
        self.client, self.options = client, options
        self.labels: dict[str, str] = dict(options.label)
        self.machines: dict[str, subprocess.Popen[bytes]] = {}
        self.awaited: dict[str, float] = {}  # machines without a task yet, and their deadline to join
        self.parked: set[str] = set()  # machines that only held volumes for later tasks at the last poll
        self.pause_s = self.paused_until = 0.0

    async def scale(self) -> None:
        """Start the machines that are missing. Those that have no task yet will take one of the waiting tasks."""
        self.forget_exited()
        # Agents first: a task that is assigned between the two requests must not count as waiting too.
        agents = (await self.client.fetch_agents())["items"]
        spent, now = {one["name"] for one in agents if one.get("once") == "spent"}, time.monotonic()
        self.awaited = {name: until for name, until in self.awaited.items() if name not in spent and now < until}
        waiting = await self.fetch_waiting()
        missing, room = sum(one["agents"] for one in waiting) - len(self.awaited), self.options.max - len(self.machines)
        before, self.parked = (
            self.parked,
            spent - {one["name"] for one in agents if one["used"]["slots"] or one.get("is_idle")},
        )
        is_all_parked = bool(self.machines) and self.machines.keys() <= before & self.parked
        if is_all_parked and any(one["tasks_of_running_runs"] for one in waiting):
            room = max(room, 1)  # avoids a deadlock: no machine exits until such a task has run, and it needs a machine
        if now >= self.paused_until:
            for _ in range(min(missing, room)):
                await self.start_machine()

    def forget_exited(self) -> None:
        """Back off for longer each time that a machine fails before it gets a task."""
        exited = {name: one.returncode for name, one in self.machines.items() if one.poll() is not None}
        if any(code and name in self.awaited for name, code in exited.items()):
            self.pause_s = min(2 * self.pause_s + 1, PAUSE_MAX_S)
            self.paused_until = time.monotonic() + self.pause_s
        elif exited:
            self.pause_s = 0.0
        for name, code in exited.items():
            log.info("agent=%s exited with %d", name, code)
            del self.machines[name]
            self.awaited.pop(name, None)

    async def fetch_waiting(self) -> list[WaitingWork]:
        options = self.options
        size = {"cpus_milli": 1000 * options.cpus, "memory_bytes": options.memory * 1024**3, "gpus": options.gpus}
        return [
            one
            for one in (await self.client.fetch_demand(labels=self.labels))["items"]
            if (not options.assign or one["project"] in options.assign)
            and all(one["agent_size"][key] <= most for key, most in size.items())
        ]

    async def start_machine(self) -> None:
        name = f"{self.options.name}-{secrets.token_hex(4)}"
        token = await self.client.make_agent_token(
            name=name, labels=self.labels, projects=self.options.assign, age_s=BOOT_MAX_S, is_once=True
        )
        # The agent must not inherit this script's token.
        env = {key: value for key, value in os.environ.items() if not key.startswith("PISTAGE_")}
        env |= {"PISTAGE_JOIN": token["line"], "PISTAGE_NAME": name, "PISTAGE_EXIT_WHEN_IDLE": self.options.idle}
        # In a session of its own, so that Ctrl-C stops this script and no task.
        self.machines[name] = await asyncio.to_thread(
            subprocess.Popen, self.options.command, env=env, stdin=subprocess.DEVNULL, start_new_session=True
        )
        self.awaited[name] = time.monotonic() + BOOT_MAX_S
        log.info("agent=%s started pid=%d", name, self.machines[name].pid)


async def serve(client: Client, options: argparse.Namespace) -> None:
    async with client:
        pool = Pool(client, options)
        while True:
            try:
                await pool.scale()
            except PistageError as error:
                if error.code not in TRANSIENT_CODES:
                    raise
                log.warning("%s", error)
            await asyncio.sleep(options.every)


def label(text: str) -> tuple[str, str]:
    key, equals, value = text.partition("=")
    return key, value if equals else "true"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--name", default="auto", help="prefix of the agents' names")
    parser.add_argument("--label", type=label, action="append", default=[], help="KEY=VALUE of the agents; repeatable")
    parser.add_argument("--assign", action="append", default=[], help="serve only this project; repeatable")
    parser.add_argument("--cpus", type=float, default=math.inf, help="CPUs that each agent offers")
    parser.add_argument("--memory", type=float, default=math.inf, help="GiB of memory that each agent offers")
    parser.add_argument("--gpus", type=int, default=0, help="GPUs that each agent offers")
    parser.add_argument("--max", type=int, default=10, help="maximum number of machines (default: 10)")
    parser.add_argument("--idle", default="2m", help="how long an agent waits for its task (default: 2m)")
    parser.add_argument("--every", type=float, default=2, help="seconds between polls (default: 2)")
    parser.add_argument("command", metavar="COMMAND", nargs="+")
    options = parser.parse_args()
    if not {"PISTAGE_SERVER", "PISTAGE_TOKEN_FILE"} <= os.environ.keys():
        parser.error("set PISTAGE_SERVER to the masters' URLs, and PISTAGE_TOKEN_FILE to the file with the token")
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    try:
        token = Path(os.environ["PISTAGE_TOKEN_FILE"]).read_text(encoding="utf-8-sig").strip()
        authority = os.environ.get("PISTAGE_TLS_CA", "")
        if authority.startswith("/") or "." in authority:  # a path, not the certificate itself
            authority = Path(authority).read_text(encoding="utf-8-sig")
        asyncio.run(serve(Client(os.environ["PISTAGE_SERVER"].split(","), token, tls_ca=authority), options))
    except (PistageError, OSError) as error:
        parser.exit(1, f"autoscale: {error}\n")
    except KeyboardInterrupt:
        log.info("stopped; the agents finish their tasks")


if __name__ == "__main__":
    main()
