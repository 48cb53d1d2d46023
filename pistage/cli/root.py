"""Entry point of the CLI: the table of lazily imported commands, the exit codes, and top-level error reporting."""

from __future__ import annotations

import gc
import importlib
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple
lazy import traceback

import click

from pistage import __version__
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.arguments.leading_options import without_leading_options
from pistage.cli.arguments.suggested_commands import choose_project, for_this_shell, with_project
from pistage.cli.screen import terminal
from pistage.cli.screen.exit_errors import INTERRUPTED, expected_error
from pistage.errors import Code, PistageError
from pistage.platforms import IS_WINDOWS, is_closed_pipe
lazy from pistage.cli.screen import findings
lazy from pistage.cli.screen.windows_startup import prepare_windows_process

CLOSED_PIPE: Final = 141  # the shell's exit code for a process killed by SIGPIPE
#: The meaning of each exit code, for the manual. `errors.TABLE` maps each error to its exit code.
EXIT_CODES: Final = {
    0: "The command or the run succeeded.",
    1: "The run failed or was lost, or a check such as `doctor` found a problem.",
    2: "The command line, the pipeline or the request is invalid, or conflicts with the current state.",
    3: "The run was cancelled.",
    4: "Authentication failed, or the user lacks the permission.",
    5: "The run, file or other object was not found.",
    6: "No registered agent can run a task.",
    7: "No master is reachable, the cluster has no leader, or a disk is full or failing.",
    8: "A wait timed out.",
    70: "Internal error: a bug in Pistage.",
    124: "The script of `pistage script` exceeded its timeout.",
    INTERRUPTED: "The command was interrupted with Ctrl-C.",
    CLOSED_PIPE: "The reader of standard output closed the pipe, as `head` does.",
}


class CommandEntry(NamedTuple):
    """An entry in the command table: the command's module, and its summary and section in `pistage --help`.

    The table lets `--help` list all commands without importing them.
    """

    module: str
    summary: str
    family: str
    # The original name of a command that was renamed. It still works as an alias, and the click command in `module` is
    # named after it.
    first_name: str = ""


_START: Final = "Get started"
_WRITE: Final = "Write pipelines"
_INSPECT: Final = "Inspect runs"
_CONTROL: Final = "Control runs"
_AUTOMATE: Final = "Automate"
_DATA: Final = "Secrets and stored data"
_ACCESS: Final = "Users and access"
_CLUSTER: Final = "Operate a cluster"
_SETUP: Final = "Set up this machine"

COMMAND_TABLE: Final[dict[str, CommandEntry]] = {
    "init": CommandEntry("examples", "Create a starter pipeline file.", _START),
    "run": CommandEntry("runs.run", "Run a pipeline file or an action, and follow the run.", _START),
    "ps": CommandEntry("runs.control", "List runs, newest first.", _START),
    "logs": CommandEntry("runs.logs", "Print or search the logs of a run, task or step.", _START),
    "dev": CommandEntry("cluster.dev", "Start a local server with an agent and the web console.", _START),
    "open": CommandEntry("open", "Open the web console in a browser.", _START),
    "import": CommandEntry("imports", "Convert GitHub Actions, GitLab CI and cron files.", _WRITE),
    "lint": CommandEntry("definitions", "Check pipeline files without a server.", _WRITE),
    "plan": CommandEntry("definitions", "Preview the tasks, steps, images and commands of a run.", _WRITE),
    "example": CommandEntry("examples", "List, show and copy example pipelines.", _WRITE),
    "action": CommandEntry("actions", "Manage actions (reusable pipelines).", _WRITE),
    "script": CommandEntry("runs.script", "Run a Python, Node or shell script without a pipeline file.", _WRITE),
    "schema": CommandEntry("definitions", "Print the JSON Schema of pipeline files, for editors.", _WRITE),
    "show": CommandEntry("runs.control", "Show the tasks, attempts and steps of a run.", _INSPECT),
    "why": CommandEntry("runs.why", "Explain why a run failed or is waiting.", _INSPECT),
    "watch": CommandEntry("runs.watch", "Follow a run until it finishes.", _INSPECT),
    "wait": CommandEntry("runs.watch", "Wait for a run to finish and exit with its result.", _INSPECT),
    "debug": CommandEntry("runs.debug", "Open a shell in a running or paused step.", _INSPECT),
    "stats": CommandEntry("runs.stats", "Show success rates, durations and flaky tests.", _INSPECT),
    "cancel": CommandEntry("runs.control", "Cancel a run or one of its tasks.", _CONTROL),
    "retry": CommandEntry("runs.retry", "Rerun a finished run, or only its failed tasks.", _CONTROL),
    "resume": CommandEntry("runs.resume", "Rerun the failed step of a paused task and continue.", _CONTROL),
    "approve": CommandEntry("runs.approvals", "Approve or reject a task that needs manual approval.", _CONTROL),
    "priority": CommandEntry("runs.control", "Change the priority of a waiting run.", _CONTROL),
    "rm": CommandEntry("runs.retention", "Delete finished runs and their logs.", _CONTROL),
    "forge": CommandEntry(
        "repositories.forges", "Connect a Git provider: GitHub, GitLab, Gitea or Forgejo.", _AUTOMATE
    ),
    "repo": CommandEntry("repositories.repos", "Run a repository's pipelines on pushes and pull requests.", _AUTOMATE),
    "environment": CommandEntry("repositories.environments", "Show what is deployed, and roll back.", _AUTOMATE),
    "schedule": CommandEntry("triggers.schedules", "Run pipelines on a cron schedule.", _AUTOMATE, "cron"),
    "webhook": CommandEntry("triggers.webhooks", "Start runs from HTTP requests.", _AUTOMATE),
    "after": CommandEntry("triggers.afters", "Manage pipelines that run after other pipelines.", _AUTOMATE),
    "notification": CommandEntry("triggers.notices", "Send notifications about runs.", _AUTOMATE, "notice"),
    "secret": CommandEntry("secrets", "Manage encrypted secrets.", _DATA),
    "registry": CommandEntry("registries", "Manage credentials for container registries.", _DATA),
    "artifact": CommandEntry("runs.artifacts", "List, download and delete artifacts.", _DATA),
    "cache": CommandEntry("runs.caches", "List and delete pipeline caches.", _DATA),
    "retention": CommandEntry("runs.retention", "Set how long logs are kept.", _DATA),
    "pin": CommandEntry("runs.retention", "Exempt the logs of a run from retention.", _DATA),
    "unpin": CommandEntry("runs.retention", "Apply retention to a pinned run again.", _DATA),
    "login": CommandEntry("access.login", "Log in to a cluster and save a personal token.", _ACCESS),
    "logout": CommandEntry("access.login", "Revoke and delete the saved token.", _ACCESS),
    "whoami": CommandEntry("access.whoami", "Show the current user and their roles.", _ACCESS),
    "user": CommandEntry("access.users", "Manage users and service accounts.", _ACCESS),
    "project": CommandEntry("cluster.projects", "Manage projects and their quotas.", _ACCESS),
    "member": CommandEntry("access.members", "Manage the members and roles of a project.", _ACCESS),
    "token": CommandEntry("access.tokens", "Create, list and revoke API tokens.", _ACCESS),
    "audit": CommandEntry("access.audit", "Show the audit log.", _ACCESS),
    "serve": CommandEntry("cluster.serve", "Start a master or an agent.", _CLUSTER),
    "cluster": CommandEntry("cluster.masters", "Set up, inspect, back up and restore the masters.", _CLUSTER),
    "agent": CommandEntry("cluster.agents", "Manage agents and create join tokens.", _CLUSTER),
    "invitation": CommandEntry("cluster.invitations", "List and revoke the join tokens of agents.", _CLUSTER),
    "queue": CommandEntry("cluster.queues", "List and configure queues.", _CLUSTER),
    "doctor": CommandEntry("doctor", "Check this machine for problems and suggest fixes.", _SETUP),
    "config": CommandEntry("setup", "Show configuration values and where they come from.", _SETUP),
    "completion": CommandEntry("setup", "Print the completion script for a shell.", _SETUP),
    "systemd": CommandEntry("setup", "Print the systemd unit of a master or an agent.", _SETUP),
    "version": CommandEntry("setup", "Print the version.", _SETUP),
}
#: Commands that few users need. `pistage --help` lists only their names, on one line.
_RARE: Final = ("invitation", "logout", "pin", "priority", "schema", "systemd", "unpin", "version", "wait")
#: Help for the options of `options.client_options`, repeated here so that `pistage --help` need not import the
#: configuration modules.
CONNECTION_OPTIONS: Final = {
    "--server URL,...": "URLs of the masters. Default: your last login, else the local cluster.",
    "--project NAME": "Project to work in. Default: the token's project, else `default`.",
    "--token-file FILE": "File that contains a user's token or the cluster token.",
    "--token TOKEN": "The token itself. Other users of the machine can see it, so prefer a file.",
    "--tls-ca CA": "CA certificate of the masters, or a file with it. Default: the system's CAs.",
    "--data-dir DIR": "Data directory of the local cluster. Default: ~/.local/share/pistage.",
    "--config FILE": "Configuration file. Default: ~/.config/pistage/client.yaml.",
}
#: For each Pistage command, the names that other tools use for it. They are used for "did you mean" suggestions.
_ALIASES_ELSEWHERE: Final = {
    "ps": ("list", "ls", "status", "runs"),
    "show": ("get", "describe", "inspect"),
    "run": ("submit", "start", "exec", "apply"),
    "cancel": ("stop", "kill"),
    "logs": ("log", "tail"),
    "serve": ("server",),
    "dev": ("up",),
    "lint": ("validate", "check"),
    "retry": ("rerun",),
    "approve": ("reject", "unblock"),
    "notification": ("notify",),
}


class LazyGroup(CommandGroup):
    """The root command. It imports a command's module only on use, so that `pistage --help` is instant."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMAND_TABLE)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        name = self.aliases.get(cmd_name, cmd_name)
        return load_command(name) if name in COMMAND_TABLE else None

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        self.format_commands(ctx, formatter)
        with formatter.section("Connection options (before or after the command)"):
            formatter.write_dl(list(CONNECTION_OPTIONS.items()))
        click.Command.format_options(self, ctx, formatter)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for family in dict.fromkeys(verb.family for verb in COMMAND_TABLE.values()):
            summaries = {name: verb.summary for name, verb in COMMAND_TABLE.items() if verb.family == family}
            self._write_section(formatter, family, {name: summaries[name] for name in summaries if name not in _RARE})
        with formatter.section("Other commands"):
            formatter.write_text(", ".join(_RARE))

    def _summaries(self) -> dict[str, str]:
        return {name: verb.summary for name, verb in COMMAND_TABLE.items()}

    def _nearest(self, name: str) -> str | None:
        elsewhere = (verb for verb, aliases in _ALIASES_ELSEWHERE.items() if name in aliases)
        return next(elsewhere, None) or super()._nearest(name)


@click.group(
    cls=LazyGroup,
    aliases={verb.first_name: name for name, verb in COMMAND_TABLE.items() if verb.first_name},
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
    help="""Run CI pipelines in containers, on one machine or on a cluster.

    Start with `pistage init` and `pistage run FILE`, which need no server. `pistage help COMMAND` explains a command.
    """,
)
@click.version_option(__version__, "--version", message="pistage %(version)s")
def cli() -> None:
    # `main` disabled garbage collection for the imports, which are done by now. Their objects need no collection.
    if not gc.isenabled():
        gc.freeze()
        gc.enable()


def load_command(name: str) -> click.Command:
    """Import the module of the named command and return its click command."""
    entry = COMMAND_TABLE[name]
    module = importlib.import_module(f"pistage.cli.commands.{entry.module}")
    command: click.Command = getattr(module, f"{entry.first_name or name}_verb")
    command.short_help = entry.summary  # shown by shell completion
    return command


def main(argv: Sequence[str] | None = None) -> None:
    """Run the program and exit with its exit code."""
    gc.disable()  # until the command is called: imports create no garbage to collect
    if IS_WINDOWS:
        prepare_windows_process()
    terminal.accept_all_characters()
    _settle_home()
    code = execute(argv)
    try:
        sys.stdout.flush()
    except OSError as error:
        # A full disk may show up only on this final flush. Some Python versions keep the buffer and would fail again at
        # exit.
        if not is_closed_pipe(error):
            code = code or _report_error(error)
        discard_stdout()
    gc.freeze()  # skip garbage collection at exit
    sys.exit(code)


def _settle_home() -> None:
    """Make the `HOME` variable usable: unset it if it is empty, and set it to "/" if the home directory is unknown or
    inaccessible.

    Otherwise pathlib raises errors when it expands `~`, which happens as early as the import of aiodocker.
    """
    if os.environ.get("HOME") == "":  # otherwise the data directory would be under the current directory
        del os.environ["HOME"]
    try:
        Path("~/.config").expanduser().lstat()
    except RuntimeError, PermissionError:
        os.environ["HOME"] = "/"  # as container engines do for a user without an entry in /etc/passwd
        if IS_WINDOWS:  # there, all users may create directories in the root of a drive
            os.environ.setdefault("USERPROFILE", os.devnull)
    except OSError:
        pass  # a missing directory is created on first use


def execute(argv: Sequence[str] | None = None) -> int:
    """Run one command line and return its exit code. Any error is printed to stderr as a message and a hint."""
    words = list(sys.argv[1:] if argv is None else argv)
    try:
        result = _call_verb(words)
    except click.exceptions.Exit as end:  # after --help and --version
        return end.exit_code
    except (Exception, KeyboardInterrupt) as error:
        if is_closed_pipe(error):  # normal for `pistage logs … | head`
            discard_stdout()
            return CLOSED_PIPE
        return _report_error(error)
    finally:
        choose_project(None)
    return result if isinstance(result, int) else 0


def _call_verb(words: list[str]) -> Any:
    if os.environ.get("_PISTAGE_COMPLETE"):
        cli.main(words, prog_name="pistage")  # prints the completions and exits
    command = without_leading_options(words)
    if command[:1] == ["help"]:  # `pistage help run` means `pistage run --help`
        words = [*(word for word in command if word != "help"), "--help"]  # `help help` also shows the overview
    # Avoid `cli.main`, which has its own messages and exit codes for Ctrl-C, EOFError and a closed pipe.
    with cli.make_context("pistage", words) as context:
        return cli.invoke(context)


def _show_click_error(error: click.ClickException) -> None:
    context = error.ctx if isinstance(error, click.UsageError) else None
    if "unexpected extra argument" not in error.message:
        error.show()
    elif context and _is_secret_set_command(context):
        # Click's message would repeat the argument, which is probably the secret.
        message = "expected only NAME; the value is read from a prompt, standard input or --file"
        click.UsageError(message, context).show()
    else:
        error.show()
        terminal.echo("A name with spaces needs quotes: " + for_this_shell("'Night Build#7'"), err=True)


def _is_secret_set_command(context: click.Context) -> bool:
    parent = context.parent
    return parent is not None and parent.command.name == "secret" and context.command.name == "set"


def _report_error(error: BaseException) -> int:
    """Print an error and return its exit code."""
    match error:
        case click.ClickException():
            _show_click_error(error)
            code = error.exit_code
        case KeyboardInterrupt():
            terminal.echo("interrupted", err=True)
            code = INTERRUPTED
        case _:
            if (known := expected_error(error)) is None:  # a bug must not be mistaken for a failed run
                traceback.print_exception(error)
                known = PistageError(Code.INTERNAL, f"internal error: {error!r}", hint="please report the lines above")
            _show(known)
            code = known.exit_code
    return code


def _show(error: PistageError) -> None:
    found = findings.of(error)
    for finding in found:
        terminal.echo(findings.line(finding, str(error.details.get("file", ""))), err=True)
    # Findings are the errors and warnings about a pipeline file. If they include an error, they explain the failure
    # already, so a summary of them is printed instead of the error's own message and hint.
    is_explained = findings.has_error(found)
    message = findings.verdict(found, str(error.details.get("file", ""))) if is_explained else error.message
    terminal.echo(f"{terminal.styled('error', fg='red', bold=True)}: {with_project(terminal.clean(message))}", err=True)
    if error.hint and not is_explained:
        terminal.echo(f"{terminal.styled('hint', fg='cyan')}: {with_project(terminal.clean(error.hint))}", err=True)


def discard_stdout() -> None:
    """Redirect a closed or full stdout to /dev/null, so that the interpreter's flush at exit reports no error."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
