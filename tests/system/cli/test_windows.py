"""Tests of the client commands on Windows, against a real master: simulated by day, and under Wine at night."""

import asyncio
import json
import os
import subprocess
import tarfile
import termios
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from pistage.master.secrets.cluster_key import make_key_file
from tests.support import program
from tests.support.e2e.processes import until
from tests.support.master.fakes import TOKEN, Api, a_master
from tests.support.master.files.bundles import a_run_with, store_bundle
from tests.support.master.shells import at_work
from tests.support.ports import free_port
from tests.support.windows import MAIN, Windows, a_windows

AT_NIGHT = pytest.mark.nightly("tests/system/cli/test_windows.py")
WINE = pytest.param("wine", marks=[AT_NIGHT, pytest.mark.wine])
on_both = pytest.mark.parametrize("windows", ["simulated", WINE], indirect=True)
under_wine = pytest.mark.parametrize("windows", [WINE], indirect=True)

BYTES = b"a\r\nb\n\x1a\xff"  # text mode changes line endings, and stops at Ctrl-Z
PRINTS_BYTES = r"""
name: Bytes 夜
retry: 0
run: printf 'a\r\nb\n\032\377'; seq 50000
"""
PRINTED = BYTES + b"".join(b"%d\n" % number for number in range(1, 50_001))


@pytest.fixture
def windows(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Windows]:
    with a_windows(request.param, tmp_path) as windows:
        yield windows


@pytest.fixture
async def api(windows: Windows, tmp_path: Path) -> AsyncIterator[Api]:
    """Yield a master, and point the commands at it."""
    make_key_file(tmp_path / "key")
    async with a_master(tmp_path / "master", cluster_key_file=tmp_path / "key") as api:
        windows.environ.update(PISTAGE_SERVER=api.url, PISTAGE_TOKEN=TOKEN)
        yield api


def files_in(directory: Path) -> dict[str, bytes]:
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@on_both
async def test_every_command_and_client_module_can_be_imported(windows: Windows) -> None:
    code = """
import importlib, pkgutil, pistage.client, pistage.master.backup.create
from pistage.cli import root
for module in pkgutil.walk_packages(pistage.client.__path__, "pistage.client."):
    importlib.import_module(module.name)
assert not any(root.execute([name, "--help"]) for name in root.COMMAND_TABLE)
"""
    assert b"Usage: pistage debug" in await windows.output(code=code)


@on_both
async def test_pipeline_files_are_written_and_checked_without_a_server(windows: Windows) -> None:
    (windows.directory / "a[1].yaml").write_text("name: Größe\r\nrun: b\r\n", encoding="utf-16")  # from PowerShell's >
    status, _, err = await windows.call("init", "my ci")
    assert status == 0 and 'pistage plan "my ci' in err and "no server needed" not in err
    assert b"\r" not in (windows.directory / "my ci/pipeline.yaml").read_bytes()
    assert await windows.output("lint", "-o", "name", "*.yaml", "a[1].yaml") == "Größe\nGröße\n".encode()
    assert await windows.output("plan", "-o", "name", "a[1].yaml") == "Größe\n".encode()
    await windows.output("import", "-", stdin=b"CRON_TZ=Asia/Tokyo\r\n0 3 * * * backup\r\n")
    assert b"Asia/Tokyo" in files_in(windows.directory)["backup.yaml"]


@pytest.mark.parametrize("windows", ["simulated"], indirect=True)  # Git for Windows is not installed under Wine
async def test_files_of_a_working_tree_are_checked_and_planned(windows: Windows) -> None:
    assert (await program.call(["init"], windows.environ, directory=windows.directory, program=["git"]))[0] == 0
    await windows.output("init")
    assert await windows.output("lint", "-o", "name") == b"CI\n"
    assert await windows.output("plan", "-o", "name") == "Anaïs-K/CI\n".encode()


@on_both
@pytest.mark.parametrize("command", ["run -", "run --server http://127.0.0.1:1", "ps", "dev", "cluster recover"])
async def test_local_cluster_is_refused_with_a_hint_at_wsl(windows: Windows, command: str) -> None:
    (windows.directory / ".git").mkdir()
    status, _, err = await windows.call(*command.split(), stdin=b"name: a\nrun: b")
    assert status == 2 and "install Pistage in WSL 2" in err
    assert "omit --server" not in err and "pistage dev" not in err


@on_both
async def test_run_logs_and_debug_pass_bytes_unchanged(windows: Windows, api: Api, tmp_path: Path) -> None:
    (windows.directory / ".git").mkdir()
    (windows.directory / "ci.yaml").write_text(PRINTS_BYTES, encoding="utf-8-sig", newline="\r\n")
    async with at_work(api, tmp_path, slots=2):
        status, _, err = await windows.call("run", "--detach", "ci.yaml")
        assert status == 0 and 'pistage watch "Bytes 夜#1"' in err
        assert await windows.output("logs", "-f", "Bytes 夜#1") == PRINTED
        debugged = await windows.call("debug", "Waits#1", "--", "sh", "-c", "cat; exit 9", stdin=PRINTED)
        assert debugged == (9, PRINTED, "")


@on_both
async def test_artifacts_stay_inside_the_directory_and_lose_no_file(windows: Windows, api: Api) -> None:
    saved_as = {
        "plain": "plain",
        "..\\..\\up": "..%5C..%5Cup",
        "C:/drive": "C%3A/drive",
        "plain:stream": "plain%3Astream",
        "nul.txt": "%6Eul.txt",
        "plain.": "plain%2E",
        ".. /up": "..%20/up",
        "plain%2E": "plain%2E~2",
        "odd\udcff": "odd%FF",
        "/".join(["long" * 20] * 4): "/".join(["long" * 20] * 4),
    }
    files = {name: BYTES + b"%d" % number for number, name in enumerate(saved_as)}
    run = await a_run_with(api, {"odd": await store_bundle(api, {**files, "link": "plain"})})
    for _ in range(2):  # the second download overwrites the first
        status, out, err = await windows.call("artifact", "get", run, "-o", "out", "--json")
        assert status == 0 and "skipped a symbolic link: link -> plain" in err and "nul.txt -> %6Eul.txt" in err, err
        assert len(json.loads(out)[0]["renamed"]) == 8
        assert files_in(windows.directory) == {f"out/{saved_as[name]}": data for name, data in files.items()}


@under_wine
async def test_names_that_differ_only_in_case_are_kept_apart(windows: Windows, api: Api) -> None:
    bundle = await store_bundle(api, {"README": b"upper", "readme": b"lower", "BUILD": b"file", "build/a": b"below"})
    await windows.output("artifact", "get", await a_run_with(api, {"Out": bundle, "out": bundle}))
    assert files_in(windows.directory / "main") == {
        f"{place}/{name}": data
        for place in ("Out", "out~2")
        for name, data in (("README", b"upper"), ("readme~2", b"lower"), ("BUILD", b"file"), ("build~2/a", b"below"))
    }


@under_wine
async def test_login_and_secret_accept_input_from_powershell(windows: Windows, api: Api, tmp_path: Path) -> None:
    password = "\ufeffcorrect horse stäple 9\r\n".encode()
    await windows.output("user", "add", "ada", "--operator", "--password-file", "-", stdin=password)
    await windows.output("secret", "set", "key", stdin="väl\r\n".encode("utf-16"))
    text = "name: S\nsecrets: {KEY: key}\nrun: test $KEY = väl"
    async with at_work(api, tmp_path, slots=2):
        await windows.output("run", "-", stdin=text.encode())
    del windows.environ["PISTAGE_SERVER"], windows.environ["PISTAGE_TOKEN"]
    await windows.output("login", "--server", api.url, "--user", "ada", stdin=password)
    assert b"ada" in await windows.output("whoami")
    for command in (
        "ps",
        "watch S#1",
        "show S#1",
        "why S#1",
        "stats",
        "agent ls",
        "cluster status",
        "doctor",
        "logout",
    ):
        await windows.output(*command.split())
    assert json.loads((windows.directory / "config/pistage/logins.json").read_bytes()) == []


@under_wine
async def test_backup_can_be_restored_on_linux(windows: Windows, api: Api, tmp_path: Path) -> None:
    await a_run_with(api, {"out": await store_bundle(api, {"file": BYTES})})
    async with at_work(api, tmp_path, text=PRINTS_BYTES):
        await api.submit(PRINTS_BYTES)
        await until(lambda: len(list(tmp_path.glob("master/logs/**/*.sealed"))) == 2)  # compressed logs are kept open
    for command in ("snapshot state", "backup backups", "backup backups", "key key"):
        await windows.output("cluster", *command.split())
    newest = max(windows.directory.glob("backups/2*"))
    assert {path.name for path in newest.iterdir()} == {"packs", "state.backup"}
    with tarfile.open(min(newest.glob("packs/*.tar"))) as pack:
        assert {name.split("/")[0] for name in pack.getnames()} == {"files", "logs"}
    words = ["cluster", "restore", str(newest), "--data-dir", "restored", "--cluster-key-file", "key"]
    words += ["--listen", f"127.0.0.1:{free_port()}", "--trial"]
    status, _, err = await program.call(words, {"HOME": str(tmp_path)}, directory=tmp_path)
    assert status == 0 and b"the logs of 3 runs" in err, err


@under_wine
async def test_python_client_follows_a_run(windows: Windows, api: Api, tmp_path: Path) -> None:
    code = """
import asyncio, os, sys
from pistage.client import Client
async def main():
    async with Client([os.environ["PISTAGE_SERVER"]], os.environ["PISTAGE_TOKEN"]) as client:
        run = await client.submit_run({"definition": "name: P\\nrun: echo"})
        print([event.kind async for event in client.follow_events(run["id"])][-1], end="")
asyncio.run(main())
"""
    async with at_work(api, tmp_path, slots=2):
        assert await windows.output(code=code) == b"end"


@under_wine
async def test_interrupts_and_closed_pipes_end_a_command(windows: Windows, api: Api, tmp_path: Path) -> None:
    # Like Ctrl-C on Windows, `interrupt_main` does not interrupt a system call.
    interrupts = "import _thread, os, threading\n"
    interrupts += "threading.Thread(target=lambda: (os.read(0, 1), _thread.interrupt_main()), daemon=True).start()\n"

    async def start(*words: str, code: str = MAIN) -> asyncio.subprocess.Process:
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        return await asyncio.create_subprocess_exec(*windows.command(code), *words, env=windows.environ, **pipes)

    async with at_work(api, tmp_path, text="name: Waits\nrun: echo ready; sleep 1000"):
        follower = await start("logs", "-f", "Waits#1", code=interrupts + MAIN)
        assert follower.stdout is not None and await follower.stdout.readline() == b"ready\n"
        assert await follower.communicate(b"x") == (b"", b"interrupted\n") and follower.returncode == 130
        shell = await start("debug", "Waits#1", "--", "true")
        assert await shell.wait() == 0  # although its input is still open
        await shell.communicate()
        script = '{ "$@"; echo "exit $?" >&2; } | true'
        words = ("-c", script, "sh", *windows.command(), "debug", "Waits#1", "--", "yes")
        assert await program.call(words, windows.environ, program=["sh"]) == (0, b"", b"exit 141\n")


@under_wine
async def test_debug_shell_gets_keys_from_the_console(windows: Windows, api: Api, tmp_path: Path) -> None:
    keys, theirs = os.openpty()
    os.set_blocking(keys, False)
    termios.tcsetwinsize(keys, (24, 91))
    screen = bytearray()

    def shows(text: str) -> bool:
        with suppress(BlockingIOError):
            screen.extend(os.read(keys, 65_536))
        return text.encode() in screen

    script = "echo size=$(stty size | tr ' ' x); read -r word; echo got=$word; read -r code; exit $code"
    argv = ["setsid", "--ctty", *windows.command(), "debug", "-t", "Waits#1", "--", "sh", "-c", script]
    async with at_work(api, tmp_path):
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)
        shell = await asyncio.create_subprocess_exec(*argv, env=windows.environ, **streams)
        for shown, typed in (("size=24x91", "Größe\r"), ("got=Größe", "7\r")):
            await until(partial(shows, shown))
            os.write(keys, typed.encode())
        assert await shell.wait() == 7
    os.close(keys)
    os.close(theirs)


@under_wine
async def test_refused_connection_is_described(windows: Windows) -> None:
    status, _, err = await windows.call("ps", "--server", f"http://127.0.0.1:{free_port()}")
    assert status == 7 and "refused" in err, err
    code = f"""
import asyncio
from pistage.client import Client
async def main():
    async with Client(["http://127.0.0.1:{free_port()}"], None, first_patience_s=0) as client:
        await client.submit_run({{"definition": "name: P"}})
asyncio.run(main())
"""
    status, _, err = await windows.call(code=code)
    assert status == 1 and "refused" in err.splitlines()[-1], err


@under_wine
async def test_import_takes_backslashes_and_another_drive(windows: Windows) -> None:
    (windows.directory / "flows").mkdir()
    (windows.directory / "flows/nightly.yml").write_text(
        "on: push\njobs: {a: {runs-on: ubuntu-latest, steps: [{run: b}]}}"
    )
    code = f"import os\nos.chdir('C:/')\n{MAIN}"  # the directory is on Z:
    home = f"Z:{windows.directory}".replace("/", "\\")
    await windows.output("import", f"{home}\\flows\\nightly.yml", "--to", home, code=code)
    assert "\nname: nightly\n" in (windows.directory / "nightly.yaml").read_text(encoding="utf-8")
