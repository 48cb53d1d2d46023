"""Tests that the manual matches the program: commands, options, configuration keys, exit codes, routes, files and
links.
"""

import json
import re
import shlex
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import click
import pytest

from pistage.cli.commands.runs.script import TIMED_OUT
from pistage.cli.root import CLOSED_PIPE, COMMAND_TABLE, INTERRUPTED, cli
from pistage.cli.run_follower import EXIT_CODES
from pistage.config.client import ClientConfig
from pistage.config.services import AgentConfig, MasterConfig
from pistage.errors import TABLE
from pistage.master.api.routes import declared_routes
from pistage.validation import Model
from scripts.reference.pages import with_reference
from scripts.reference.redirects import load_redirects
from tests.support.cases import assert_none
from tests.support.manual import PAGES, TABLES, TEXT
from tests.support.master.fakes import a_master
from tests.support.paths import ROOT

DECISIONS = sorted((ROOT / "docs/internals/decisions").glob("*.md"))


def commands() -> Iterator[str]:
    for name in COMMAND_TABLE:
        command = cli.get_command(click.Context(cli), name)
        if isinstance(command, click.Group):
            yield from (f"{name} {sub}" for sub in command.commands)
        else:
            yield name


def test_every_command_is_documented() -> None:
    sections = re.findall(r"(?m)^####? pistage (.+)$", (ROOT / "docs/reference/cli.md").read_text(encoding="utf-8"))
    assert_none(one for one in commands() if sections.count(one) != 1)


@pytest.mark.parametrize(
    ("section", "owner"), [(MasterConfig, "master"), (AgentConfig, "agent"), (ClientConfig, "client")]
)
def test_every_configuration_key_is_documented_in_its_section(section: type[Model], owner: str) -> None:
    assert [key for key, *_ in TABLES[f"{owner} key"]] == list(section.model_fields)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_generated_sections_are_up_to_date(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    assert text == with_reference(text), "run scripts/manual"


def test_documented_routes_match_the_declared_routes() -> None:
    known = {f"{route.method} {route.template}" for route in declared_routes()}
    documented = {route for route, *_ in TABLES["route"]}
    assert documented == known


async def test_documented_request_bodies_are_accepted(tmp_path: Path) -> None:
    shown = re.findall(
        r"^(PUT) (/api/v1/\S+) +({.*})$", (ROOT / "docs/reference/api.md").read_text(encoding="utf-8"), re.MULTILINE
    )
    assert len(shown) > 4
    build = {"name": "Build", "image": "alpine:3", "inputs": {"tag": {"type": "string"}}, "run": "echo {{ .tag | q }}"}
    async with a_master(tmp_path) as api:
        for method, path, body in [("PUT", "/api/v1/actions/Build", json.dumps(build)), *shown]:
            async with api.session.request(method, api.url + path, data=body) as answer:
                assert answer.status in {200, 201}, await answer.text()


def test_every_exit_code_is_documented() -> None:
    codes = {str(row.exit) for row in TABLE.values()} | set(
        map(str, (*EXIT_CODES.values(), TIMED_OUT, INTERRUPTED, CLOSED_PIPE))
    )
    assert codes <= {code for code, *_ in TABLES["exit code"]}


def test_troubleshooting_messages_exist_in_the_source() -> None:
    page = (ROOT / "docs/operations/troubleshooting.md").read_text(encoding="utf-8")
    source = "\n".join(file.read_text(encoding="utf-8") for file in (ROOT / "pistage").rglob("*.py"))
    source = re.sub(r'"\s*\n\s*f?"', "", source)  # join string literals that continue on the next line
    explained = re.findall(r"^\| (`.*?) \| ", page, re.MULTILINE)
    assert [text for cell in explained for text in re.findall("`(.+?)`", cell) if text not in source] == []


def test_files_named_in_the_manual_exist() -> None:
    text = TEXT + "".join(page.read_text(encoding="utf-8") for page in DECISIONS)
    for path in set(re.findall(r"(?<![\w/.])(?:conf|scripts|docs|tests|pistage)/[\w./-]+", text)):
        assert (ROOT / path.rstrip(".")).exists(), path


def test_classes_and_functions_named_in_the_manual_exist() -> None:
    found = re.findall(r"`(\w+)`\s(?:in|of)\s`(pistage/[\w/]+\.py)`", TEXT)
    assert len(found) >= 5
    for name, path in found:
        assert re.search(rf"(?m)^(?:(?:async )?def |class )?{name}\b", (ROOT / path).read_text(encoding="utf-8")), name


def test_tests_named_in_the_threat_model_exist() -> None:
    named = set(re.findall(r"`(test_\w+)`", (ROOT / "docs/concepts/threat-model.md").read_text(encoding="utf-8")))
    texts = (file.read_text(encoding="utf-8") for file in (ROOT / "tests").rglob("test_*.py"))
    assert len(named) > 20
    assert named - {name for text in texts for name in re.findall(r"def (test_\w+)\(", text)} == set()


def shown_commands(page: Path) -> Iterator[str]:
    """Yield the `pistage` command lines in a page's code blocks, without trailing comments, pipes or redirections."""
    blocks = re.findall(r"(?ms)^```(\w*)\n(.*?)^```", page.read_text(encoding="utf-8"))
    for block in (text for language, text in blocks if language in {"", "sh"}):
        for line in block.replace("\\\n", " ").splitlines():
            if found := re.match(r"(?:[A-Z_]+=\S+ )*pistage (.*?)(?:   |  +#| [|>]|$)", line):
                yield from found[1].split(" && pistage ")


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_example_commands_use_existing_commands_and_options(page: Path) -> None:
    for line in shown_commands(page):
        verb, *words = shlex.split(line, comments=True)
        command: click.Command | None = cli.get_command(click.Context(cli), verb)
        if isinstance(command, click.Group):
            command = command.get_command(click.Context(command), words.pop(0))
        assert command is not None, line
        known = {name for parameter in command.params for name in (*parameter.opts, *parameter.secondary_opts)}
        given = [word.partition("=")[0] for word in words[: words.index("--") if "--" in words else None]]
        assert {word for word in given if re.match(r"--?[a-zA-Z]", word)} <= known | {"--help"}, line


@cache
def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates from the headings of a page."""
    text = re.sub(r"(?ms)^```.*?^```", "", page.read_text(encoding="utf-8"))
    headings = re.findall(r"^#+ +(.+)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", [*PAGES, *DECISIONS], ids=lambda page: page.name)
def test_every_relative_link_resolves(page: Path) -> None:
    for link in re.findall(r"\]\(([^)\s]+)\)", page.read_text(encoding="utf-8")):
        if "://" in link:
            continue
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        assert target.exists(), link
        assert not anchor or anchor in anchors(target), link


def is_current(address: str) -> bool:
    path, _, anchor = address.partition("#")
    page = ROOT / "docs" / path
    return page.is_file() and not page.is_symlink() and (not anchor or anchor in anchors(page))


def test_pages_have_no_html_anchors() -> None:
    assert [page.name for page in (*PAGES, *DECISIONS) if "<a id=" in page.read_text(encoding="utf-8")] == []


def test_redirects_lead_from_former_addresses_to_current_ones() -> None:
    redirects = load_redirects()
    assert {old: new for old, new in redirects.items() if is_current(old) or not is_current(new)} == {}
    links = {link.name: str(link.readlink()) for link in ROOT.glob("docs/*.md") if link.is_symlink()}
    assert links and links.items() <= redirects.items()


@pytest.mark.parametrize("record", sorted(ROOT.glob("tests/released/manual-addresses-*.txt")), ids=lambda one: one.stem)
def test_released_addresses_are_current_or_redirected(record: Path) -> None:
    """Each line of a record has a page and its anchors."""
    released = []
    for page, *names in map(str.split, record.read_text(encoding="utf-8").splitlines()):
        released += [page, *(f"{page}#{name}" for name in names)]
    assert len(released) > 1_000
    lost = [address for address in sorted(set(released) - load_redirects().keys()) if not is_current(address)]
    assert lost == [], "add them to scripts/reference/redirects.txt"


def test_the_index_links_every_reference_page() -> None:
    index = (ROOT / "docs/index.md").read_text(encoding="utf-8")
    assert_none(page.name for page in ROOT.glob("docs/reference/*.md") if f"](reference/{page.name})" not in index)


def test_every_decision_record_is_in_the_index() -> None:
    contents = (ROOT / "docs/internals/decisions/README.md").read_text(encoding="utf-8")
    pages = [page.name for page in DECISIONS if page.name != "README.md"]
    assert re.findall(r"^\| \[.*?\]\((.*?)\)", contents, re.MULTILINE) == pages
