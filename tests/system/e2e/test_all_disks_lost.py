"""End-to-end test of disaster recovery after all masters have lost their disks.

Three masters with TLS and an archive (an object store for old runs) are restored with the manual's commands.
"""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import program
from tests.support.e2e.processes import Processes, until
from tests.support.paths import ROOT
from tests.support.ports import free_ports

MASTERS = ("master-1", "master-2", "master-3")
BUILD = {
    "name": "Build",
    "uses": {"make": {"artifacts": {"out": "out"}, "steps": [{"run": "seq $FIRST 900000 > out; seq $FIRST 2000"}]}},
}
USE = {"name": "Use", "secrets": {"TOKEN": "token"}, "run": 'test "$TOKEN" = "of all disks"'}


class Site(Processes):
    """Masters configured by `cluster init`, an agent that uses a join token, and the manual's commands adapted to
    them.
    """

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.environ = {
            key: value for key, value in self.environ.items() if key not in {"PISTAGE_TOKEN", "PISTAGE_SERVER"}
        }
        self.environ["XDG_CONFIG_HOME"] = str(directory / "etc")
        self.etc = directory / "etc" / "pistage"
        *self.ports, self.trial_port = free_ports(4)

    async def configure(self) -> None:
        (self.directory / "archive").mkdir()
        (self.directory / "backup").mkdir()
        await self.ask("cluster", "init", str(self.etc), *(f"--master=127.0.0.1:{port}" for port in self.ports))
        more = f"archive: file://{self.directory}/archive\narchive_after: 1ms\nelection_timeout: 1s\n"
        for path in self.etc.glob("master-*.yaml"):
            path.write_text(path.read_text().replace("/var/lib/pistage", str(self.directory)) + more)

    def serve(self, name: str, *words: str) -> None:
        words = words or ("serve", "--role", "master", "--config", str(self.etc / f"{name}.yaml"))
        with (self.directory / f"{name}.log").open("ab") as log:
            self.running[name] = program.start(words, self.environ, log)

    async def ask(self, *words: str, stdin: bytes | None = None) -> str:
        code, out, said = await self.cli(*words, stdin=stdin)
        assert code == 0, said.decode()
        return out.decode()

    def of_manual(self, command: str, master: str = "master-1") -> list[str]:
        """Return the first matching command from the manual's backup section, adapted to this site."""
        section = (ROOT / "docs/operations/backup.md").read_text(encoding="utf-8").partition("## Back up")[2]
        found = re.search(rf"pistage ({command}[^&#\n`]*)", "".join(re.findall(r"```.*?```", section, re.DOTALL)))
        assert found is not None, command
        places = {
            "/etc/pistage/master.yaml": self.etc / f"{master}.yaml",
            "/etc/pistage/client.yaml": self.etc / "client.yaml",
            "/srv": self.directory,
            "/var/tmp": self.directory,
            "8479": self.trial_port,
        }
        return shlex.split(re.sub("|".join(places), lambda place: str(places[place[0]]), found[1]))

    async def until_voting(self, count: int) -> None:
        """Wait until the cluster has a leader and `count` voters.

        The status command runs only once all masters listen, because earlier it would take CPU time that they need.
        """

        async def do_all_listen() -> bool:
            for name, port in zip(MASTERS, self.ports, strict=True):
                if name in self.running:
                    (await asyncio.open_connection("127.0.0.1", port))[1].close()
            return True

        async def is_voting() -> bool:
            code, out, _ = await self.cli("cluster", "status", "-o", "json")
            return code == 0 and bool(json.loads(out)["leader"]) and json.loads(out)["voters"] == count

        await until(do_all_listen)
        await until(is_voting)

    async def run(self, definition: object) -> None:
        await self.ask("run", "-", stdin=json.dumps(definition).encode())

    async def assert_whole(self, *flags: str) -> None:
        for number in (1, 2):
            assert await self.ask("logs", f"Build#{number}", *flags) == numbers(number, 2000)
            await self.ask("artifact", "get", f"Build#{number}", "make/out", "-o", "got", *flags)
            assert (self.directory / "got" / "out").read_text() == numbers(number, 900_000)
            shutil.rmtree(self.directory / "got")


def numbers(first: int, last: int) -> str:
    return "".join(f"{number}\n" for number in range(first, last + 1))


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path)
    yield site
    for name in list(site.running):
        site.kill(name)
        print(f"--- {name}\n{site.log_of(name)[-3000:]}")


async def test_manual_instructions_restore_a_cluster_that_lost_all_disks(site: Site, tmp_path: Path) -> None:
    await site.configure()
    for name in MASTERS:
        site.serve(name)
    await site.until_voting(3)
    line = (await site.ask("agent", "token")).strip()
    host = ("--runtime", "host", "--allow-host-runtime", "--data-dir", str(tmp_path / "agent"))
    site.serve("agent", "serve", "--role", "agent", "--join", line, *host)
    await site.ask("secret", "set", "token", stdin=b"of all disks")
    await site.run(BUILD | {"env": {"FIRST": "1"}})
    await until(lambda: len(list(tmp_path.glob("master-*/logs/*/*.sealed"))) == 3)
    while not any(tmp_path.glob("master-*/logs/*/*.stub")):  # a master archives logs when it starts
        for name in MASTERS:
            site.kill(name)
            site.serve(name)
        await site.until_voting(3)
    await site.run(BUILD | {"env": {"FIRST": "2"}})
    await site.ask(*site.of_manual("cluster backup"))

    await site.ask(*site.of_manual(r"cluster restore \S+ --trial"))
    site.serve("trial", *site.of_manual("serve"))
    await until(lambda: "master listens" in site.log_of("trial"))
    await site.assert_whole("--server", f"https://127.0.0.1:{site.trial_port}")

    for name in ("trial", *MASTERS):
        site.kill(name)
        shutil.rmtree(tmp_path / name)
    await site.ask(*site.of_manual(r"cluster restore \S+ --replace"))
    site.serve("master-1")
    await site.until_voting(1)
    for name in MASTERS[1:]:
        await site.ask(*site.of_manual("cluster join", name))
        site.serve(name)
    await site.until_voting(3)
    await site.ask(*site.of_manual("cluster confirm"))
    await site.run(USE)

    blocks = {path.name for path in tmp_path.glob("master-1/files/*/*")}
    await until(lambda: {path.name for path in tmp_path.glob("master-[23]/files/*/*")} == blocks)
    await until(lambda: len(list(tmp_path.glob("master-[23]/logs/*/index"))) >= 4)
    site.kill("master-1")  # the other masters have replicated all its data
    await site.assert_whole()
