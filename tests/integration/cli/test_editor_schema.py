"""Tests that `init` and `import` point editors to a JSON Schema that exists, and that their files match it."""

import asyncio
import json
import subprocess
from pathlib import Path

import pytest
import yaml
from aiohttp import web
from aiohttp.test_utils import TestServer
from jsonschema import Draft202012Validator

from pistage.cli.root import execute
from pistage.core.definition import file_description
from pistage.core.definition.keys.json_schema import definition_schema
from tests.support.cli.language_server import an_editor
from tests.support.master.fakes import a_master
from tests.support.ports import free_port

LINE = "# yaml-language-server: $schema="
LOCAL = "pistage.schema.json"
SOURCES = {
    "go.mod": "module example.com/shop\n",
    "package.json": '{"scripts": {"test": "jest"}}',
    ".github/workflows/test.yml": """\
on: {push: {branches: [main]}, pull_request: }
jobs:
  test:
    runs-on: ubuntu-latest
    container: python:3.13
    strategy: {matrix: {db: [a, b]}}
    steps: [{uses: actions/checkout@v4}, {run: 'pytest ${{ matrix.db }}'}, {uses: unknown/action@v1}]
""",
    ".gitlab-ci.yml": "image: alpine\nbuild: {script: [make], artifacts: {paths: [out]}}\n",
    "crontab": "0 1 * * * /bin/backup\n",
}


@pytest.fixture(autouse=True)
def _project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.delenv("PISTAGE_SERVER", raising=False)
    monkeypatch.chdir(tmp_path)
    subprocess.run(["git", "init", "-q"], check=True)
    for name, text in SOURCES.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text, encoding="utf-8")


def write_pipelines() -> list[Path]:
    """Run `init` and `import` in each of their ways, and return the files."""
    codes = [execute(words) for words in (["init"], ["init", "plain"], ["import"], ["import", "crontab"])]
    assert codes == [0, 0, 1, 0]  # the unknown action leaves a `todo`
    files = sorted(Path.cwd().rglob("*.yaml"))
    assert len(files) == 5
    return files


def location_in(file: Path) -> str:
    first = file.read_text(encoding="utf-8").splitlines()[0]
    assert first.startswith(LINE)
    return first.removeprefix(LINE)


def test_without_a_server_each_file_matches_the_schema_next_to_it() -> None:
    for file in write_pipelines():
        schema = json.loads((file.parent / location_in(file)).read_bytes())
        assert schema == definition_schema()
        # PyYAML follows YAML 1.1, where the key `on` is a boolean.
        document = {"on" if key is True else key: value for key, value in yaml.safe_load(file.read_bytes()).items()}
        Draft202012Validator(schema).validate(document)


@pytest.mark.real_clock("the command runs its own event loop")
async def test_files_name_the_configured_server_which_needs_no_login(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_master(tmp_path / "master") as api:
        monkeypatch.setenv("PISTAGE_SERVER", f"{api.url}/")
        files = await asyncio.to_thread(write_pipelines)
    assert set(map(location_in, files)) == {f"{api.url}/api/v1/schema/definition"}
    assert not list(tmp_path.rglob(LOCAL))


@pytest.mark.parametrize(
    ("status", "body"), [(401, '{"error": {}}'), (200, "<h1>Sign in</h1>"), (200, "[]"), (200, '{"title": "Other"}')]
)
async def test_a_server_that_does_not_return_the_schema_is_not_named(
    status: int, body: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    credentials = []

    async def answer(request: web.Request) -> web.Response:
        credentials.append(request.headers.get("Authorization"))
        return web.Response(status=status, text=body)

    app = web.Application()
    app.router.add_get("/api/v1/schema/definition", answer)
    async with TestServer(app) as server:
        monkeypatch.setenv("PISTAGE_SERVER", str(server.make_url("")))
        monkeypatch.setenv("PISTAGE_TOKEN", "secret")
        assert await asyncio.to_thread(execute, ["init"]) == 0
    assert (location_in(Path(".pistage/ci.yaml")), credentials) == (LOCAL, [None])


@pytest.mark.parametrize("server", ["http://127.0.0.1:{}", "http://ada:secret@127.0.0.1:{}", "http://[", "file:///"])
def test_an_unusable_server_gives_a_local_copy(server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PISTAGE_SERVER", server.format(free_port()))
    assert execute(["init"]) == 0
    assert Path(".pistage", location_in(Path(".pistage/ci.yaml"))).is_file()


def test_an_existing_copy_is_not_overwritten() -> None:
    Path(LOCAL).write_text("{}", encoding="utf-8")
    assert execute(["import", "crontab"]) == 0
    assert Path(LOCAL).read_text(encoding="utf-8") == "{}"


def test_the_line_for_editors_is_not_a_description() -> None:
    assert file_description(f"{LINE}{LOCAL}\n# Builds the shop. Slowly.\nrun: make\n") == "Builds the shop"
    assert file_description(f"{LINE}{LOCAL}\nrun: make\n") == ""


def check_in_an_editor() -> None:
    with an_editor() as editor:
        for file in write_pipelines():
            assert editor.diagnostics(file) == [], file
            wrong = file.with_suffix(".yml")
            lines = [*file.read_text(encoding="utf-8").splitlines(), "queue_timeout: 1m", "timeuot: 1h"]
            wrong.write_text("\n".join(lines), encoding="utf-8")
            assert ["timeuot" in message for message in editor.diagnostics(wrong)] == [True]
            assert "Default: unlimited" in editor.hover(wrong, len(lines) - 2)


@pytest.mark.nightly("tests/integration/cli/test_editor_schema.py")
@pytest.mark.parametrize("has_server", [False, True])
@pytest.mark.yaml_language_server
async def test_the_real_language_server_loads_the_schema(
    has_server: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_master(tmp_path / "master") as api:
        if has_server:
            monkeypatch.setenv("PISTAGE_SERVER", api.url)
        await asyncio.to_thread(check_in_an_editor)
    assert Path(LOCAL).exists() != has_server
