"""Tests of running pipelines on one machine with `pistage run`, `dev` and `serve`, as real processes.

Without a server, `pistage run` starts a temporary "embedded" cluster, and `pistage dev` starts one that keeps running.
The steps run without containers.
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from pistage.cli.root import execute
from pistage.config.addresses import DEFAULT_PORT
from tests.support.ports import no_registry

DEMO = """
name: Demo
uses:
  first:
    - {image: alpine, name: say, run: "echo hello; echo oops >&2"}
  second:
    needs: [first]
    steps:
      - {image: alpine, name: say, run: "printf 'no newline'"}
"""
HELD = "name: Held\nimage: alpine\nretry: 0\nrun: while [ ! -e {gate} ]; do sleep 0.05; done; echo through\n"


class Shell:
    """Runs `pistage` as a user would, in a temporary home directory."""

    def __init__(self, home: Path, capture: pytest.CaptureFixture[bytes]) -> None:
        self.home, self._capture = home, capture
        clean = {
            name: value for name, value in os.environ.items() if not name.startswith(("PISTAGE_", "XDG_", "DOCKER"))
        }
        self.env = clean | no_registry() | {"HOME": str(home), "TERM": "dumb", "DOCKER_HOST": f"unix://{home}/no.sock"}
        self.started: list[subprocess.Popen[bytes]] = []

    def __call__(self, *argv: str, code: int = 0) -> subprocess.CompletedProcess[bytes]:
        done = subprocess.run(
            [sys.executable, "-m", "pistage", *argv],
            env=self.env,
            cwd=self.home,
            capture_output=True,
            timeout=240,
            check=False,
        )
        assert done.returncode == code, done.stderr.decode()
        return done

    def inside(self, *argv: str, code: int = 0) -> subprocess.CompletedProcess[bytes]:
        """Run a command in this process. Use it for commands that only set up a test or inspect its result."""
        with mock.patch.dict(os.environ, self.env, clear=True), contextlib.chdir(self.home):
            done = subprocess.CompletedProcess(argv, execute(argv), *self._capture.readouterr())
        assert done.returncode == code, done.stderr.decode()
        return done

    def start(self, *argv: str) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(
            [sys.executable, "-m", "pistage", *argv],
            env=self.env,
            cwd=self.home,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            bufsize=0,  # `communicate` would lose what a readline before it has buffered
        )
        self.started.append(process)
        return process

    def file(self, name: str, text: str) -> str:
        (self.home / name).write_text(text)
        return name

    def held(self, name: str = "held.yaml") -> str:
        """Write a pipeline file whose step waits until the file `gate` exists."""
        return self.file(name, HELD.format(gate=self.home / "gate"))

    def open_gate(self) -> None:
        (self.home / "gate").touch()


@pytest.fixture
def shell(tmp_path: Path, capsysbinary: pytest.CaptureFixture[bytes]) -> Iterator[Shell]:
    made = Shell(tmp_path, capsysbinary)
    yield made
    for process in made.started:
        process.kill()
        process.communicate()


def wait_for(process: subprocess.Popen[bytes], text: str) -> str:
    """Read stderr up to the line that contains `text`, and return everything read."""
    assert process.stderr is not None
    read = ""
    while text not in read:
        line = process.stderr.readline().decode()
        assert line, f"ended before {text!r}: {read}"
        read += line
    return read


def test_local_run_needs_no_setup_and_can_be_inspected_afterwards(shell: Shell) -> None:
    done = shell("run", "--runtime", "host", shell.file("demo.yaml", DEMO))
    assert sorted(done.stdout.decode().splitlines()) == [
        "first/say | hello",
        "first/say | oops",
        "second/say | no newline",
    ]
    assert b"images are NOT used" in done.stderr and done.stderr.count(b"note: ") == 1
    assert b"run Demo#1: succeeded" in done.stderr
    runs = json.loads(shell("ps", "-o", "json").stdout)
    assert [(run["name"], run["number"], run["state"]) for run in runs] == [("Demo", 1, "succeeded")]
    assert shell("logs", "Demo#1/second").stdout == b"no newline"
    assert shell.inside("logs", "Demo#1/first/say", "--stream", "stderr").stdout == b"oops\n"
    assert b"say [alpine]" in shell.inside("show", runs[0]["id"][:6]).stdout
    assert shell.inside("logs", "Demo#2", code=5).stdout == b""


def test_failed_run_exits_1_and_invalid_pipeline_exits_2(shell: Shell) -> None:
    failing = shell.file("failing.yaml", "name: F\nretry: 0\nrun: exit 7\n")
    done = shell("run", "--runtime", "host", failing, code=1)
    assert b"7" in done.stderr
    wrong = shell.file("wrong.yaml", "name: F\nuses:\n  main:\n    - dep: Nothing\n")
    done = shell.inside("run", "--runtime", "host", wrong, code=2)
    assert b"wrong.yaml:4:" in done.stderr
    assert b"Nothing" in done.stderr
    assert shell.inside("run", "missing.yaml", code=5).stdout == b""


def test_a_second_run_joins_the_cluster_of_the_first(shell: Shell) -> None:
    first = shell.start("run", "--runtime", "host", shell.held())
    wait_for(first, "step main")
    second = shell.start("run", shell.held("other.yaml"))
    wait_for(second, "run Held#2")
    assert b"Held#2" in shell("ps").stdout
    shell.open_gate()
    for process in (first, second):
        assert b"through" in process.communicate(timeout=240)[0]
        assert process.returncode == 0
    assert shell.inside("ps", "-o", "name").stdout.count(b"\n") == 2


GATED = "name: Gated\napprove: {message: Go?, inputs: {to: }}\nrun: echo to $APPROVAL_TO\n"


def test_run_waiting_for_approval_prints_the_approve_command(shell: Shell) -> None:
    run = shell.start("run", "--runtime", "host", shell.file("gated.yaml", GATED))
    command = "pistage approve 'Gated#1/main'"
    assert "Go?" in wait_for(run, command)
    assert b"waits for an approval of main" in shell("ps").stdout
    assert command in shell("why", "Gated#1").stdout.decode()
    assert b"Gated#1/main" in shell("approve").stdout
    shell("approve", "Gated#1", "--with", "to=prod", "--comment", "fine")
    out, err = run.communicate(timeout=240)
    assert (run.returncode, out, b"approved by a user with the cluster token: fine" in err) == (0, b"to prod\n", True)
    assert b"with to = prod" in shell.inside("show", "Gated#1").stdout


def test_abandoned_run_waiting_for_approval_blocks_no_other_run(shell: Shell) -> None:
    left = shell.start("run", "--wait", "--runtime", "host", shell.file("gated.yaml", GATED))
    wait_for(left, "pistage approve")
    left.kill()
    left.wait()
    done = shell("run", "--runtime", "host", shell.file("demo.yaml", DEMO))
    assert b"Gated#1 waits for an approval of main" in done.stderr
    assert b"Gated#1/main is rejected" in shell.inside("approve", "Gated#1/main", "--reject").stderr


def test_run_that_this_machine_cannot_schedule_exits_6(shell: Shell) -> None:
    shell.file("gpu.yaml", "name: Gpu\nimage: alpine\nrun: 'true'\nagent: gpu=true\n")
    done = shell("run", "--runtime", "host", "gpu.yaml", code=6)
    assert b"task main: waits: " in done.stderr and b"label gpu=true is missing" in done.stderr
    assert json.loads(shell.inside("show", "Gpu#1", "-o", "json").stdout)["state"] == "cancelled"


def test_explicit_docker_runtime_without_an_engine_fails_immediately(shell: Shell) -> None:
    done = shell("run", "--runtime", "docker", shell.file("demo.yaml", DEMO), code=7)
    assert b"error: --runtime docker: no engine answers at unix:///" in done.stderr
    assert b"queued" not in done.stderr


def test_plan_finds_the_actions_that_run_would_find(shell: Shell) -> None:
    shell.file("own.yaml", "name: Own\nimage: a\nrun: echo own\n")
    shell.file("user.yaml", "name: User\nuses: {main: [{dep: Own}]}\n")
    shell.inside("plan", "user.yaml", code=2)
    shell.inside("run", "--runtime", "host", "own.yaml")
    shell.inside("action", "put", "own.yaml")
    assert b"$ echo own" in shell.inside("plan", "user.yaml").stdout
    shell.inside("plan", "user.yaml", "--actions", ".")


def test_an_interrupted_embedded_run_is_cancelled(shell: Shell) -> None:
    run = shell.start("run", "--runtime", "host", shell.held())
    wait_for(run, "step main")
    run.send_signal(signal.SIGINT)
    _, err = run.communicate(timeout=240)
    assert run.returncode == 130
    assert b"cancelling Held#1" in err
    assert json.loads(shell.inside("show", "Held#1", "-o", "json").stdout)["state"] == "cancelled"


def test_run_of_a_killed_cluster_is_taken_over_by_the_next_cluster(shell: Shell) -> None:
    run = shell.start("run", "--runtime", "host", shell.held())
    wait_for(run, "step main")
    run.kill()
    run.wait()
    assert json.loads(shell.inside("ps", "-o", "json").stdout)[0]["state"] == "running"
    shell.open_gate()
    quick = shell.file("quick.yaml", "name: Quick\nimage: a\nrun: echo quick\n")
    assert shell("run", "--runtime", "host", quick).stdout == b"quick\n"
    assert {run["state"] for run in json.loads(shell.inside("ps", "-o", "json").stdout)} <= {"succeeded", "lost"}


def test_closed_pipe_exits_141_without_a_bug_report(shell: Shell) -> None:
    shell.inside("run", "--runtime", "host", shell.file("seq.yaml", "name: Seq\nimage: a\nrun: seq 300000\n"))
    logs = shell.start("logs", "Seq#1")
    assert logs.stdout is not None
    assert logs.stdout.readline() == b"1\n"
    logs.stdout.close()
    logs.stdout = None
    _, err = logs.communicate(timeout=240)
    assert logs.returncode == 141
    assert b"bug of Pistage" not in err


def test_other_commands_find_a_running_dev_cluster(shell: Shell) -> None:
    shell.env["PISTAGE_LISTEN"] = "127.0.0.1:0"  # the usual port may be taken here
    dev = shell.start("dev", "--runtime", "host")
    link = wait_for(dev, "/login#").split("open ")[-1].split("/login#")
    assert link[0].startswith("http://127.0.0.1:") and f":{DEFAULT_PORT}" not in link[0]
    assert shell("open").stdout.decode().startswith(f"{link[0]}/login#")
    detached = shell("run", "--detach", shell.held())
    watch = shell.start("watch", detached.stdout.decode().strip())
    wait_for(watch, "step main")
    shell("wait", "Held#1", "--timeout", "0.1", code=8)
    shell.open_gate()
    assert shell("wait", "Held#1").stdout == b"Held#1 succeeded\n"
    assert watch.communicate(timeout=240)[0] == b"through\n"
    second = shell("dev", code=2)
    assert b"is in use" in second.stderr
    doctor = json.loads(
        subprocess.run(
            [sys.executable, "-m", "pistage", "doctor", "-o", "json"], env=shell.env, capture_output=True, check=False
        ).stdout
    )
    assert {"server": "fine"}.items() <= {check["name"]: check["verdict"] for check in doctor}.items()
    dev.send_signal(signal.SIGTERM)
    assert dev.communicate(timeout=240)
    assert dev.returncode == 0
    assert not (shell.home / ".local/share/pistage/endpoint.json").exists()


@pytest.mark.sandbox
def test_mount_permission_lasts_only_until_dev_stops(shell: Shell) -> None:
    (shell.home / "mine").mkdir()
    (shell.home / "mine" / "note").write_text("seen")
    text = "name: Look\nretry: 0\nrun: cat /mine/note\n"
    words = "run", shell.file("look.yaml", text), "--mount", f"{shell.home}/mine:/mine:ro"
    fixed = shell.file("fixed.yaml", f"{text}volumes: ['{shell.home}/mine:/mine:ro']\n")
    for _ in range(2):
        dev = shell.start("dev", "--runtime", "sandbox", "--listen", "127.0.0.1:0")
        wait_for(dev, "everything else")
        assert b"may not be mounted" in shell("run", fixed, code=1).stderr
        assert b"seen" in shell(*words).stdout
        dev.send_signal(signal.SIGTERM)
        dev.communicate(timeout=240)


def test_run_that_asks_for_isolation_is_refused_by_a_local_cluster_on_the_host(shell: Shell) -> None:
    dev = shell.start("dev", "--runtime", "host", "--listen", "127.0.0.1:0")
    wait_for(dev, "everything else")
    file = shell.file("mark.yaml", f"name: Mark\nrun: echo ran >>{shell.home}/mark\n")
    shell("run", "--runtime", "host", file)
    script = shell.file("mark.sh", f"echo ran >>{shell.home}/mark\n")
    for verb, runtime, target in (("run", "sandbox", file), ("retry", "docker", "Mark#1"), ("script", "oci", script)):
        assert b"would run the steps on host" in shell(verb, "--runtime", runtime, target, code=2).stderr
    assert (shell.home / "mark").read_text() == "ran\n"


@pytest.mark.sandbox
def test_sandbox_that_nobody_asked_for_runs_only_files_without_an_image(shell: Shell) -> None:
    plain = shell.file("plain.yaml", "name: Plain\nrun: echo ran\n")
    tasks = "{first: {run: echo ran}, then: {needs: first, image: alpine, run: echo ran}}"
    with_image = shell.file("image.yaml", f"name: Image\ntasks: {tasks}\n")
    refused = shell("run", with_image, code=2)
    assert (refused.stdout, b"task 'then' needs the image alpine" in refused.stderr) == (b"", True)
    assert b"pass --runtime sandbox" in refused.stderr
    assert shell("run", "--runtime", "sandbox", with_image).stdout.count(b"| ran") == 2
    wait_for(shell.start("dev", "--listen", "127.0.0.1:0"), "everything else")
    assert shell.inside("run", plain).stdout == b"ran\n"
    assert b"restart pistage dev with --runtime sandbox" in shell.inside("run", with_image, code=2).stderr
    assert b"would run the steps on sandbox" in shell.inside("run", "--runtime", "docker", plain, code=2).stderr


def test_dev_lease_is_long_enough_to_survive_a_suspend(shell: Shell) -> None:
    dev = shell.start("dev", "--runtime", "host", "--listen", "127.0.0.1:0")
    wait_for(dev, "everything else")
    detached = shell("run", "--detach", shell.held())
    watch = shell.start("watch", detached.stdout.decode().strip())
    wait_for(watch, "step main")
    lease = json.loads((shell.home / ".local/share/pistage/agent/lease").read_text())
    assert lease["length_s"] >= 86400, "a night"
    shell.open_gate()
    assert shell("wait", "Held#1").stdout == b"Held#1 succeeded\n"


def test_missing_or_wrong_token_exits_4(shell: Shell) -> None:
    dev = shell.start("dev", "--runtime", "host", "--listen", "127.0.0.1:0", "--token", "right")
    url = wait_for(dev, "everything else").split("pistage dev: ")[1].split(",")[0]
    assert shell("ps", "--server", url, "--token", "right").returncode == 0
    for argv in ([], ["--token", "wrong"]):
        shell("ps", "--server", url, *argv, code=4)


def test_followed_logs_are_exact_across_a_master_restart(shell: Shell) -> None:
    """The master gets SIGKILL mid-stream. One CLI process prints the lines from before and after exactly once."""
    token = shell.file("token", "a token")
    master_argv = ["serve", "--role", "master", "--token-file", token, "--data-dir", "m"]
    master = shell.start(*master_argv, "--listen", "127.0.0.1:0")
    url = wait_for(master, "master listens").split("url=")[1].split()[0]
    agent = shell.start(
        "serve",
        "--role",
        "agent",
        "--masters",
        url,
        "--token-file",
        token,
        "--data-dir",
        "a",
        "--runtime",
        "host",
        "--allow-host-runtime",
        "--ignore-images",
    )
    assert agent.stderr is not None
    script = "i=0; while [ $i -lt 300 ]; do echo line $i; i=$((i+1)); sleep 0.01; done; cat /dev/null"
    definition = shell.file("count.yaml", f"name: Count\nimage: alpine\nretry: 0\nrun: {script}\n")
    remote = ["--server", url, "--token-file", token]
    refused = shell.inside("run", "--runtime", "docker", *remote, definition, code=2)
    assert b"a server is configured, and would run the steps on host" in refused.stderr
    shell("run", "--detach", *remote, definition)
    logs = shell.start("logs", "-f", "Count#1", *remote)
    assert logs.stdout is not None
    head = b"".join(logs.stdout.readline() for _ in range(20))
    master.kill()
    master.wait()
    again = shell.start(*master_argv, "--listen", url.removeprefix("http://"))
    wait_for(again, "master listens")
    printed = head + logs.communicate(timeout=240)[0]
    expected = b"".join(b"line %d\n" % number for number in range(300))
    assert printed == expected
    assert shell("wait", "Count#1", *remote).returncode == 0
    for process in (agent, again):
        process.send_signal(signal.SIGTERM)
        process.communicate(timeout=240)
        assert process.returncode == 0


def test_dev_demo_prints_its_logs_from_the_first_line_and_exits(shell: Shell) -> None:
    dev = shell.start("dev", "--demo", "--exit", "--runtime", "host", "--listen", "127.0.0.1:0")
    assert dev.stdout is not None
    assert b"hello" in dev.stdout.readline()
    dev.communicate(timeout=240)
    assert dev.returncode == 0


def test_run_that_joined_an_interrupted_cluster_explains_how_to_resume(shell: Shell) -> None:
    first = shell.start("run", "--runtime", "host", shell.held())
    wait_for(first, "step main")
    second = shell.start("run", shell.held("other.yaml"))
    wait_for(second, "step main")
    first.send_signal(signal.SIGINT)
    _, err = second.communicate(timeout=120)
    assert second.returncode == 7
    assert b"exited before the run finished" in err
    assert b"pistage watch 'Held#2'" in err
    assert first.wait(120) == 130
    assert json.loads(shell.inside("ps", "--limit", "1", "-o", "json").stdout)[0]["state"] == "running"


def test_full_disk_on_stdout_is_not_reported_as_a_bug(shell: Shell) -> None:
    shell.inside("run", "--runtime", "host", shell.file("demo.yaml", DEMO))
    with Path("/dev/full").open("wb") as full:
        done = subprocess.run(
            [sys.executable, "-m", "pistage", "ps"],
            env=shell.env,
            stdout=full,
            stderr=subprocess.PIPE,
            timeout=240,
            check=False,
        )
    assert b"error: cannot write the output: No space left on device" in done.stderr
    assert b"Traceback" not in done.stderr
    assert done.returncode not in {0, 70}


@pytest.mark.parametrize("has_dev", [False, True])
def test_given_credential_is_used_for_a_local_cluster(shell: Shell, has_dev: bool) -> None:
    if has_dev:
        wait_for(shell.start("dev", "--runtime", "host", "--listen", "127.0.0.1:0"), "the token is in")
    else:
        shell.inside("action", "put", shell.file("demo.yaml", DEMO))  # creates the cluster
    shell.inside("user", "add", "bob", "--service")
    token = shell.inside("token", "create", "--user", "bob").stdout.decode().strip()
    bob = ("--token-file", shell.file("bob", token))
    assert b"bob" in shell.inside("whoami", *bob).stdout
    shell.inside("user", "add", "eve", "--service", *bob, code=4)
    shell.inside("ps", "--token", "wrong", code=4)
    (shell.home / ".config/pistage").mkdir(parents=True, exist_ok=True)
    shell.file(".config/pistage/client.yaml", "token: of-a-server\n")
    assert b"bob" not in shell.inside("whoami").stdout
    assert b"bob" in shell.inside("whoami", *bob).stdout
    shell.env["PISTAGE_TOKEN"] = token
    assert b"bob" in shell.inside("whoami").stdout
