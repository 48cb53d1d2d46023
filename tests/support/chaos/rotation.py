"""`python -m tests.support.chaos.rotation`: switches a running cluster to TLS and rotates its cluster key.

It follows the manual step by step while submitting two runs a second. If a submission gets no response or a run fails,
it exits with status 1 and preserves the data and logs.
"""

from __future__ import annotations

import asyncio
import json
import random
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from pistage.client import Client
from pistage.errors import PistageError
from tests.support.e2e.masters import Masters
from tests.support.e2e.processes import TOKEN, until

EVERY_S = 0.5
GREET = "name: Greet\nretry: 0\nrun: echo hello\n"
USE = 'name: Use\nretry: 0\nsecrets: {WORD: word}\nrun: test "$WORD" = open-sesame\n'


class Operated(Masters):
    """A cluster that is reconfigured one machine at a time, each after the previous one is healthy."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.environ["PISTAGE_DRAIN_TIMEOUT"] = "30s"
        self.key = directory / "cluster-key"
        self.joining: dict[str, list[str]] = {f"a{number}": [] for number in range(1, 6)}

    def client(self) -> Client:
        """Return a client like the CLI's: it starts with a random master and has the default timeouts."""
        urls = self.environ["PISTAGE_SERVER"].split(",")
        return Client(random.sample(urls, len(urls)), TOKEN, tls_ca=self.environ.get("PISTAGE_TLS_CA", ""))

    async def verb(self, *arguments: str, stdin: bytes | None = None) -> str:
        code, out, said = await self.cli(*arguments, stdin=stdin)
        assert code == 0, (arguments, said)
        return out.decode().strip()

    async def change_masters(self, *settings: str) -> None:
        for name in self.founders:
            if name in self.running:
                assert await asyncio.to_thread(self.stop, name) == 0, name
            self.serve(name, "--cluster-key-file", str(self.key), *settings)
            await until(self.masters_are_well)

    async def masters_are_well(self) -> bool:
        code, out, _ = await self.cli("cluster", "status", "-o", "json")
        masters = json.loads(out)["masters"] if code == 0 else []
        return len(masters) == 3 and all(one["error"] is None and (one["lag"] or 0) < 50 for one in masters)

    async def trust(self) -> None:
        """Give the CLI and the agents the masters' TLS addresses and the CA certificates of the cluster key."""
        authorities = await self.verb("cluster", "authority", str(self.key))
        urls = ",".join(self.urls.values()).replace("http:", "https:")
        # Both at once, because submissions continue.
        self.environ |= {"PISTAGE_SERVER": urls, "PISTAGE_TLS_CA": authorities}
        for name in self.joining:
            assert await asyncio.to_thread(self.stop, name) == 0, name
            self.start_one_agent(name)
            await until(self.agents_are_up)

    def start_one_agent(self, name: str) -> None:
        host = ("--runtime", "host", "--allow-host-runtime", "--masters", self.environ["PISTAGE_SERVER"])
        self._start(name, "serve", "--role", "agent", *host, *self.joining[name])

    async def agents_are_up(self) -> bool:
        async with self.client() as client:
            agents = (await client.fetch_agents())["items"]
        return [one["state"] for one in agents if one["is_connected"]] == ["up"] * len(self.joining)


class Submissions:
    """A continuous stream of submissions, each from a new client, and their outcomes."""

    def __init__(self, cluster: Operated) -> None:
        self._cluster = cluster
        self.documents = [GREET]
        self.answered: list[str] = []
        self.failures: list[str] = []

    @asynccontextmanager
    async def steady(self) -> AsyncIterator[None]:
        """Submit runs until the block exits, then wait for the last responses."""
        is_over = asyncio.Event()

        async def submit_until_over() -> None:
            while not is_over.is_set():
                submitting.create_task(self._submit(random.choice(self.documents)))
                await asyncio.sleep(EVERY_S)

        async with asyncio.TaskGroup() as submitting:
            submitting.create_task(submit_until_over())
            yield
            is_over.set()

    async def _submit(self, document: str) -> None:
        try:
            async with self._cluster.client() as client:
                self.answered.append((await client.submit_run({"definition": document}))["id"])
        except PistageError as error:
            self.failures.append(str(error))

    async def states(self) -> Counter[str]:
        """Wait until all runs have finished, and count them by state."""
        async with self._cluster.client() as client:

            async def state_of(run_id: str) -> str:
                async def ended() -> str | None:
                    run = await client.fetch_run(run_id)
                    return run["state"] if run["finished_at"] else None

                return str(await until(ended))

            return Counter([await state_of(run_id) for run_id in self.answered])


async def rehearse(cluster: Operated) -> bool:
    begun = time.monotonic()

    def tell(step: str) -> None:
        print(f"{time.monotonic() - begun:5.0f} s  {step}", flush=True)

    for name in cluster.founders:
        cluster.serve(name)
    await until(cluster.masters_are_well)
    for name in cluster.joining:
        if name in {"a4", "a5"}:
            cluster.joining[name] = ["--join", await cluster.verb("agent", "token")]
        cluster.start_one_agent(name)
    await until(cluster.agents_are_up)
    submissions = Submissions(cluster)
    async with submissions.steady():
        tell("a cluster key")
        await cluster.verb("cluster", "key", str(cluster.key))
        await cluster.change_masters()
        await cluster.verb("secret", "set", "word", stdin=b"open-sesame")
        submissions.documents.append(USE)
        tell("tls: migrate")
        await cluster.change_masters("--tls", "migrate")
        tell("agents and commands get tls_ca")
        await cluster.trust()
        tell("tls: on")
        await cluster.change_masters("--tls", "on")
        tell("a new cluster key before the old one")
        await cluster.verb("cluster", "key", str(cluster.key), "--replace")
        await cluster.change_masters("--tls", "on")
        await cluster.verb("secret", "rotate-key")
        tell("agents and commands get both authorities")
        await cluster.trust()
        tell("the old cluster key is removed")
        cluster.key.write_text(cluster.key.read_text().splitlines()[0])
        await cluster.change_masters("--tls", "on")
    states = await submissions.states()
    tell(f"{len(submissions.answered)} submissions answered, {len(submissions.failures)} failed; runs: {dict(states)}")
    print(*submissions.failures, sep="\n")
    return not submissions.failures and set(states) == {"succeeded"}


def main() -> int:
    directory = Path(tempfile.mkdtemp(prefix="pistage-rotation."))
    cluster = Operated(directory)
    is_well = False
    try:
        is_well = asyncio.run(rehearse(cluster))
    finally:
        cluster.stop_all()
        if is_well:
            shutil.rmtree(directory)
        else:
            print(f"data and logs are in {directory}")
    return 0 if is_well else 1


if __name__ == "__main__":
    sys.exit(main())
