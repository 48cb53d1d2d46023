"""Runs `git` as a subprocess: isolated from the machine's configuration, with a timeout, and with credentials only in
its environment.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import signal
import socket
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from pistage.core import limits
from pistage.core.values.pem import certificates_in
from pistage.errors import Code, PistageError
from pistage.platforms import IS_WINDOWS
from pistage.wire.git import GitRemote

COMMAND_S: Final = 120.0
_OUTPUT_BYTES_MAX: Final = 64 * limits.MIB
_ERRORS_BYTES_KEPT: Final = 4 * limits.KIB
_PROXIES: Final = ("http_proxy", "https_proxy", "no_proxy")
_INHERITED: Final = ("PATH", "TMPDIR", *_PROXIES, *(name.upper() for name in _PROXIES))
#: Variables that make Git ignore the machine's configuration files and use no protocol but HTTP(S).
_ISOLATION: Final = {"GIT_ALLOW_PROTOCOL": "http:https", "GIT_CONFIG_GLOBAL": os.devnull, "GIT_CONFIG_NOSYSTEM": "1"}
_ENVIRONMENT: Final = {
    "GIT_LITERAL_PATHSPECS": "1",
    "GIT_NO_REPLACE_OBJECTS": "1",
    "GIT_TERMINAL_PROMPT": "0",
    "LC_ALL": "C",
}
_SETTINGS: Final = {
    "core.hooksPath": os.devnull,
    "gc.autoDetach": "false",
    "maintenance.auto": "false",
    "http.lowSpeedLimit": "1",
    "http.lowSpeedTime": "60",
}


class GitError(PistageError):
    """Raised when `git` fails. The message ends with the last lines of its error output."""


def has_git() -> bool:
    """Return whether `git` is installed."""
    return shutil.which("git") is not None


def as_variables(settings: Mapping[str, str], environment: Mapping[str, str]) -> dict[str, str]:
    """Return the GIT_CONFIG_* variables that add `settings` to those that `environment` already defines."""
    existing_count = environment.get("GIT_CONFIG_COUNT", "")
    first = int(existing_count) if re.fullmatch("[0-9]{1,4}", existing_count) else 0
    variables = {"GIT_CONFIG_COUNT": str(first + len(settings))}
    for number, (key, value) in enumerate(settings.items(), first):
        variables |= {f"GIT_CONFIG_KEY_{number}": key, f"GIT_CONFIG_VALUE_{number}": value}
    return variables


async def run_git(
    directory: Path,
    *words: str,
    remote: GitRemote | None = None,
    settings: Mapping[str, str] | None = None,
    variables: Mapping[str, str] | None = None,
    stdin: bytes = b"",
    timeout_s: float = COMMAND_S,
    output_bytes_max: int = _OUTPUT_BYTES_MAX,
    may_cut: bool = False,
    lock: int | None = None,
    personal: Mapping[str, str] | None = None,
) -> bytes:
    """Run git with the arguments `words` in `directory`, and return its standard output.

    By the time this function returns or raises, git and its child processes have exited.

    The credentials in `remote` are sent only to that remote's URL. `lock` is a locked file descriptor for git to
    inherit, so that the `flock` lasts as long as git runs, even if the calling process is killed. To make git read a
    user's own configuration, pass that user's environment variables as `personal`.

    Raise `GitError` (`unavailable`) if git fails or times out, and `PistageError` (`conflict`) if git is not installed.
    Output beyond `output_bytes_max` is truncated if `may_cut` is set, and otherwise raises `PistageError`
    (`too_large`).
    """
    with _settings_for(remote) as of_remote:
        all_settings = _SETTINGS | of_remote | dict(settings or {})
        environment = _environment(all_settings, personal) | dict(variables or {})
        process = await _start(directory, words, environment, () if lock is None else (lock,))
        try:
            async with asyncio.timeout(timeout_s):
                output, errors = await _communicate(process, stdin, output_bytes_max)
        except TimeoutError:
            raise GitError(Code.UNAVAILABLE, f"git {words[0]} took longer than {timeout_s:g} s") from None
        finally:
            await _end(process)
    if len(output) > output_bytes_max and may_cut:
        return output[:output_bytes_max]
    if len(output) > output_bytes_max:
        raise PistageError(Code.TOO_LARGE, f"git {words[0]} printed more than {output_bytes_max} bytes")
    if process.returncode != 0:
        raise GitError(Code.UNAVAILABLE, f"git {words[0]} failed: {_error_summary(_masked(errors, remote))}")
    return output


@contextmanager
def _settings_for(remote: GitRemote | None) -> Iterator[dict[str, str]]:
    """Yield the Git settings with the credentials and the CA of `remote`. The CA's file exists only in the block."""
    settings = {}
    if remote is not None and remote.authorization:
        settings[f"http.{remote.url}.extraHeader"] = f"Authorization: {remote.authorization}"
    if remote is None or not remote.authority:
        yield settings
        return
    with tempfile.NamedTemporaryFile("w", suffix=".pem") as authority:
        authority.write(certificates_in(remote.authority))
        authority.flush()
        yield settings | {"http.sslCAInfo": authority.name}


def _environment(settings: Mapping[str, str], personal: Mapping[str, str] | None) -> dict[str, str]:
    """Return the environment for Git, with `settings` as GIT_CONFIG_* variables.

    It is based on a user's `personal` variables. Without them, Git is isolated and inherits only `_INHERITED`.
    """
    if personal is not None:
        return {**personal, **_ENVIRONMENT, **as_variables(settings, personal)}
    settings = {"http.followRedirects": "false", **settings}  # a redirect would forward the Authorization header
    if trusted := os.environ.get("SSL_CERT_FILE"):  # Python honors this variable, but Git does not
        settings = {"http.sslCAInfo": trusted, **settings}
    isolated = _isolated_variables()
    return {**isolated, **_ENVIRONMENT, **as_variables(settings, isolated)}


def _isolated_variables() -> dict[str, str]:
    """Return the base environment of an isolated Git: the inherited variables, with the proxy settings adjusted."""
    variables = {name: os.environ[name] for name in _INHERITED if name in os.environ} | _ISOLATION
    if proxy := variables.get("HTTP_PROXY"):  # Git reads only the lowercase spelling
        variables.setdefault("http_proxy", proxy)
    # Like Pistage's other requests, Git reaches localhost without a proxy. "*" already exempts every host.
    direct_hosts = variables.get("no_proxy", variables.get("NO_PROXY", ""))
    if direct_hosts != "*":
        variables["no_proxy"] = variables["NO_PROXY"] = f"{direct_hosts},localhost,127.0.0.1,::1".lstrip(",")
    return variables


async def _start(
    directory: Path, words: tuple[str, ...], environment: dict[str, str], inherited: tuple[int, ...]
) -> asyncio.subprocess.Process:
    pipe = asyncio.subprocess.PIPE
    try:
        return await asyncio.create_subprocess_exec(
            "git",
            *words,
            cwd=directory,
            env=environment,
            stdin=pipe,
            stdout=pipe,
            stderr=pipe,
            start_new_session=True,
            pass_fds=inherited,
        )
    except OSError as error:
        if has_git():
            raise GitError(Code.UNAVAILABLE, f"git cannot be started: {error.strerror}") from None
        message = f"the program git is not installed on {socket.gethostname()}"
        raise PistageError(Code.CONFLICT, message, hint="install Git 2.31 or newer there") from None


async def _communicate(process: asyncio.subprocess.Process, stdin: bytes, bytes_max: int) -> tuple[bytes, bytes]:
    """Send `stdin` to a git process, wait for it to exit, and return its stdout and the end of its stderr.

    If stdout keeps growing beyond `bytes_max` bytes, the process is killed. The returned output can be somewhat longer
    than that limit.
    """
    assert process.stdin is not None and process.stdout is not None and process.stderr is not None
    process.stdin.write(stdin)
    process.stdin.close()
    output = bytearray()
    async with asyncio.TaskGroup() as group:
        errors = group.create_task(_read_tail(process.stderr))
        while piece := await process.stdout.read(limits.MIB):
            if len(output) > bytes_max:
                _kill(process)
            else:
                output += piece
    await process.wait()
    return bytes(output), errors.result()


async def _read_tail(stream: asyncio.StreamReader) -> bytes:
    kept = b""
    while piece := await stream.read(_ERRORS_BYTES_KEPT):
        kept = (kept + piece)[-_ERRORS_BYTES_KEPT:]
    return kept


def _kill(process: asyncio.subprocess.Process) -> None:
    with suppress(ProcessLookupError, PermissionError):  # macOS reports a group of zombies as EPERM
        if IS_WINDOWS:
            process.kill()
        else:
            os.killpg(process.pid, signal.SIGKILL)


async def _end(process: asyncio.subprocess.Process) -> None:
    if process.returncode is None:
        _kill(process)
        await process.communicate()


def _masked(errors: bytes, remote: GitRemote | None) -> bytes:
    """Mask credentials in Git's error output, which may quote the proxy's URL, or a response that repeats them."""
    for proxy in (value for name, value in os.environ.items() if name.lower() in _PROXIES):
        for quoted in _quotable_logins(proxy):
            errors = errors.replace(os.fsencode(quoted), b"***")
    if remote is None or not remote.password:
        return errors
    for secret in (remote.authorization.removeprefix("Basic "), remote.password):
        errors = errors.replace(secret.encode(), b"***")
    return errors


def _quotable_logins(proxy_url: str) -> list[str]:
    """Return the forms in which Git may print the login of a proxy's URL. A URL without a login has none.

    `http://user:pass/word@host` gives `user:pass/word`, and also `user:pass`, because Git cuts the URL at an unescaped
    `/`, `?` or `#`.
    """
    before_host, _, _ = proxy_url.rpartition("@")
    login = before_host.split("://", 1)[-1].strip(":")
    cut_login = re.split("[/?#]", login)[0]
    return [text for text in (login, cut_login) if text]


def _error_summary(errors: bytes) -> str:
    """Return the end of Git's error output as one printable line.

    It keeps the last two lines, or more if the last `fatal:` line is earlier: Git may print advice after the cause.
    """
    lines = [line.strip() for line in errors.decode(errors="replace").splitlines() if line.strip()]
    last_fatal = max((at for at, line in enumerate(lines) if line.startswith("fatal: ")), default=len(lines))
    second_last = max(0, len(lines) - 2)
    first_kept = min(last_fatal, second_last)
    summary = "; ".join(line.removeprefix("fatal: ").removeprefix("error: ") for line in lines[first_kept:])
    printable = "".join(char if char.isprintable() else " " for char in summary)
    return printable[:500] or "no error output"
