"""Converts a script ("program" in identifiers) to files and a command, and installs its requirements.

The script's source and its stdin are passed as files, so the command line length does not limit them. The command
consists of the interpreter, the script file and the arguments, and no shell interprets it. Pistage chooses the file
names.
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

from pistage.agent.runtimes.common.contract import CA_BUNDLE, ExecutionError, Exit, Sink, StepCommand
from pistage.agent.runtimes.common.output_tail import OutputTail
from pistage.config.services import AgentConfig, Interpreter
from pistage.core import limits
from pistage.core.plans.languages import Installer
from pistage.core.plans.plan import FailureClass, Program
from pistage.core.values.text import end_of
from pistage.value import replace

#: The paths that a script sees in a container or sandbox.
ROOT = "/pistage"
PACKAGES = f"{ROOT}/packages"
INDEX = f"{ROOT}/index"
_STDIN = "stdin"
_TAIL_LINES = 6
_TAIL_CHARS = 1_200
#: The name of a file from `npm pack`, such as `left-pad-1.3.0.tgz`. `@scope/name` becomes `scope-name` there.
_TARBALL = re.compile(r"(?P<name>.+?)-(?P<version>\d[0-9A-Za-z.+-]*)\.tgz")


def files_of(program: Program) -> dict[str, bytes]:
    """Return the files that must be written to run a script step, as a map from name to contents.

    These are the script's source code and, if the script has input, a file with its stdin.
    """
    files = {f"script{program.ending}": program.text.encode()}
    return files | ({_STDIN: base64.b64decode(program.stdin)} if program.stdin else {})


def script_command(program: Program, command: Sequence[str], directory: str) -> list[str]:
    """Return the command line that runs a script step, whose files are in `directory`.

    `command` is the interpreter's command line. The caller must connect stdin to the file that `input_of` returns.
    """
    return [*command, f"{directory}/script{program.ending}", *program.args]


def input_of(program: Program, directory: str) -> str:
    """Return the path of the script's stdin file, or "" if it has none."""
    return f"{directory}/{_STDIN}" if program.stdin else ""


def variables_of(program: Program, env: Mapping[str, str], packages: str) -> dict[str, str]:
    """Return the environment variables for a script, so that the script can import its packages.

    If the script has pip requirements, the directory `packages` is prepended to PYTHONPATH. Otherwise the result is a
    copy of `env`.
    """
    if not program.requirements or program.installer is not Installer.PIP:
        return dict(env)
    return {**env, "PYTHONPATH": f"{packages}:{env['PYTHONPATH']}" if env.get("PYTHONPATH") else packages}


def links_of(program: Program, packages: str) -> dict[str, str]:
    """Return the symbolic links for the script's directory. Node.js expects `node_modules` next to the script."""
    has_modules = bool(program.requirements) and program.installer is Installer.NPM
    return {"node_modules": f"{packages}/node_modules"} if has_modules else {}


def directory_of(command: StepCommand, program: Program) -> str:
    """Return the directory in a container that holds the files of a script step.

    Raises ExecutionError `refused` if no container image is known for the script's language.
    """
    if not program.command:
        reason = f"no image is known for the language {program.language}, and this agent only runs containers"
        raise ExecutionError(FailureClass.REFUSED, reason)
    return f"{ROOT}/{command.key}"


def in_container(command: StepCommand, program: Program, packages: str) -> StepCommand:
    """Convert a script step's `command` into an ordinary command that runs the script's interpreter in a container.

    The caller must copy the script's files into the container, at the path that `directory_of` returns.
    """
    directory = directory_of(command, program)
    words = script_command(program, program.command, directory)
    return replace(
        command,
        program=None,
        entrypoint=tuple(words[:1]),
        command=tuple(words[1:]),
        env=variables_of(program, command.env, packages),
        input=input_of(program, directory),
    )


def archive_of(program: Program, directory: str, packages: str) -> bytes:
    """Build a tar archive of the script's directory, to unpack at `/`.

    All users can read it, and only root can write.
    """
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w", format=tarfile.PAX_FORMAT) as tar:
        parts = directory.strip("/").split("/")
        for count in range(1, len(parts) + 1):  # the directory and each of its parents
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


def archive_of_bundle(ca_bundle: bytes) -> bytes:
    """Build a tar archive of the agent's CA bundle, to unpack at `/`. All users can read it."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        tar.addfile(_member(ROOT.lstrip("/"), tarfile.DIRTYPE, 0o755))
        member = _member(CA_BUNDLE.lstrip("/"), tarfile.REGTYPE, 0o644)
        member.size = len(ca_bundle)
        tar.addfile(member, io.BytesIO(ca_bundle))
    return packed.getvalue()


def _member(name: str, kind: bytes, mode: int) -> tarfile.TarInfo:
    member = tarfile.TarInfo(name)
    member.type = kind
    member.mode = mode
    return member


# --- requirements ------------------------------------------------------------------------------------------


def source_of(settings: AgentConfig, program: Program) -> Interpreter:
    """Return the agent's settings for the script's language, including the source of its packages."""
    return settings.languages.get(program.language) or Interpreter()


def packages_key(program: Program, where: Sequence[str], source: Interpreter) -> str:
    """Return the cache key for the packages that a script requires.

    It is a hash of the installer, the package source, the requirements and `where`, which identifies the image or
    interpreter.
    """
    parts = [program.installer, *where, str(source.packages or ""), source.index or "", *sorted(program.requirements)]
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:32]


def install_argv(
    program: Program, command: Sequence[str], source: Interpreter, *, packages: str, index: str
) -> list[str]:
    """Return the pip or npm command line that installs a script's requirements into `packages`.

    The agent may be configured to install from a local directory, `source.packages`, instead of a registry. `index` is
    then the path at which the installer sees that directory. Raises ExecutionError if a required npm package is missing
    from that directory.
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
            raise ExecutionError(FailureClass.REFUSED, f"requirements are not supported for {program.language}")


def _trusted(index: str) -> list[str]:
    """Return pip's `--trusted-host` option for a plain HTTP index, which pip would otherwise silently ignore."""
    parts = urlsplit(index)
    _credentials, _, host_and_port = parts.netloc.rpartition("@")
    return ["--trusted-host", host_and_port] if parts.scheme == "http" else []


def tarball_of(directory: Path, requirement: str) -> str:
    """Find the `npm pack` tarball for `name` (the newest version) or `name@version` in `directory`.

    npm itself would need a registry to resolve this. Raises ExecutionError if there is no match.
    """
    # "@scope/name@1.0.0" gives the name "scope/name" and the wanted version "1.0.0". "left-pad" gives the version "".
    name, _, wanted = requirement.removeprefix("@").partition("@")
    flat = name.replace("/", "-")  # the name as `npm pack` writes it
    try:
        found = [match for file in directory.iterdir() if (match := _TARBALL.fullmatch(file.name))]
    except OSError as error:
        raise unreadable(directory, error) from None
    fitting = [match for match in found if match["name"] == flat]
    if wanted:
        fitting = [match for match in fitting if match["version"] == wanted]
    if not fitting:
        raise ExecutionError(
            FailureClass.FAILURE,
            f"its requirements could not be installed: the agent's package directory has no {flat}-"
            f"{wanted or '<version>'}.tgz, and only names and exact versions are supported there",
        )
    newest = max(fitting, key=lambda match: _version_sort_key(match["version"]))
    return newest.string  # the whole file name


def _version_sort_key(version: str) -> tuple[tuple[int, ...], bool, str]:
    """Order versions by their numbers, with a prerelease such as `1.2.0-rc.1` before its release `1.2.0`."""
    number, dash, prerelease = version.partition("-")
    is_release = not dash
    return tuple(int(part) for part in re.findall(r"\d+", number)), is_release, prerelease


def unreadable(directory: Path, error: OSError) -> ExecutionError:
    """Build the error for a configured package directory that cannot be read."""
    reason = f"the agent's package directory {directory} cannot be read: {error.strerror}"
    return ExecutionError(FailureClass.FAILURE, reason)


async def install(
    program: Program, run: Callable[[Sink], Awaitable[Exit]], *, stop: Callable[[], Awaitable[None]] | None = None
) -> None:
    """Install a script's packages by calling `run`, within a time limit.

    The callback `run` runs the package manager and returns the exit status. Raises ExecutionError if the installation
    fails or times out. After a timeout, the optional callback `stop` is called before the error is raised.
    """
    output = OutputTail()
    try:
        async with asyncio.timeout(limits.PACKAGES_TIMEOUT_S):
            ended = await run(output)
    except TimeoutError:
        if stop is not None:
            await stop()
        reason = f"its requirements were not installed within {limits.PACKAGES_TIMEOUT_S:g} s"
        raise ExecutionError(FailureClass.FAILURE, reason) from None
    if ended.code != 0 and ended.is_oom:
        reason = f"its requirements could not be installed: {program.installer} used more memory than the step's limit"
        raise ExecutionError(FailureClass.OOM, reason)
    if ended.code != 0:
        raise failed_install(program, ended.code, output.text)


def failed_install(program: Program, exit_code: int, output: bytes) -> ExecutionError:
    """Build the error for a failed installation, quoting the end of the installer's output."""
    lines = [line.rstrip() for line in output.decode("utf-8", "replace").splitlines() if line.strip()]
    excerpt = end_of("\n".join(lines[-_TAIL_LINES:]), _TAIL_CHARS)
    reason = (
        f"its requirements could not be installed ({program.installer} ended with exit code {exit_code}): {excerpt}"
    )
    return ExecutionError(FailureClass.FAILURE, reason)
