"""`scripts/bench skips`: how soon a push of documentation is green in a large repository, beside an earlier Pistage."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from pathlib import Path

from benches.groups import TOKEN, Pistage, an_agent, free_ports, running
from benches.load import ask, request, spread
from pistage.master.secrets.cluster_key import make_key_file

_PARTS, _FILES_OF_PART, _PUSHES = 20, 2_500, 15
_PATH = "shop/prices"
_TASKS = {f"p{n}": {"paths": [f"p{n}", "!**/*.md"], "run": f"echo {n}"} for n in range(_PARTS)}
_FILE = json.dumps({"on": "push", "checkout": False, "uses": _TASKS})

Push = Callable[[Mapping[str, str]], Awaitable[tuple[float, str]]]


async def skips(directory: Path, programs: Mapping[str, Path]) -> None:
    """The programs take turns. The ratio is of the first to each, in the same round."""
    async with AsyncExitStack() as stack:
        pushes = {name: await _set_up(stack, directory / name, program) for name, program in programs.items()}
        took: dict[str, list[float]] = {name: [] for name in programs}
        for number in range(_PUSHES):
            for name, push in pushes.items():
                took_ms, said = await push({"docs/page.md": str(number)})
                if "nothing to do" not in said:
                    raise SystemExit(f"{name} has not skipped all tasks: {said}")
                took[name].append(took_ms)
    print(
        f"from the delivery of a push to its green status, {_PARTS * _FILES_OF_PART:,} files, {_PARTS} tasks with paths"
    )
    first = next(iter(took.values()))
    for name, times in took.items():
        print(f"  {name}: {spread(times)} ms, ratio {spread((a / b for a, b in zip(first, times, strict=True)), 2)}")


async def _set_up(stack: AsyncExitStack, directory: Path, program: Path) -> Push:
    """A master with a repository at the tests' stand-in for GitHub, whose tasks have all passed."""
    sys.path.append(str(Path(__file__).parents[2]))
    from tests.support.forges.github import FakeGitHub  # noqa: PLC0415 - the tests' own
    from tests.support.forges.servers import a_forge  # noqa: PLC0415

    directory.mkdir()
    make_key_file(key := directory / "key")
    master = Pistage(directory / "master", free_ports(1), nodes=1, cluster_key=key, program=program)
    await stack.enter_async_context(running(master))
    await stack.enter_async_context(an_agent(master, directory / "agent"))
    forge = await stack.enter_async_context(a_forge(FakeGitHub, directory / "forge"))
    await forge.add_repository(_PATH)
    kept = forge.repositories[_PATH]
    kept.is_empty = False
    _commit(kept.tree.directory, {".pistage/ci.yaml": _FILE}, is_first=True)
    for route, body in (("forges/git", forge.body), ("repositories/prices", {"forge": "git", "path": _PATH})):
        await ask(master.urls[0], request("PUT", f"/api/v1/{route}", json.dumps(body).encode(), token=TOKEN), 60)

    async def push(files: Mapping[str, str]) -> tuple[float, str]:
        commit = _commit(kept.tree.directory, files)
        began = time.monotonic()
        await forge.tell(kept, "push")
        async with asyncio.timeout(120):
            while not (green := [one for one in kept.statuses.get(commit, ()) if one["state"] == "success"]):
                await asyncio.sleep(0.002)
        took_ms = (time.monotonic() - began) * 1000
        await asyncio.sleep(0.5)  # for what follows the status
        return took_ms, green[0]["description"]

    await push({f"p{n}/d{file % 50}/f{file}.c": f"{n} {file}" for n in range(_PARTS) for file in range(_FILES_OF_PART)})
    return push


def _commit(repository: Path, files: Mapping[str, str], *, is_first: bool = False) -> str:
    lines = ["commit refs/heads/main", "committer Ada <ada@example.org> 1700000000 +0000", "data 0"]
    lines += [] if is_first else ["from refs/heads/main^0"]
    lines += [f"M 644 inline {path}\ndata {len(text)}\n{text}" for path, text in files.items()]
    subprocess.run(
        ["git", "fast-import", "--quiet"], cwd=repository, input="\n".join([*lines, ""]), text=True, check=True
    )
    return subprocess.check_output(["git", "rev-parse", "main"], cwd=repository, text=True).strip()
