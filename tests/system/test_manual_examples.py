"""Tests that the examples in the manual work as written: pipelines are valid and run, and commands exist.

The manual must also document every filter and test of the template language.

A fenced `yaml` or `json` block is a pipeline file, and an `sh` block contains commands. A `text` block after either is
the expected output. A `<!-- planned only: … -->` comment before a pipeline file, or `<!-- needs … -->` before commands,
explains why no test runs the block.
"""

import asyncio
import json
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import click
import pytest

from pistage import value
from pistage.cli.local import embedded
from pistage.cli.local.home import LocalDataDir
from pistage.cli.root import cli
from pistage.client import Client
from pistage.core.definition import ActionText, build_plan
from pistage.core.definition.templates.chats import format_at
from pistage.core.definition.templates.filters import FILTERS, TESTS
from pistage.core.definition.templates.template import parse_template, render
from pistage.core.definition.templates.values import Fuel
from pistage.core.repositories.commits import PushedChanges
from pistage.predefined import predefined_actions
from tests.support.core.definition.commits import a_commit
from tests.support.engine import require_engine
from tests.support.manual_examples import Example, Reader, assert_printed, examples_of, write_script
from tests.support.manual_pipelines import ACTIONS, ALL_EXAMPLES, DEFINITIONS, EXAMPLES, OTHER_PIPELINES
from tests.support.paths import ROOT
from tests.support.ports import free_port

COMMANDS = [example for example in ALL_EXAMPLES if example.language in {"sh", "powershell"}]
#: Without a terminal, curl mixes a progress meter into its output. This one also fails on an HTTP error.
QUIET_CURL = f'exec {shutil.which("curl")} --silent --show-error --fail-with-body "$@"'


def action_called(name: str) -> ActionText | None:
    return ActionText(name=name, text=ACTIONS[name], version=1) if name in ACTIONS else None


@pytest.mark.parametrize("example", DEFINITIONS + OTHER_PIPELINES, ids=lambda example: example.at)
def test_every_example_pipeline_is_planned_without_warnings(example: Example) -> None:
    pushed = PushedChanges(paths=("VERSION", "db/schema.sql"))
    commit = value.replace(a_commit(example.text), pushed=pushed) if example.is_of_repository else None
    planned = build_plan(example.text, actions=action_called, default_image="alpine:3", commit=commit)
    assert not planned.findings


def command_lines(text: str) -> Iterator[list[str]]:
    """Yield the arguments of each `pistage` command in a shell block, without redirections."""
    for line in text.replace("\\\n", " ").replace(" 2>", " >").splitlines():
        lexer = shlex.shlex(line, posix=True, punctuation_chars="|&;<>")
        lexer.whitespace_split = True
        for command in re.split(r"\0[|&;]+(?:\0|$)", "\0".join(lexer)):
            words = re.sub(r"\0[<>]+\0[^\0]*", "", command).split("\0")
            if words[0] == "pistage":
                yield words[1:]


@pytest.mark.parametrize("example", COMMANDS, ids=lambda example: example.at)
def test_every_example_command_parses(example: Example, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for one in EXAMPLES:
        if one.file:
            Path(one.file).parent.mkdir(exist_ok=True)
            Path(one.file).write_text(one.text, encoding="utf-8")
    Path("backup").mkdir()
    Path("key").touch()
    text = example.text.replace("/srv/backup/pistage", "backup").replace("/etc/pistage/cluster-key", "key")
    for words in command_lines(text):
        parse(cli, words)


def parse(command: click.Command, words: list[str], parent: click.Context | None = None) -> None:
    """Parse the arguments without invoking the command."""
    if isinstance(command, click.Group):
        context = click.Context(command, parent=parent, info_name=command.name)
        verb = command.get_command(context, words[0])
        assert verb is not None, words
        parse(verb, words[1:], context)
    else:
        command.make_context(command.name, list(words), parent=parent).close()


# --- tables --------------------------------------------------------------------------------------------------


def rows_of(page: str, *heading: str) -> list[list[str]]:
    """Return the rows of all tables on the page that have this header."""
    text = (ROOT / f"docs/{page}.md").read_text(encoding="utf-8")
    head = "| " + " | ".join(heading) + " |\n"
    return [
        [cell.strip().replace("\\|", "|") for cell in re.split(r"(?<!\\)\|", row)[1:-1]]
        for table in text.split(head)[1:]
        for row in table.split("\n\n")[0].splitlines()[1:]
    ]


def test_every_filter_is_documented_with_its_result() -> None:
    rows = rows_of("reference/pipeline-syntax", "Filter", "Example", "Result")
    assert {name for cell, _, _ in rows for name in re.findall(r"`(\w+)`", cell)} == {*FILTERS, "default", "d"}
    names = {"name": "Ada L", "hosts": ["a", "b"], "n": "3"}
    for _, example, gives in rows:
        assert render(parse_template(example.strip("`")), names, Fuel()) == gives.strip("`")


def test_every_template_test_is_documented() -> None:
    written = " ".join(cell for cell, _ in rows_of("reference/pipeline-syntax", "Syntax", "Meaning"))
    assert set(re.findall(r"`is (\w+)`", written)) == set(TESTS)


# --- run -----------------------------------------------------------------------------------------------------


@pytest.mark.sandbox
async def test_every_pipeline_prints_what_the_manual_shows(tmp_path: Path) -> None:
    choice = embedded.RuntimeChoice(runtime="sandbox", ignores_images=True)
    async with (
        embedded.cluster(LocalDataDir(tmp_path), choice=choice) as cluster,
        Client([cluster.url], cluster.token) as client,
        asyncio.TaskGroup() as group,
    ):
        for name in ACTIONS.keys() - predefined_actions().keys():
            await client.put_action(name, ACTIONS[name])
        for name in ("upload-token", "ssh-key"):  # the manual asks readers to create these secrets
            await client.put_secret(name, {"value": "open sesame"})
        for example in DEFINITIONS:
            if example.may_run:
                group.create_task(run_through(client, example))


async def run_through(client: Client, example: Example) -> None:
    run = await client.submit_run({"definition": example.text})
    async for _ in client.follow_events(run["id"]):
        pass
    run = await client.fetch_run(run["id"])
    output = b"".join([piece async for piece in client.follow_bytes(run["id"])]).decode()
    assert run["state"] == "succeeded", f"{example.at}: {run['reason']}"
    assert_printed(example, output)


@pytest.mark.parametrize(
    ("page", "section"),
    [
        ("index", "A first pipeline"),
        pytest.param("start/tutorial", None, marks=pytest.mark.node),
        ("guides/scripts", ""),
        ("guides/webhooks", "Create a webhook"),
        ("guides/notifications", "Verify signatures"),
    ],
)
@pytest.mark.sandbox
async def test_following_the_manual_gives_the_documented_output(page: str, section: str | None, tmp_path: Path) -> None:
    reader = Reader(tmp_path)
    try:
        for example in examples_of(page):
            if section in {None, example.section}:
                await asyncio.to_thread(reader.follow, example)
    finally:
        reader.leave()


@pytest.mark.parametrize(
    ("page", "section", "expected"),
    [
        ("guides/debugging", "Pause, fix and resume", b"hello again"),
        ("guides/approvals", "", b"deployed for OPS-12"),
    ],
)
@pytest.mark.sandbox
async def test_documented_commands_let_a_waiting_run_succeed(
    page: str, section: str, expected: bytes, tmp_path: Path
) -> None:
    reader = Reader(tmp_path)
    pipeline, commands = (one for one in examples_of(page) if one.section == section)
    reader.follow(pipeline)
    words = ["env", "pistage", "run", "--runtime", "sandbox", "--hold", "30m", str(pipeline.file)]
    run = await asyncio.create_subprocess_exec(
        *words, env=reader.env, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    try:
        assert run.stderr is not None
        async for line in run.stderr:
            if re.search(rb"pistage (resume|approve)", line):
                break
        await asyncio.to_thread(reader.follow, commands)
        printed, said = await run.communicate()
    finally:
        if run.returncode is None:
            run.kill()
            await run.wait()
    assert (run.returncode, expected in printed) == (0, True), said


@pytest.mark.sandbox
async def test_the_slack_example_posts_a_message_about_a_failed_run(tmp_path: Path) -> None:
    slack, *others = examples_of("guides/notifications")
    server = next(one for one in others if one.file == "receiver.py")
    start = next(one for one in others if "receiver.py &" in one.text)
    reader = Reader(tmp_path)
    reader.here = {"https://hooks.slack.com": "http://127.0.0.1:8080", **reader.here}
    reader.here["print(body.decode())"] = 'open("posted", "wb").write(body)'
    # The fake Slack server has a different URL, so pass the format that the example's URL would select.
    (url,) = re.findall(r"https://\S+", slack.text)
    slack = replace(slack, text=slack.text.replace(url, f"{url} --format {format_at(url, is_new=True)}"))
    (tmp_path / "fails.yaml").write_text("name: Nightly\nimage: alpine\nretry: 0\nrun: exit 3\n", encoding="utf-8")
    run = "pistage run --runtime sandbox fails.yaml\n"
    wait = "for _ in $(seq 100); do grep -qs 'Nightly#1' posted && break; sleep 0.1; done\n"
    assert re.findall(r"https?://[^/]+", slack.text) == ["https://hooks.slack.com"]  # nothing leaves the machine
    try:
        for example in (server, start, replace(slack, text=slack.text + run + wait)):
            await asyncio.to_thread(reader.follow, example)
    finally:
        reader.leave()
    assert json.loads((tmp_path / "posted").read_bytes())["text"] == "Nightly#1 failed"


@pytest.mark.curl
@pytest.mark.sandbox
def test_the_actions_tutorial_works_from_top_to_bottom(tmp_path: Path) -> None:
    server, *others = examples_of("start/tutorial-actions")
    reader = Reader(tmp_path)
    write_script(tmp_path / "bin/curl", QUIET_CURL)
    try:
        reader.follow(server)
        printed = reader.follow_in_one_shell(others)
    finally:
        reader.leave()
    runs = [json.loads(line) for line in printed.splitlines() if line.startswith("{")]
    assert [run["name"] for run in runs] == ["Sales", "Sales", "Export Orders"]
    assert runs[1]["state"] == "succeeded"


def a_reader_in_a_clone(home: Path) -> Reader:
    """Return a reader who has not installed Pistage, in a clone with the files that `scripts/quickstart` reads.

    Installing needs a package index, so the stand-ins for `scripts/venv` and `uv` provide the Pistage under test.
    """
    reader = Reader(home)
    reader.directory = clone = home / "clone"
    write_script(clone / "scripts/venv", 'echo "$PWD/.venv"')
    write_script(clone / ".venv/bin/python", f'exec "{sys.executable}" "$@"')
    (home / "bin/pistage").rename(clone / ".venv/bin/pistage")
    write_script(home / "bin/pistage", "echo 'pistage: command not found' >&2; exit 127")
    write_script(home / "bin/uv", '[ "$*" = "tool install ." ] && cp .venv/bin/pistage ~/bin/')
    write_script(home / "bin/curl", QUIET_CURL)
    write_script(clone / "scripts/test", "true")  # it would run this test
    shutil.copy(ROOT / "scripts/quickstart", clone / "scripts")
    shutil.copytree(ROOT / "conf/examples", clone / "conf/examples")
    return reader


@pytest.mark.curl
@pytest.mark.engine
def test_the_readme_works_from_top_to_bottom_in_one_shell(tmp_path: Path) -> None:
    reader = a_reader_in_a_clone(tmp_path)
    address = f"127.0.0.1:{free_port()}"
    reader.here["127.0.0.1:8470"] = address
    reader.env |= {"DOCKER_HOST": require_engine("alpine"), "PISTAGE_PULL": "never"}
    reader.env |= {"PISTAGE_LISTEN": address, "PISTAGE_MASTERS": f"http://{address}"}
    # Afterwards, no server is left, and commands find the local runs again.
    afterwards = Example(
        at="the end", language="sh", text='[ -z "$(jobs -pr)" ]\npistage logs "Demo#1/report"\n', section=""
    )
    printed = reader.follow_in_one_shell([*examples_of("README"), afterwards])
    assert re.search(r"(?<!echo )hello$", printed, re.MULTILINE), printed
