"""End-to-end tests that secrets in logs are never stored or shown, in any encoding and wherever the stream is split.

The secrets are registry passwords in the pipeline file. The masters' state, the Raft log and the agent's journal (which
holds the assignment) therefore contain them and are not searched; everything else is.
"""

from __future__ import annotations

import asyncio
import base64
import codecs
import json
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from pistage.master.logs.compacted_file import CompactedFile
from tests.support import nightly
from tests.support.chaos.cluster import Group, until
from tests.support.e2e.log_runtimes import IS_FULL, WHERE, a_place, assert_exact, submit, witness_of
from tests.support.e2e.output_programs import WITNESS, Program
from tests.support.e2e.processes import ended
from tests.support.live_files import contents_in
from tests.support.master.fakes import Api

PASSWORD = "S3cret/+pass word&'quoted'~ü"
KEY = "-----BEGIN KEY-----\nMIIEvQIBADANBgkq\nhkiG9w0B/+AQEF==\n-----END KEY-----"
#: Encodings of the secrets that the steps print, all of which must be masked.
SPELLINGS = {
    "plain": PASSWORD,
    "several lines": KEY,
    "one of the lines": KEY.splitlines()[2],
    "base64": base64.b64encode(PASSWORD.encode()).decode(),
    "base64 of several lines": base64.b64encode(KEY.encode()).decode(),
    "in a URL": quote(PASSWORD, safe=""),
    "JSON": json.dumps(KEY)[1:-1],
}
_PAUSE_S = 0.03  # longer than the agent waits to batch log chunks
_HELPERS = """
told() { printf %s "$1" | tr A-Za-z N-ZA-Mn-za-m; }
split() { printf %s "$1" | head -c $2 || :; sleep $3; printf %s "$1" | tail -c +$(($2+1)); }
"""


def hidden(text: str) -> str:
    """Return shell code that decodes to `text`, so that the secret is in the script's output but not in its source."""
    return f'"$(told {shlex.quote(codecs.encode(text, "rot13"))})"'


def at_every_border(name: str, text: str) -> Program:
    """Return a program that prints `text` split in two at every position, and once whole on stderr."""
    size = len(text.encode())
    script = f"""{_HELPERS}k=0; while [ $k -le {size} ]; do
split {hidden(text)} $k {_PAUSE_S}; echo " cut at $k"; k=$((k+1)); done
printf 'whole %s' {hidden(text)} >&2"""
    return Program(
        title=name,
        script=script,
        stdout=lambda: (b"*** cut at %d\n" % k for k in range(size + 1)),
        stderr=lambda: (b"whole ***",),
    )


def over_a_kill() -> Program:
    """Return a program that prints half of the secret, pauses while the agent is restarted, and prints the other
    half.
    """
    half = len(PASSWORD) // 2
    script = f"""{_HELPERS}printf 'it is %s' {hidden(PASSWORD[:half])}; echo >{WITNESS}; sleep 4
printf '%s.\\n' {hidden(PASSWORD[half:])}"""
    return Program(title="Over a kill", script=script, stdout=lambda: (b"it is ***.\n",))


def definition(program: Program, where: str) -> dict[str, Any]:
    """Return a pipeline with one step for each secret. The second step runs the program."""
    both = {"image": "busybox", "entryPoint": ["/bin/sh", "-ec"]}
    first = both | {"name": "first", "command": ["true"], "authConfig": {"username": "u", "password": PASSWORD}}
    second = both | {"name": "second", "command": [program.script], "authConfig": {"username": "u", "password": KEY}}
    if where == "shared":
        second["retry"] = 1  # a step that can be retried runs in a shared container
    return {"name": program.title, "retry": 0, "pipelineTasks": [{"name": "only", "steps": [first, second]}]}


@pytest.mark.parametrize("where", WHERE if IS_FULL else [WHERE[1], *nightly.only(WHERE[3])])
async def test_secret_is_masked_at_every_split_and_in_every_encoding(tmp_path: Path, where: str) -> None:
    async with a_place(tmp_path, where) as (group, api):
        programs = [at_every_border(name, text) for name, text in SPELLINGS.items()]
        run_ids = [await submit(api, definition(program, where)) for program in programs]
        runs = [await ended(api, run_id) for run_id in run_ids]
        assert {run["state"] for run in runs} == {"succeeded"}, runs

        async def look() -> None:
            for run, program in zip(runs, programs, strict=True):
                assert await shown(api, run["id"]) == []
                await assert_exact(group, api, run, program)
            assert await asyncio.to_thread(stored, group) == []

        await look()
        if IS_FULL or where == "host":
            await until(lambda: len(list(sealed_in(group))) == len(runs), 120)
            await look()


@pytest.mark.engine
@pytest.mark.parametrize("where", ["own", "shared"])
async def test_secret_split_across_an_agent_restart_is_masked(tmp_path: Path, where: str) -> None:
    async with a_place(tmp_path, where) as (group, api):
        program = over_a_kill()
        run_id = await submit(api, definition(program, where))
        (await until(lambda: witness_of(run_id), 120)).close()
        group.kill("a1")
        group.start("a1")
        run = await ended(api, run_id)
        assert run["state"] == "succeeded", run
        await assert_exact(group, api, run, program)
        assert await shown(api, run_id) + await asyncio.to_thread(stored, group) == []


# --- searching for leaked secrets ---


def secrets_in(text: bytes) -> list[str]:
    """Return the names of the encodings of which any line occurs in `text`."""
    return [name for name, spelling in SPELLINGS.items() for line in spelling.splitlines() if line.encode() in text]


async def shown(api: Api, run_id: str) -> list[str]:
    """Return the API responses that reveal a secret."""
    found = []
    forms = ("application/octet-stream", "text/plain", "application/x-ndjson", "text/event-stream")
    asked = [(path, {}) for path in ("", "/plan", "/events", "/why")]
    asked += [("/logs", {"Accept": form}) for form in forms]
    asked += [("/logs?by=line", {"Accept": "application/x-ndjson"})]
    for path, headers in asked:
        async with api.session.get(f"{api.url}/api/v1/runs/{run_id}{path}", headers=headers) as response:
            assert response.status == 200, await response.text()
            found += [f"{path} {headers} shows {name}" for name in secrets_in(await response.read())]
    return found


def sealed_in(group: Group) -> Iterator[Path]:
    return (group.data_dir("m1") / "logs").glob("*/*.sealed")


def stored(group: Group) -> list[str]:
    """Return the files of the master and the agent that contain a secret."""
    while True:
        with suppress(FileNotFoundError):  # a file was compacted into another during the search
            return _secrets_stored(group)


def _secrets_stored(group: Group) -> list[str]:
    found = []
    for path, content in contents_in(group.directory):
        if not _holds_the_document(path.relative_to(group.directory).parts):
            found += [f"{path} holds {name}" for name in secrets_in(content)]
    for path in sealed_in(group):
        sealed = CompactedFile.open(path)
        for step, stream in sealed.streams:
            found += [f"{path} holds {name}" for name in secrets_in(b"".join(sealed.blocks(step, stream)))]
    return found


def _holds_the_document(parts: Sequence[str]) -> bool:
    return parts[1:2] in (("state",), ("journal",)) or parts[-1].startswith("raft.db")
