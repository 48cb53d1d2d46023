"""Tests of the supervisor, Pistage's static helper binary that runs commands inside containers.

It is tested as built for every architecture. It writes a command's output to a spool file, followed by a trailer with
the exit code.
"""

import errno
import hashlib
import os
import re
import shlex
import shutil
import struct
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.contract import ExecutionError, ShellLauncher
from pistage.agent.runtimes.process.child import ProcessSpec
from pistage.agent.runtimes.process.guarded_child import GuardedProcess
from pistage.agent.runtimes.process.namespaces import SYSTEM
from pistage.agent.runtimes.process.shell_child import ShellChild
from pistage.agent.runtimes.supervisor.channel import SupervisorChannel
from pistage.agent.runtimes.supervisor.frames import FrameReader, SupervisorAnswer, SupervisorOrder, order
from pistage.agent.runtimes.supervisor.requests import file_orders
from pistage.agent.runtimes.supervisor.shell import SupervisedShell
from pistage.background import running
from pistage.wire import ShellTerminal
from tests.support.paths import ROOT

HERE = Path(supervisor.__file__).parent
SOURCES = ROOT / "supervisor"
#: The ELF machine number for each of Docker's architecture names.
MACHINES = {"386": 3, "ppc64le": 21, "s390x": 22, "arm": 40, "amd64": 62, "arm64": 183, "riscv64": 243}
#: QEMU's names for architectures, where they differ from Docker's.
EMULATED = {"386": "i386", "amd64": "x86_64", "arm64": "aarch64"}
_OF_THIS_MACHINE = supervisor.of_this_machine()
_LOADED_BY = 3  # the ELF header type that names a dynamic loader, which an image may lack


def test_the_supervisor_was_built_from_the_current_sources() -> None:
    text = b"".join(file.read_bytes() for file in sorted(SOURCES.iterdir()))
    known = (HERE / "sources.sha256").read_text().strip()
    assert hashlib.sha256(text).hexdigest() == known, "scripts/supervisor builds it anew"


@pytest.mark.parametrize(("architecture", "machine"), MACHINES.items())
def test_the_supervisor_exists_for_each_architecture_and_is_static(architecture: str, machine: int) -> None:
    file = HERE / architecture
    content = file.read_bytes()
    order, is_wide = "<>"[content[5] - 1], content[4] == 2
    assert struct.unpack_from(f"{order}H", content, 18)[0] == machine
    at, size, count = (
        struct.unpack_from(f"{order}{kind}", content, offset)[0]
        for kind, offset in ((("Q", 32), ("H", 54), ("H", 56)) if is_wide else (("I", 28), ("H", 42), ("H", 44)))
    )
    kinds = {struct.unpack_from(f"{order}I", content, at + number * size)[0] for number in range(count)}
    assert _LOADED_BY not in kinds
    assert os.access(file, os.X_OK)


def test_unsupported_architecture_is_named_in_the_error() -> None:
    with pytest.raises(ExecutionError, match="the architecture mips64le"):
        supervisor.archive("mips64le")


@pytest.fixture(params=sorted(MACHINES, key=lambda name: HERE / name != _OF_THIS_MACHINE))
def program(request: pytest.FixtureRequest) -> list[str]:
    """Return the command that runs the supervisor for an architecture, through an emulator unless it is native."""
    file = HERE / request.param
    if file == _OF_THIS_MACHINE:
        return [str(file)]
    emulator = f"qemu-{EMULATED.get(request.param, request.param)}-static"
    return [needed(emulator, "qemu-user-static"), str(file)]


async def test_shell_gets_a_terminal_of_the_requested_size(program: list[str], tmp_path: Path) -> None:
    pipes = ShellChild(ProcessSpec(argv=[*program, "shell"], env={}, directory=tmp_path))
    try:
        shell = SupervisedShell(ShellLauncher(pipes=pipes, env={}, workdir="/"))
        terminal = ShellTerminal(rows=24, columns=300, name="dumb")
        await shell.start(["/bin/sh", "-c", "stty size </dev/tty; exit 3"], terminal)
        printed = b""
        while not (answer := await shell.receive()).is_last:
            printed += answer.data
    finally:
        await pipes.close()
    assert (printed, answer.data) == (b"24 300\r\n", b"3")


async def test_channel_carries_input_output_and_the_exit_code(program: list[str], tmp_path: Path) -> None:
    channel = SupervisorChannel(
        ShellChild(ProcessSpec(argv=[*program, "channel"], env={}, directory=tmp_path)), EOFError
    )
    process, data = channel.start(["/bin/sh", "-c", "head -c 700000 | sha256sum >&2; exit 3"]), os.urandom(700_000)
    async with running(channel.run()):
        await process.write_in(data)
        assert await process.read_out() == (2, f"{hashlib.sha256(data).hexdigest()}  -\n".encode())
        assert (await process.read_out(), process.code) == (None, 3)


def needed(name: str, package: str) -> str:
    """Return the path of an installed program. If it is missing, skip the test, or fail in CI."""
    if (path := shutil.which(name)) is not None:
        return path
    pytest.skip(f"{name} is not installed: apt-get install {package}")


#: A function that runs a script in a container-like sandbox, with the supervisor as "$@", and returns its stdout.
Inside = Callable[..., str]


@pytest.fixture
def inside(program: list[str], tmp_path: Path) -> Inside:
    words = [needed("bwrap", "bubblewrap"), "--unshare-pid", "--die-with-parent", "--proc", "/proc", "--dev", "/dev"]
    words += ["--cap-add", "ALL"] if os.getuid() == 0 else ["--unshare-user", "--uid", "0", "--gid", "0"]
    for path in SYSTEM:
        is_link = Path(path).is_symlink()
        words += ["--symlink", str(Path(path).readlink()), path] if is_link else ["--ro-bind-try", path, path]
    for name in (".pistage", ".pistage-pod", "etc", "own", "data"):
        (tmp_path / name).mkdir(mode=0o755)
        words += ["--bind", str(tmp_path / name), f"/{name}"]
    words += ["--ro-bind", program[-1], "/program", "--chdir", "/data", "/bin/sh", "-c"]

    def run(script: str, *, is_first: bool = False) -> str:
        whole = [words[0], *["--as-pid-1"] * is_first, *words[1:], script, "sh", *program[:-1], "/program"]
        printed = subprocess.run(whole, stdout=subprocess.PIPE, text=True, check=True, timeout=300).stdout
        # Drop the resource usage, which a trailer has if the command ran long enough.
        return re.sub(r":\d+,\d+\n", "\n", printed)

    return run


def test_init_creates_directories_and_exits_on_sigterm(inside: Inside, tmp_path: Path) -> None:
    user, group = (1234, 2345) if os.getuid() == 0 else (0, 0)
    (tmp_path / "etc/passwd").write_text(f"root:x:0:0::/:/bin/sh\n\nbuilder:x:{user}:7::/:/bin/sh\n")
    (tmp_path / "etc/group").write_text(f"root:x:0:\ncrew:x:{group}:builder\n")
    script = """
        "$@" init builder:crew /data/a/b /etc =/data/c -- /own /data/a &
        until [ -e /.pistage/ready ]; do sleep 0.01; done
        stat -c "%a %u:%g" a/b /own a c /etc
        kill -TERM $!; wait $!; echo $?
    """
    opened = f"777 {user}:{group}\n"
    assert inside(script) == f"{opened * 3}755 {user}:{group}\n755 0:0\n0\n"


def test_command_output_is_spooled_with_an_exit_code_trailer(inside: Inside) -> None:
    script = r"""
        : >/.pistage/ready; echo input >in; printf 'cat; echo error >&2; exit 7' >tool; chmod +x tool
        PATH=/nowhere:/data:$PATH "$@" run key nonce /data in tool >out 2>err
        echo $?; cat out err /.pistage/key/out /.pistage/key/err
    """
    end = "\x01nonce:7\n"
    out, err = f"input\n{end}", f"error\n{end}"
    assert inside(script) == f"7\n{out}{err}{out}{err}"


def test_obey_starts_a_command_only_from_a_complete_request(inside: Inside, tmp_path: Path) -> None:
    words = ["sh", "-c", 'echo "$SET $KEPT"; cat; exit 3']
    request = order(SupervisorOrder.EXEC, 1, "SET=new\nline", "key", "nonce", "/data", "/dev/null", *words)
    (tmp_path / "data/request").write_bytes(request + b"not for the command")
    script = f"""
        : >/.pistage/ready; export SET=old KEPT=kept
        head -c {len(request) - 1} request | "$@" obey; ls /.pistage
        "$@" obey <request 2>err; "$@" obey <request; echo $?
    """
    assert inside(script) == "ready\nnew\nline kept\n\x01nonce:3\n125\n"


def test_the_trailer_says_whether_the_summary_is_blank(inside: Inside) -> None:
    script = """
        : >/.pistage/ready; export PISTAGE_SUMMARY=/.pistage/summary
        "$@" run a nonce / /dev/null true 2>err
        "$@" run b nonce / /dev/null touch $PISTAGE_SUMMARY 2>err
        "$@" run c nonce / /dev/null sh -c 'echo text >>$PISTAGE_SUMMARY' 2>err
    """
    assert re.sub(r":\d+,\d+", "", inside(script)) == "\x01nonce:0:blank\n\x01nonce:0:blank\n\x01nonce:0\n"


def test_oom_compares_the_counter_with_its_value_at_the_start_of_a_command(inside: Inside) -> None:
    script = """
        : >/.pistage/ready; "$@" run a nonce / /dev/null true >out 2>err
        mkdir -p /sys/fs/cgroup; echo oom_kill 2 >/sys/fs/cgroup/memory.events
        "$@" run b nonce / /dev/null sh -c 'echo oom_kill 3 >/sys/fs/cgroup/memory.events' 2>err
        "$@" run c nonce / /dev/null true 2>err
        for key in a b c; do "$@" oom $key; echo $?; done
    """
    assert inside(script) == "\x01nonce:0:oom\n\x01nonce:0\n3\n4\n5\n"


def test_large_output_reaches_a_slow_reader_completely(inside: Inside) -> None:
    script = ': >/.pistage/ready; "$@" run key nonce / /dev/null seq 200000 | (sleep 0.1; cat)'
    assert inside(script) == "".join(f"{number}\n" for number in range(1, 200001)) + "\x01nonce:0\n"


def test_spool_is_readable_at_offsets_beyond_4_gib(inside: Inside, tmp_path: Path) -> None:
    (tmp_path / "data/request").write_bytes(order(SupervisorOrder.FOLLOW, "key", 5 << 30, 0))
    script = """
        mkdir /.pistage/key; echo 1 >/.pistage/key/pid; truncate -s 5G /.pistage/key/out; echo end >>/.pistage/key/out
        : >/.pistage/ready
        { cat request; until grep -qs end out; do sleep 0.01; done; } | "$@" respond >out; cat out
    """
    assert inside(script) == "B\0\0\0\0" + "1\0\0\0\4end\n"


def test_files_are_listed_with_symlinks_and_read_only_if_unchanged(inside: Inside) -> None:
    script = r"""
        : >/.pistage/ready; mkdir -p a/b; echo text >a/b/file; ln -s /etc a/link; truncate -s 5G large
        touch -d @1000000000.123456789 a/b/file; chmod 640 a/b/file; stat -c '%i %u %g %.9Z' a/b/file
        "$@" list all /data/a/b /none </dev/null | tail -zn +2 | tr '\0' '\n'
        "$@" list these /none /data/a/link /data/large </dev/null | tr '\0' '\n' | cut -d' ' -f1,2,5
        printf '5 1000000000 123456789 /data/a/b/file\0%s' '5 1000000000 1 /data/a/b/file' >rows
        printf '\0' >>rows; "$@" contents /data/rows </dev/null 2>&1; echo " $?"; [ -e rows ] || HOME=/my/home "$@" who
    """
    known, *lines = inside(script).splitlines()
    inode = ",".join(f"{int(one) & 0xFFFFFFFF:x}" for one in known.replace(".", " ").split())
    listed = f"81a0 5 3b9aca00 75bcd15,{inode} /data/a/b/file\n\n"
    assert lines == [
        *listed.splitlines(),
        "a1ff 4 /data/a/link",
        "/etc",
        "81a4 140000000 /data/large",
        "",
        "text",
        "/data/a/b/file 4",
        "0 0 /my/home",
    ]


def test_a_command_that_cannot_start_reports_the_reason(inside: Inside) -> None:
    script = """
        : >/.pistage/ready
        "$@" run a nonce /none /dev/null true 2>&1 >out; "$@" run b nonce / /none true 2>&1 >out
        "$@" run c nonce / /dev/null none 2>&1 >out; "$@" run d nonce / /dev/null /etc 2>&1 >out
        echo $?
    """
    missing = "No such file or directory\n\x01nonce:127\n"
    said = f"/none: {missing}/none: {missing}none: {missing}/etc: Permission denied\n\x01nonce:126\n126\n"
    assert inside(script) == said


def test_a_shell_gets_the_stop_signal_after_its_children(inside: Inside) -> None:
    script = """
        : >/.pistage/ready
        echo 'trap "echo saved; exit" TERM; echo on; while :; do sleep 0.01; done' >tool
        "$@" run key nonce /data /dev/null sh -c 'sh tool; echo never' >out 2>err &
        until grep -qs on out; do sleep 0.01; done
        "$@" tell TERM key; wait $!; echo $?; cat out
    """
    assert inside(script) == "143\non\nsaved\n\x01nonce:143\n"


@pytest.mark.parametrize("command", ["sh tool", "sh -c 'sh tool; echo never'"])
def test_process_started_by_a_trap_gets_no_stop_signal(inside: Inside, command: str) -> None:
    script = f"""
        : >/.pistage/ready
        echo 'trap "sleep 0.2 && echo cleaned; exit" TERM; echo on; while :; do sleep 0.01; done' >tool
        "$@" run key nonce /data /dev/null {command} >out 2>err &
        until grep -qs on out; do sleep 0.01; done
        "$@" tell TERM key; wait $!; grep -c cleaned out
    """
    assert inside(script) == "1\n"


def test_kill_reaches_hundreds_of_child_processes(inside: Inside) -> None:
    script = """
        : >/.pistage/ready
        echo 'trap "" TERM; for each in $(seq 300); do sleep 1000 & done; echo on; wait' >tool
        "$@" run key nonce /data /dev/null sh tool >out 2>err &
        until grep -qs on out; do sleep 0.01; done
        "$@" tell KILL key
        wait $!; echo $?  # it waits for all that could still print
    """
    assert inside(script) == "137\n"


def test_command_in_a_pod_runs_once_and_reports_no_exit_code_if_the_pod_stops(inside: Inside, tmp_path: Path) -> None:
    is_root = os.getuid() == 0
    (tmp_path / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\nbuilder:x:1234:7::/home/b:/bin/sh\n")
    (tmp_path / "etc/group").write_text("crew:x:88:other,builder\nothers:x:99:builders\n")
    for name in (".pistage", ".pistage-pod", "data"):
        (tmp_path / name).chmod(0o777)
    before = int(10 * time.clock_gettime(time.CLOCK_BOOTTIME))
    looks = 'cat in/link; stat -c "%a %Y" in/file; echo "$A"; echo "$(id -u) $(id -G) $HOME" >who'
    command = f"{looks}; trap 'exit 0' TERM; : >on; while :; do sleep 0.01; done"
    orders = [
        order(SupervisorOrder.LEASE, before + 6_000),
        order(SupervisorOrder.USER, "builder") if is_root else b"",
        order(SupervisorOrder.DIRECTORY, "/data/in/file/replaced"),
        *file_orders("/data/in/file", b"text\n"),
        order(SupervisorOrder.MODE, "/data/in/file", 0o640, 1_000_000_000, 5),
        order(SupervisorOrder.LINK, "/data/in/link", "file"),
        *[order(SupervisorOrder.START, 1, "A=a b", "key", "nonce", "/data", "/dev/null", "sh", "-c", command)] * 2,
        order(SupervisorOrder.PING),
    ]
    (tmp_path / "data/orders").write_bytes(b"".join(orders))
    script = """
        (HOME=/root A=old "$@" attend <orders >answers; until [ -e on ]; do sleep 0.01; done; kill -TERM 1) &
        exec "$@" hold
    """
    inside(script, is_first=True)
    assert (tmp_path / ".pistage/key/out").read_text() == "text\n640 1000000000\na b\n"
    assert not is_root or (tmp_path / "data/who").read_text() == "1234 7 88 /home/b\n"
    answers = FrameReader(ConnectionError)
    answers.feed((tmp_path / "data/answers").read_bytes())
    ((kind, clock),) = iter(answers.next, None)
    assert kind is SupervisorAnswer.CLOCK
    assert before <= int(clock) <= 10 * time.clock_gettime(time.CLOCK_BOOTTIME)


def test_files_get_the_chosen_owner_and_a_full_disk_is_reported(inside: Inside, tmp_path: Path) -> None:
    owner = (1234, 7) if os.getuid() == 0 else (0, 0)
    (tmp_path / ".pistage/ready").touch()
    orders = [
        order(SupervisorOrder.OWNER, f"{owner[0]}:{owner[1]}"),
        *file_orders("/data/new/file", b"text"),
        order(SupervisorOrder.MODE, "/data/new/file", 0o4750, 1_000, 5),
        order(SupervisorOrder.LINK, "/data/new/link", "file", 2_000, 0),
        *file_orders("/data/small/file", bytes(100_000)),
        order(SupervisorOrder.PING),
    ]
    (tmp_path / "data/orders").write_bytes(b"".join(orders))
    script = """
        mkdir small; mount -t tmpfs -o size=4k none small
        "$@" attend <orders >answers || stat -c '%u:%g %a %Y' new/file new/link; stat -c %u:%g new
    """
    ids = f"{owner[0]}:{owner[1]}"
    assert inside(script) == f"{ids} 4750 1000\n{ids} 777 2000\n{ids}\n"
    assert (tmp_path / "data/answers").read_bytes()[5:] == b"/data/small/file: No space left on device"


async def test_killing_a_host_command_kills_all_its_descendants(
    program: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wrapper = tmp_path / "program"
    wrapper.write_text(f'#!/bin/sh\nexec {shlex.join(program)} "$@"\n')
    wrapper.chmod(0o755)
    monkeypatch.setattr(supervisor, "of_this_machine", lambda: wrapper)

    read_end, write_end = os.pipe()

    def guarded(*words: str) -> GuardedProcess:
        environment = dict(os.environ)
        return GuardedProcess(words, env=environment, directory=tmp_path, stdout=write_end, stderr=subprocess.DEVNULL)

    assert await guarded("sh", "-c", "exit 5").wait() == 5
    assert await guarded("/none").started() == errno.ENOENT
    child = guarded("sh", "-c", "setsid sh -c 'echo on; exec sleep 1000' & wait")
    os.close(write_end)
    with os.fdopen(read_end, "rb") as output:
        assert (await child.started(), output.readline()) == (0, b"on\n")
        await child.kill()
        assert (await child.wait(), output.read()) == (137, b""), "nobody is left who could write"
