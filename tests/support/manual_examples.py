"""The examples on a page of the manual, and a simulated reader who follows them."""

import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from tests.support.paths import ROOT
from tests.support.ports import no_registry

_BLOCK = re.compile(
    r"(?:<!-- (?P<said>[^\n]*) -->\n)?^(?P<indent> *)```(?P<language>\w+)\n(?P<text>.*?)^(?P=indent)```$",
    re.MULTILINE | re.DOTALL,
)
_PICTURE = re.compile(r" *[╭│╰▼✓]")
_SECTION = re.compile(r"^## (.+)$", re.MULTILINE)
_END_OF_BLOCK = "--- end of the block ---"
_FILE = re.compile(r"# (\S+\.\w+)\n")

#: The manual tells a reader without an engine to add this option to local runs.
_WITHOUT_CONTAINERS = """case "$DOCKER_HOST ${PISTAGE_SERVER:-none} $*" in
  *--runtime* | *--remote*) ;;
  *"/no-engine.sock none run"*) set -- "$@" --runtime sandbox ;;
esac
"""


@dataclass(frozen=True, slots=True)
class Example:
    """A fenced code block with its location, the comment before it and the output shown after it."""

    at: str
    language: str
    text: str
    section: str
    said: str = ""
    printed: str = ""

    @property
    def file(self) -> str | None:
        """Return the file name under which a reader saves the example, if it has one."""
        found = _FILE.match(self.text)
        return found[1] if found else None

    @property
    def is_of_repository(self) -> bool:
        """Return whether the example is a file in `.pistage/`, which is planned for a commit."""
        return re.search(r"(?m)^(?:on:|# \.pistage/)", self.text) is not None

    @property
    def may_run(self) -> bool:
        """Return whether tests may run the pipeline. They never run a pipeline with a URL or a notification channel."""
        is_planned_only = self.said.startswith("planned only") or self.is_of_repository
        return not is_planned_only and not re.search(r"://|notify:|/tmp/", self.text)


def examples_of(page: str) -> Iterator[Example]:
    path = ROOT / "README.md" if page == "README" else ROOT / f"docs/{page}.md"
    text = path.read_text(encoding="utf-8")
    blocks = list(_BLOCK.finditer(text))
    for block, behind in pairwise([*blocks, None]):
        assert block is not None
        is_printed = (
            behind is not None and behind["language"] == "text" and not text[block.end() : behind.start()].strip()
        )
        yield Example(
            at=f"{path.name}:{text.count(chr(10), 0, block.start('text'))}",
            language=block["language"],
            text=re.sub(f"(?m)^{block['indent']}", "", block["text"]),
            section=["", *_SECTION.findall(text, 0, block.start())][-1],
            said=block["said"] or "",
            printed=behind["text"] if behind is not None and is_printed else "",
        )


def assert_printed(example: Example, output: str) -> None:
    """Assert that the output has each line that the manual shows, ignoring durations and diagrams of runs."""
    lines = set(map(without_times, output.splitlines()))
    for line in example.printed.splitlines():
        if not _PICTURE.match(line):
            assert without_times(line) in lines, f"{example.at}: {line!r} is not in\n{output}"


def without_times(line: str) -> str:
    return re.sub(r"\b\d+(\.\d+)?s\b|(?<= on )\S+(?=:)", "…", line.rstrip())


class Reader:
    """A simulated reader of the manual, who saves a section's files and types its commands in a temporary home
    directory. `prefix` precedes each command, for example to enter a namespace.
    """

    def __init__(self, home: Path, *, runtime: str = "sandbox", prefix: Sequence[str] = ()) -> None:
        self._runtime, self._prefix = runtime, prefix
        self.home = self.directory = home
        (home / "bin").mkdir()
        options = _WITHOUT_CONTAINERS if runtime == "sandbox" else ""
        write_script(home / "bin/pistage", f'{options}exec "{sys.executable}" -m pistage "$@"')
        (home / ".gitconfig").write_text("[user]\nname = Ann\nemail = ann@example.org\n")
        kept = {
            name: value for name, value in os.environ.items() if not name.startswith(("PISTAGE_", "XDG_", "DOCKER"))
        }
        self.env = kept | {"HOME": str(home), "TERM": "dumb", "PATH": f"{home}/bin:{os.environ['PATH']}"}
        self.env |= no_registry() | {"DOCKER_HOST": f"unix://{home}/no-engine.sock"}
        # Replacements for the manual's ports and addresses.
        self.here = {"8080": str(a_free_port())}
        self.started: list[subprocess.Popen[str]] = []

    def follow(self, example: Example) -> None:
        text = self._localized(example.text)
        if example.file:
            (self.directory / example.file).write_text(text, encoding="utf-8")
        elif example.language == "sh" and not example.said.startswith("needs "):
            printed = ""
            for typed in re.split(r"^(.*pistage dev.*|.* &)\n", text, flags=re.MULTILINE):
                if re.search(r"pistage dev| &$", typed):
                    self._start(typed)
                elif typed:
                    printed += self.type(typed)
            assert_printed(example, printed)

    def follow_in_one_shell(self, examples: Sequence[Example]) -> str:
        """Save the files and type the commands in one Bash, which keeps its variables and jobs. Return its output.

        Every command must succeed, and every block must print what the manual shows.
        """
        typed = [example for example in examples if example.file or example.language == "sh"]
        blocks = [f"cat >{one.file} <<'EOF'\n{one.text}EOF\n" if one.file else one.text for one in typed]
        script = self._localized(f"echo '{_END_OF_BLOCK}'\n".join(blocks))
        log = self.home / "shell.log"  # a pipe would stay open while a background job lives
        with log.open("wb") as file:
            command = [*self._prefix, "bash", "-ec", script]
            shell = subprocess.Popen(
                command, env=self.env, cwd=self.directory, stdout=file, stderr=file, start_new_session=True
            )
        try:
            shell.wait()
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
            shell.wait()
        output = log.read_text(encoding="utf-8")
        assert shell.returncode == 0, output
        outputs = output.split(_END_OF_BLOCK)
        for example, printed in zip(typed, outputs, strict=True):
            assert_printed(example, printed)
        return "".join(outputs)

    def type(self, text: str) -> str:
        """Run shell commands, and return their output."""
        command = [*self._prefix, "sh", "-c", f'{text}\npwd >"$HOME/.directory"']
        done = subprocess.run(command, env=self.env, cwd=self.directory, capture_output=True, text=True, check=False)
        self.directory = Path((self.home / ".directory").read_text(encoding="utf-8").strip())
        return done.stdout + done.stderr

    def _localized(self, text: str) -> str:
        for there, here in self.here.items():
            text = text.replace(there, here)
        return text

    def _start(self, line: str) -> None:
        """Start a cluster or a server in the background, and wait until it is ready."""
        words = shlex.split(line.removesuffix("&"), comments=True)
        is_cluster = "pistage" in words
        words += ["--listen", "127.0.0.1:0", "--runtime", self._runtime] if is_cluster else []
        process = subprocess.Popen(
            [*self._prefix, "env", *words], env=self.env, cwd=self.home, stderr=subprocess.PIPE, text=True
        )
        self.started.append(process)
        assert process.stderr is not None
        if is_cluster:
            url = re.search(r"http://127.0.0.1:(\d+)", process.stderr.readline())
            assert url is not None
            self.here["8470"] = url[1]
        else:
            while not is_open(int(self.here["8080"])):
                assert process.poll() is None

    def leave(self) -> None:
        for process in self.started:
            process.terminate()
        for process in self.started:
            process.communicate()


def write_script(path: Path, commands: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{commands}\n")
    path.chmod(0o755)


def a_free_port() -> int:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return int(free.getsockname()[1])


def is_open(port: int) -> bool:
    with socket.socket() as one:
        return one.connect_ex(("127.0.0.1", port)) == 0
