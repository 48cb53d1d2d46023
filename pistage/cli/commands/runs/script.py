"""The `script` command, which runs a script on the cluster and passes through its input, output and exit code."""

from __future__ import annotations

import base64
import os
import shlex
import stat
import sys
import threading
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from pistage.cli import pipeline_files
from pistage.cli.arguments import options
from pistage.cli.connection import connect
from pistage.cli.follow_options import add_follow_options, require_detachable
from pistage.cli.process import signals
from pistage.cli.run_follower import EXIT_CODES
from pistage.cli.screen import findings, stdio, terminal
from pistage.cli.screen.script import ScriptScreen
from pistage.core import limits
from pistage.core.values.text import position_after
from pistage.errors import Code, PistageError
from pistage.files import decoded, display_name, read_bytes
lazy from pistage.cli.foreground import follow_to_end
lazy from pistage.cli.process.diagnostics import start_logging
lazy from pistage.core.definition import script_document

if TYPE_CHECKING:
    from pistage.cli.follow_options import FollowOptions
    from pistage.client import Run
    from pistage.config.client import ClientConfig
    from pistage.config.layers import Config

TIMED_OUT = 124  # the exit code that timeout(1) uses for a command that timed out
_SLOW_S = 2.0  # delay before reporting that the command is waiting for stdin


@click.command(
    "script",
    context_settings={"allow_interspersed_args": False},
    help="""Run a script on the cluster, in the image for its language or in a sandbox.

    The script's stdout, stderr and exit code are passed through. FILE `-` reads the script from stdin. Otherwise, a
    file or pipe on stdin is passed to the script, up to 1 MiB. Put options before FILE: everything after FILE goes to
    the script.

    Exits with 124 on timeout, with 3 if cancelled, and with 1 and a message if the script could not run. Ctrl-C
    detaches, and the run continues.
    """,
)
@click.argument("file", metavar="FILE")
@click.argument("args", metavar="[ARGS]...", nargs=-1)
@click.option("-l", "--language", metavar="NAME", help="Language, if the file name and `#!` line do not show it.")
@click.option(
    "-r", "--require", "requirements", multiple=True, metavar="PACKAGE", help="Package to install; repeatable."
)
@click.option("-e", "--env", "pairs", multiple=True, metavar="NAME=VALUE", help="An environment variable; repeatable.")
@click.option("--image", metavar="IMAGE", help="Image to run in. Default: the image for the language.")
@click.option("--name", metavar="NAME", help="Name of the run. Default: the file name.")
@click.option(
    "--agent-label",
    "labels",
    multiple=True,
    metavar="LABEL",
    help="Label that the agent must have, as in `agent:`; repeatable.",
)
@options.duration_option("--timeout", "timeout_s", "Time limit. Default: 1h.")
@click.option("--retry", type=click.IntRange(0, limits.RETRY_MAX), default=0, help="Number of retries after a failure.")
@click.option(
    "--stdin/--no-stdin",
    "has_stdin",
    default=None,
    help="Pass stdin to the script. Default: if stdin is a file or a pipe.",
)
@click.option("--document", "is_shown", is_flag=True, help="Print the equivalent pipeline file without running it.")
@add_follow_options
@click.option("-v", "--verbose", count=True, help="Log more to stderr.")
@options.client_options
def script_verb(
    *,
    file: str,
    args: tuple[str, ...],
    pairs: tuple[str, ...],
    labels: tuple[str, ...],
    timeout_s: float | None,
    has_stdin: bool | None,
    is_shown: bool,
    follow: FollowOptions,
    verbose: int,
    config: Config[ClientConfig],
    **given: Any,
) -> int:
    if verbose:
        start_logging(verbose, quiet=True)
    _refuse_undecodable(args)
    code, name = _read_script(file)
    # `given` has the remaining options, such as `language` and `image`, under their keys in the request.
    body = {key: value for key, value in given.items() if value} | {"script": code, "file": name, "args": list(args)}
    body["env"] = pipeline_files.parse_pairs(pairs, flag="--env")
    body["agent"] = list(labels)
    body["timeout"] = None if timeout_s is None else f"{timeout_s:g}s"
    stdin = b"" if file == "-" else _standard_input(has_stdin)
    if stdin:
        body["stdin"] = {"base64": base64.b64encode(stdin).decode()}
    body = {key: value for key, value in body.items() if value not in (None, [], {})}
    if is_shown:
        terminal.echo(script_document(code, {key: value for key, value in body.items() if key != "script"}))
        return 0
    shows_agent_notes = bool(verbose or given["image"])  # the agent's notes say how it runs the script
    screen = ScriptScreen(has_notes=shows_agent_notes)
    return signals.run(_run(config, file, body, replace(follow, screen=screen), is_verbose=verbose > 0))


async def _run(
    config: Config[ClientConfig], file: str, body: dict[str, Any], follow: FollowOptions, *, is_verbose: bool
) -> int:
    # `may_found` allows creating a local cluster, if no server is configured and the data directory is unused.
    async with connect(config, needs_agent=True, may_found=True, runtime=follow.runtime) as connection:
        require_detachable(connection, follow)
        with pipeline_files.naming_file_in_errors(file):
            run = await connection.client.submit_script(body)
        for finding in run.get("warnings") or []:
            stdio.print_message(findings.line(finding, file), fg="yellow")
        title = f"{run['name']}#{run['number']}"
        if follow.is_detached:
            terminal.echo(run["id"])
            stdio.print_message(f"to follow it: pistage watch {shlex.quote(title)}")
            return 0
        if is_verbose:
            stdio.print_message(f"run {title} {run['id']}")
        return _report_end(await follow_to_end(connection, run, follow), is_verbose=is_verbose)


def _report_end(run: Run, *, is_verbose: bool) -> int:
    """Return the exit code of `pistage script` for a finished run, and print the reason for a failure.

    If the script itself exited with an error, the reason is printed only on a terminal or with `is_verbose`.
    """
    title = f"{run['name']}#{run['number']}"
    last_task = (run.get("tasks") or [{}])[-1]
    last = (last_task.get("attempts") or [{}])[-1]  # the last attempt, or empty if there was none
    code = last.get("exit_code")
    reason = last.get("reason") or run.get("reason") or run["state"]
    failure = last.get("failure") if run["state"] == "failed" else None
    if failure in {"failure", "oom"} and code:
        # The usual reason is "the command ended with exit code N". Any other says more than the exit code does.
        is_script_error = failure == "failure" and f"exit code {code}" in reason
        if not is_script_error or is_verbose or sys.stderr.isatty():
            stdio.print_message(f"{title}: {reason}", fg=None if is_script_error else "red")
        return int(code)
    if run["state"] != "succeeded" or is_verbose:
        stdio.print_message(f"{title}: {reason}", fg="red" if run["state"] != "succeeded" else None)
    return TIMED_OUT if failure == "timeout" else EXIT_CODES.get(run["state"], 1)


def _read_script(file: str) -> tuple[str, str]:
    """Read a script, and return its source and file name. The directory is omitted so that the master never sees it."""
    path = Path(file)
    data = read_bytes(file, bytes_max=limits.SCRIPT_BYTES_MAX + 1)
    if len(data) > limits.SCRIPT_BYTES_MAX:
        raise PistageError(
            Code.TOO_LARGE,
            f"{display_name(file)} has more than {limits.SCRIPT_BYTES_MAX:,} bytes",
            hint="keep data out of the script: pass it on standard input, or in files",
        )
    text = decoded(data, file, is_code=True)
    if "\0" in text:
        line, column = position_after(text[: text.index("\0")])
        raise PistageError(
            Code.INVALID,
            f"{display_name(file)} contains a NUL character (line {line}, column {column}), so it is not a script",
        )
    has_usable_name = file != "-" and path.name.isprintable() and len(path.name) <= limits.NAME_CHARS_MAX
    if has_usable_name:
        return text, path.name
    suffix = path.suffix if path.suffix.isascii() else ""  # kept, because it can show the language
    return text, f"script{suffix}"


def _standard_input(has_stdin: bool | None) -> bytes:
    """Read this process's stdin, to pass the data to the script that `pistage script` runs.

    `has_stdin` turns the reading on or off. If `has_stdin` is None, stdin is read only if it is a file or a pipe,
    because other inputs, such as a terminal, may never reach EOF.
    """
    if has_stdin is None:
        try:
            mode = os.fstat(0).st_mode
        except OSError:  # stdin is closed
            return b""
        has_stdin = stat.S_ISREG(mode) or stat.S_ISFIFO(mode)
    if not has_stdin:
        return b""
    waiting_notice = threading.Timer(
        _SLOW_S, stdio.print_message, ["waiting for the end of standard input (--no-stdin passes none)"]
    )
    waiting_notice.daemon = True
    waiting_notice.start()
    try:
        data = read_bytes("-", bytes_max=limits.SCRIPT_BYTES_MAX + 1)
    finally:
        waiting_notice.cancel()
    if len(data) > limits.SCRIPT_BYTES_MAX:
        raise PistageError(
            Code.TOO_LARGE,
            f"standard input has more than {limits.SCRIPT_BYTES_MAX:,} bytes",
            hint="put data where the script can fetch it, or pass none: --no-stdin",
        )
    return data


def _refuse_undecodable(args: tuple[str, ...]) -> None:
    for number, word in enumerate(args, 1):
        try:
            word.encode("utf-8")
        except UnicodeEncodeError:
            raise PistageError(Code.USAGE, f"argument {number} is not UTF-8 text: {word!a}") from None
