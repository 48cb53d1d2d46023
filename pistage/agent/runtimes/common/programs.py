"""Programs: a script as files and a command, on any runtime, and the command that installs its requirements.

The script's text and its input become files, so that neither is limited by the length of a command line. The command is
the interpreter's, the file and the arguments; no shell interprets them. File names are ours.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import io
import json
import re
import tarfile
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from urllib.parse import urlsplit

from pistage.agent.runtimes.common.contract import ExecutionError, Exit, Sink, StepCommand
from pistage.agent.runtimes.common.output_tail import OutputTail
from pistage.config.services import AgentConfig, Interpreter
from pistage.core import limits
from pistage.core.plans.languages import Installer
from pistage.core.plans.plan import FailureClass, Program
from pistage.core.values.text import end_of
from pistage.value import replace

#: Paths that a script sees if it has a root directory of its own.
ROOT = "/pistage"
PACKAGES = f"{ROOT}/packages"
INDEX = f"{ROOT}/index"
_STDIN = "stdin"
_TAIL_LINES = 6
_TAIL_CHARS = 1_200
_TARBALL = re.compile(r"(?P<name>.+?)-(?P<version>\d[0-9A-Za-z.+-]*)\.tgz")


def files_of(program: Program) -> dict[str, bytes]:
    """The files of the program's directory, by name."""
    files = {f"script{program.ending}": program.text.encode()}
    return files | ({_STDIN: base64.b64decode(program.stdin)} if program.stdin else {})


def words_of(program: Program, command: Sequence[str], directory: str) -> list[str]:
    """The command that runs the files of `files_of` from `directory`, with `input_of` as standard input."""
    return [*command, f"{directory}/script{program.ending}", *program.args]


def input_of(program: Program, directory: str) -> str:
    """The file for standard input; "" for none."""
    return f"{directory}/{_STDIN}" if program.stdin else ""


def variables_of(program: Program, env: Mapping[str, str], packages: str) -> dict[str, str]:
    """The environment with the path to the requirements in the directory `packages`, if there are any."""
    if not program.requirements or program.installer is not Installer.PIP:
        return dict(env)
    return {**env, "PYTHONPATH": f"{packages}:{env['PYTHONPATH']}" if env.get("PYTHONPATH") else packages}


def links_of(program: Program, packages: str) -> dict[str, str]:
    """The symbolic links in the program's directory: Node looks for modules beside the script."""
    has_modules = bool(program.requirements) and program.installer is Installer.NPM
    return {"node_modules": f"{packages}/node_modules"} if has_modules else {}


def directory_of(command: StepCommand, program: Program) -> str:
    """The program's directory in a container; ExecutionError `refused` if no image is known to run it."""
    if not program.command:
        reason = f"no image is known for the language {program.language}, so this agent, which runs images, cannot"
        raise ExecutionError(FailureClass.REFUSED, reason)
    return f"{ROOT}/{command.key}"


def in_container(command: StepCommand, program: Program, packages: str) -> StepCommand:
    """The command with words in place of its program, whose files the caller puts into `directory_of`."""
    directory = directory_of(command, program)
    words = words_of(program, program.command, directory)
    return replace(
        command,
        program=None,
        entrypoint=tuple(words[:1]),
        command=tuple(words[1:]),
        env=variables_of(program, command.env, packages),
        input=input_of(program, directory),
    )


def archive_of(program: Program, directory: str, packages: str) -> bytes:
    """A tar of the program's directory, to unpack at the root: readable by all, writable by root."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w", format=tarfile.PAX_FORMAT) as tar:
        parts = directory.strip("/").split("/")
        for count in range(1, len(parts) + 1):
            tar.addfile(_member("/".join(parts[:count]), tarfile.DIRTYPE, 0o755))
        for name, content in files_of(program).items():
            member = _member(f"{directory.strip('/')}/{name}", tarfile.REGTYPE, 0o644)
            member.size = len(content)
            tar.addfile(member, io.BytesIO(content))
        for name, target in links_of(program, packages).items():
            member = _member(f"{directory.strip('/')}/{name}", tarfile.SYMTYPE, 0o777)
            member.linkname = target
            tar.addfile(member)
    return packed.getvalue()


def _member(name: str, kind: bytes, mode: int) -> tarfile.TarInfo:
    member = tarfile.TarInfo(name)
    member.type, member.mode = kind, mode
    return member


# --- requirements ------------------------------------------------------------------------------------------


def source_of(settings: AgentConfig, program: Program) -> Interpreter:
    """The configuration of the language, including where its requirements come from."""
    return settings.languages.get(program.language) or Interpreter()


def packages_key(program: Program, where: Sequence[str], source: Interpreter) -> str:
    """A key for a set of packages, from everything that affects it. `where` identifies the image or interpreter."""
    parts = [program.installer, *where, str(source.packages or ""), source.index or "", *sorted(program.requirements)]
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:32]


def install_words(
    program: Program, command: Sequence[str], source: Interpreter, *, packages: str, index: str
) -> list[str]:
    """The command that installs the requirements into `packages`; `index` is the path of `source.packages` there.

    ExecutionError if the configured directory lacks one of them.
    """
    match program.installer:
        case Installer.PIP:
            words = [*command, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-input"]
            words += ["--no-cache-dir", "--target", packages]
            if source.packages is not None:
                words += ["--no-index", "--find-links", index]
            elif source.index:
                words += ["--index-url", source.index, *_trusted(source.index)]
            return [*words, "--", *program.requirements]
        case Installer.NPM:
            words = ["npm", "install", "--no-save", "--no-fund", "--no-audit", "--no-update-notifier"]
            words += ["--loglevel=error", "--cache", "/tmp/npm", "--prefix", packages]
            if source.packages is not None:
                names = [tarball_of(source.packages, one) for one in program.requirements]
                return [*words, "--offline", "--", *(f"{index}/{name}" for name in names)]
            words += ["--registry", source.index] if source.index else []
            return [*words, "--", *program.requirements]
        case None:
            raise ExecutionError(FailureClass.REFUSED, f"nothing installs requirements of {program.language}")


def _trusted(index: str) -> list[str]:
    """The option for an index without TLS, which pip otherwise ignores silently."""
    parts = urlsplit(index)
    return ["--trusted-host", parts.netloc.rpartition("@")[2]] if parts.scheme == "http" else []


def tarball_of(directory: Path, requirement: str) -> str:
    """The file made by `npm pack` for `name` (the newest version) or `name@version`; npm itself would need a registry.

    ExecutionError if there is none.
    """
    at = requirement.find("@", 1)
    name, wanted = (requirement, "") if at < 0 else (requirement[:at], requirement[at + 1 :])
    flat = name.removeprefix("@").replace("/", "-")
    try:
        found = [match for file in directory.iterdir() if (match := _TARBALL.fullmatch(file.name))]
    except OSError as error:
        raise unreadable(directory, error) from None
    fitting = [match for match in found if match["name"] == flat and wanted in ("", match["version"])]
    if not fitting:
        raise ExecutionError(
            FailureClass.FAILURE,
            f"its requirements could not be installed: the agent's directory of packages has no {flat}-"
            f"{wanted or '<version>'}.tgz, and only names and exact versions are supported there",
        )
    return max(fitting, key=lambda match: _release(match["version"])).string


def _release(version: str) -> tuple[tuple[int, ...], bool, str]:
    number, dash, rest = version.partition("-")
    return tuple(int(part) for part in re.findall(r"\d+", number)), not dash, rest


def unreadable(directory: Path, error: OSError) -> ExecutionError:
    """The error for a configured directory of packages that cannot be read."""
    reason = f"the agent's directory of packages {directory} cannot be read: {error.strerror}"
    return ExecutionError(FailureClass.FAILURE, reason)


async def install(
    program: Program, run: Callable[[Sink], Awaitable[Exit]], *, stop: Callable[[], Awaitable[None]] | None = None
) -> None:
    """Wait for the installer that `run` follows. ExecutionError if it fails, or is too slow: then `stop` is called."""
    said = OutputTail()
    try:
        async with asyncio.timeout(limits.PACKAGES_TIMEOUT_S):
            ended = await run(said)
    except TimeoutError:
        if stop is not None:
            await stop()
        reason = f"its requirements were not installed within {limits.PACKAGES_TIMEOUT_S:g} s"
        raise ExecutionError(FailureClass.FAILURE, reason) from None
    if ended.code != 0:
        raise failed_install(program, ended.code, said.text)


def failed_install(program: Program, exit_code: int, output: bytes) -> ExecutionError:
    """The error for a failed installation, with the installer's last output."""
    lines = [line.rstrip() for line in output.decode("utf-8", "replace").splitlines() if line.strip()]
    said = end_of("\n".join(lines[-_TAIL_LINES:]), _TAIL_CHARS)
    reason = f"its requirements could not be installed ({program.installer} ended with exit code {exit_code}): {said}"
    return ExecutionError(FailureClass.FAILURE, reason)
