"""Tests of the single-file executable, which runs Pistage on a machine without Python.

On its first start, its launcher unpacks a bundled Python into a directory (the "tree"). This must be safe on any
machine.
"""

import os
import re
import shlex
import shutil
import signal
import ssl
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
import trustme

from pistage import __version__
from pistage.errors import TABLE, Code
from tests.support.e2e.processes import until
from tests.support.engine import require_engine
from tests.support.executable import copy_glibc, directory_for_programs, require_executable
from tests.support.paths import ROOT

pytestmark = pytest.mark.executable

ADVICE = r"; set PISTAGE_UNPACK_DIR to a directory that only you can write to, with \d+ MB free and without noexec\n"
NOBODY = 65534
as_root = pytest.mark.root


@pytest.fixture
def place() -> Iterator[Path]:
    with directory_for_programs() as directory:
        yield directory


@pytest.fixture(scope="module")
def tree() -> Iterator[Path]:
    """Yield an unpacked copy of the executable, for tests that do not modify it."""
    with directory_for_programs() as base:
        assert_works(pistage("version", PISTAGE_UNPACK_DIR=base))
        yield tree_in(base)


def pistage(*words: str | Path, after: str = "", **variables: str | Path) -> subprocess.CompletedProcess[str]:
    """Run the executable with only these environment variables.

    `after` is a script that root runs first, in a private mount namespace.
    """
    settings = [f"{name}={value}" for name, value in variables.items()]
    return run_after(after, shutil.which("env") or "env", "-i", *settings, require_executable(), *words)


def run_after(script: str, *command: str | Path) -> subprocess.CompletedProcess[str]:
    before = ["unshare", "--mount", "/bin/sh", "-ec", f'{script}\nexec "$@"', "sh"] if script else []
    return subprocess.run([*before, *command], capture_output=True, text=True, check=False)


def assert_works(done: subprocess.CompletedProcess[str]) -> None:
    assert (done.returncode, done.stdout, done.stderr) == (0, f"{__version__}\n", "")


def assert_refuses(done: subprocess.CompletedProcess[str], reasons: str) -> None:
    assert re.fullmatch(re.escape(f"error: cannot unpack Pistage: {reasons}") + ADVICE, done.stderr), done.stderr
    assert (done.returncode, done.stdout) == (TABLE[Code.STORAGE].exit, "")


def tree_in(base: Path) -> Path:
    (tree,) = base.glob("pistage-*")
    assert {path.name for path in base.iterdir()} == {tree.name, "pistage.lock"}
    return tree


def contents_of(tree: Path) -> dict[Path, int]:
    return {path.relative_to(tree): path.stat().st_size for path in tree.rglob("*") if path.is_file()}


@as_root
@pytest.mark.engine
def test_readme_example_runs_in_a_chroot_without_python_or_shell(place: Path) -> None:
    """`HOME` is also unset, and there is no /etc/passwd to look up a home directory in."""
    socket = require_engine().removeprefix("unix://")
    readme = (ROOT / "README.md").read_text(encoding="utf-8").partition("## Run a pipeline")[2]
    definition, commands, _ = re.findall(r"(?ms)^```\w+\n(.*?)^```", readme)[:3]
    running, reading = (shlex.split(line, comments=True) for line in commands.splitlines())
    copy_glibc(place, require_executable())
    shutil.copy(require_executable(), place / "pistage")
    (place / "build.yaml").write_text(definition, encoding="utf-8")
    for name in ("proc", "dev", "var/tmp"):
        (place / name).mkdir(parents=True)
    bound = {"/dev/null": "dev/null", socket: "engine.sock"}
    mounts = [f"touch {place / name}; mount --bind {source} {place / name}" for source, name in bound.items()]
    script = "\n".join([f"mount -t proc proc {place}/proc", *mounts])
    inside = ("env", "-i", "DOCKER_HOST=unix:///engine.sock", shutil.which("chroot") or "chroot", place)

    ran = run_after(script, *inside, "/pistage", *running[1:], "--runtime", "docker")
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert "hello, you" in run_after(script, *inside, "/pistage", *reading[1:]).stdout
    assert run_after("true", *inside, "/pistage").stderr == "error: Pistage needs /proc; mount it\n"


def test_bundled_python_is_self_contained(tree: Path) -> None:
    """Python is started directly, as the `oci` runtime does with `sys.executable`. Only glibc comes from this
    machine.
    """
    script = """if True:
        import importlib, os, sys
        for name in os.listdir(sys.path[1]):
            importlib.import_module(name.partition(".")[0])
        import obstore, re2, zstandard, zoneinfo, cryptography.x509, pistage.master.service, pistage.agent.service
        zoneinfo.ZoneInfo("Europe/Paris")
        print(sys.executable, *{line.split()[-1] for line in open("/proc/self/maps") if ".so" in line})
    """
    wrong = {"PYTHONHOME": "/another", "PYTHONPATH": str(ROOT)}
    done = subprocess.run([tree / "bin/python3", "-c", script], env=wrong, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    python, *libraries = map(Path, done.stdout.split())
    assert python == tree / "bin/python3"
    foreign = [one.name for one in libraries if not one.is_relative_to(tree)]
    assert [name for name in foreign if not re.match(r"(ld|lib(c|m|dl|pthread|rt|util))[.-]", name)] == []


def test_executable_includes_data_files_and_all_licenses(tree: Path) -> None:
    unit = pistage("systemd", "master", PISTAGE_UNPACK_DIR=tree.parent).stdout
    assert unit == (ROOT / "conf/deploy/pistage-master.service").read_text(encoding="utf-8")
    assert "demo" in pistage("example", "ls", PISTAGE_UNPACK_DIR=tree.parent).stdout
    text = (tree / "LICENSES.txt").read_text(encoding="utf-8")
    wheels = {path.name.partition("-")[0] for path in tree.glob("lib/*/site-packages/*.dist-info")}
    licensed = set(re.findall(r"(?m)^===== (\S+) \S+ =====\n\n\S", text))
    assert {"python", "openssl", "libsqlite", "libstdcxx", "zstd", "aiohttp", *wheels} <= licensed


@as_root
def test_system_certificates_are_trusted_but_not_exported_to_children(tree: Path, tmp_path: Path) -> None:
    class Refusing(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            asked.append(self.path)
            self.send_error(404)

    asked: list[str] = []
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    trusting = (
        f"mount -t tmpfs ssl /etc/ssl; mkdir /etc/ssl/certs; cp {tmp_path}/ca.pem /etc/ssl/certs/ca-certificates.crt"
    )
    common = {"PISTAGE_UNPACK_DIR": tree.parent, "HOME": tmp_path}
    with HTTPServer(("127.0.0.1", 0), Refusing) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever).start()
        try:
            asking = ("ps", "--server", f"https://127.0.0.1:{server.server_port}")
            assert "certificate" in pistage(*asking, **common).stderr
            assert not asked
            pistage(*asking, after=trusting, **common)
            assert asked
        finally:
            server.shutdown()

    git = tmp_path / "git"  # Pistage makes git use the CA certificates in SSL_CERT_FILE instead of its own
    git.write_text(f"#!/bin/sh\nenv >>{tmp_path}/variables\nexit 1\n")
    (tmp_path / ".git").mkdir()
    (tmp_path / ".pistage").mkdir()
    running = f"{trusting}; cd {tmp_path}; install {git} /etc/ssl/git"
    pistage("run", "--runtime", "host", after=running, PATH=f"/etc/ssl:{os.defpath}", **common)
    assert "ca-certificates" not in (tmp_path / "variables").read_text()


def test_concurrent_first_starts_share_one_unpacked_tree(place: Path, tree: Path) -> None:
    command, environ = [require_executable(), "version"], {"HOME": str(place)}
    starts = [subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, text=True) for _ in range(4)]
    assert [start.communicate()[0] for start in starts] == [f"{__version__}\n"] * 4
    assert contents_of(tree_in(place / ".local/state/pistage")) == contents_of(tree)


def test_next_start_recovers_from_a_crash_while_unpacking(place: Path, tree: Path) -> None:
    limited = ("prlimit", "--fsize=10000000", "--core=0", "env", f"PISTAGE_UNPACK_DIR={place}")
    assert run_after("", *limited, require_executable(), "version").returncode == -signal.SIGXFSZ
    assert contents_of(place / "pistage.part") and not list(place.glob("pistage-*"))
    assert_works(pistage("version", PISTAGE_UNPACK_DIR=place))
    assert contents_of(tree_in(place)) == contents_of(tree)


async def test_an_upgrade_removes_the_old_tree_once_it_is_out_of_use(place: Path) -> None:
    """The test renames the tree of a running server, so that it appears to belong to another version."""
    base, log = place / "unpacked", place / "log"
    serving = ("serve", "--role", "master", "--listen", "127.0.0.1:0", "--data-dir", place / "data", "-v")
    with log.open("w") as output:
        master = subprocess.Popen(  # noqa: ASYNC220 - it returns at once
            [require_executable(), *serving], env={"PISTAGE_UNPACK_DIR": str(base)}, stderr=output
        )
    try:
        await until(lambda: "master listens" in log.read_text() or master.poll() is not None)
        (lock,) = (fd for fd in Path(f"/proc/{master.pid}/fd").iterdir() if fd.resolve().name == "in-use")
        assert int(Path(f"/proc/{master.pid}/fdinfo/{lock.name}").read_text().split()[3], 8) & os.O_CLOEXEC
        used = tree_in(base).rename(base / f"pistage-{'0' * 16}")
        recent, foreign = base / f"pistage-{'1' * 16}", base / "other"
        for directory in (recent, foreign):
            directory.mkdir()
            (directory / "in-use").touch()
        for directory in (used, foreign):
            os.utime(directory / "in-use", (0, 0))
        assert_works(pistage("version", PISTAGE_UNPACK_DIR=base))
        assert master.poll() is None and (used / "bin/python3").exists()
    finally:
        master.kill()
        master.wait()
    assert_works(pistage("version", PISTAGE_UNPACK_DIR=base))
    assert (used.exists(), recent.exists(), foreign.exists()) == (False, True, True)


def test_tree_without_python_is_unpacked_again(place: Path, tree: Path) -> None:
    (place / tree.name).mkdir()
    (place / tree.name / "in-use").touch()
    assert_works(pistage("version", PISTAGE_UNPACK_DIR=place))


@as_root
@pytest.mark.parametrize("home", ["missing", "read-only", "of another user"])
def test_unusable_home_falls_back_to_var_tmp(home: str, place: Path, tree: Path) -> None:
    spoiling = {
        "missing": "true",
        "read-only": f"mkdir {place}/home; mount -t tmpfs -o ro,mode=755 home {place}/home",
        "of another user": f"install -d -o {NOBODY} {place}/home",
    }
    unpacked = "mount -t tmpfs var /var/tmp; mkdir /var/tmp/pistage-0; "
    unpacked += f"mount -o bind,ro {tree.parent} /var/tmp/pistage-0"  # read-only, as in the image
    assert_works(pistage("version", after=f"{spoiling[home]}; {unpacked}", HOME=place / "home"))
    assert not list(place.rglob(".local"))


@as_root
def test_error_lists_every_unusable_unpack_directory(place: Path) -> None:
    script = f"mount -t tmpfs -o ro,mode=755 home {place}; mount -t tmpfs -o noexec var /var/tmp"
    reasons = f"{place}/.local: Read-only file system; /var/tmp/pistage-0: mounted with noexec"
    assert_refuses(pistage("version", after=script, HOME=place), reasons)


@as_root
@pytest.mark.parametrize("limit", ["size=20m", "nr_inodes=100"])
def test_unpacking_to_a_full_disk_fails_without_leftovers(limit: str, place: Path) -> None:
    script = f'mount -t tmpfs -o {limit},mode=755 small {place}; "$@" || echo $?; ls {place}; exit'
    done = pistage("version", after=script, PISTAGE_UNPACK_DIR=place)
    assert re.fullmatch(f"error: cannot unpack Pistage: {place}\\S*: No space left on device{ADVICE}", done.stderr)
    assert done.stdout.split() == [str(TABLE[Code.STORAGE].exit), "pistage.lock"]


@pytest.mark.parametrize(("mode", "below"), [(0o777, "a/b"), (0o1777, ".")])
def test_directory_writable_by_others_is_rejected(mode: int, below: str, place: Path) -> None:
    place.chmod(mode)
    assert_refuses(pistage("version", PISTAGE_UNPACK_DIR=place / below), f"{place}: other users can write to it")
    assert not list(place.iterdir())


def test_damaged_executable_reports_the_damage(place: Path) -> None:
    content = bytearray(require_executable().read_bytes())
    content[len(content) // 8] ^= 0xFF
    (place / "pistage").write_bytes(content)
    (place / "pistage").chmod(0o755)
    done = run_after("", "env", f"PISTAGE_UNPACK_DIR={place}/unpacked", place / "pistage", "version")
    assert done.stderr == "error: this executable is damaged; download it again\n"
    assert [path.name for path in (place / "unpacked").iterdir()] == ["pistage.lock"]


@as_root
def test_run_without_home_or_user_name_suggests_data_dir(tree: Path, tmp_path: Path) -> None:
    (tmp_path / "a.yaml").write_text("name: A\nrun: echo hello\n")
    nameless = {"after": "mount -t tmpfs etc /etc; mount -o remount,bind,ro /", "PISTAGE_UNPACK_DIR": tree.parent}
    refused = pistage("run", tmp_path / "a.yaml", "--runtime", "host", **nameless)
    assert re.fullmatch(r"error: .*/\.local/share/pistage.*\nhint: .*--data-dir.*\n", refused.stderr), refused.stderr


@pytest.mark.parametrize(("locale", "encoding"), [("latin1", "iso-8859-1"), ("C", "utf-8"), ("missing", "utf-8")])
def test_arguments_and_output_use_the_character_set_of_the_locale(
    tree: Path, tmp_path: Path, locale: str, encoding: str
) -> None:
    characters = "".join(f"<U{number:04X}> \\x{number:02x}\n" for number in range(256))
    (tmp_path / "charmap").write_text(f"<code_set_name> ISO-8859-1\nCHARMAP\n{characters}END CHARMAP\n")
    (tmp_path / "source").write_text("LC_CTYPE\nEND LC_CTYPE\n")
    # The exit code is 1, because the other categories are missing.
    making = ["localedef", "--force", "--quiet", "-f", tmp_path / "charmap", "-i", tmp_path / "source"]
    subprocess.run([*making, tmp_path / "latin1"], check=False)
    (tmp_path / "a.yaml").write_text("name: a\nimage: a\nrun: echo {{ .place }}\n")
    environ = {"LOCPATH": tmp_path, "LC_CTYPE": locale, "HOME": tmp_path, "PISTAGE_UNPACK_DIR": tree.parent}
    command = [require_executable(), "plan", tmp_path / "a.yaml", "--with", "place=Büro".encode(encoding)]
    done = subprocess.run(command, env=environ, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "Büro".encode(encoding) in done.stdout
