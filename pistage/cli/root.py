"""Entry point: the table of verbs, each loaded when it is called, and the place where all errors are reported."""

from __future__ import annotations

import errno
import gc
import importlib
import os
import sys
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import click

from pistage import __version__
from pistage.cli.screen import terminal
from pistage.errors import Code, PistageError, closest_match

INTERRUPTED: Final = 130
CLOSED_PIPE: Final = 141  # the shell's exit code for a program that SIGPIPE ended


class Verb(NamedTuple):
    """The module of a verb, and its line in the overview, which needs no import."""

    module: str
    summary: str
    family: str


_RUN, _LOOK, _CLUSTER, _SETUP = (
    "Run pipelines",
    "Inspect and control runs",
    "Run and maintain a cluster",
    "Set up",
)
_ACCESS: Final = "Who may do what"

VERBS: Final[dict[str, Verb]] = {
    "init": Verb("examples", "Write a first pipeline to run and change.", _RUN),
    "example": Verb("examples", "List, show and copy example definitions.", _RUN),
    "run": Verb("runs.run", "Run a definition or a registered action and follow it.", _RUN),
    "script": Verb("runs.script", "Run a Python, Node or shell script and exit with its code.", _RUN),
    "lint": Verb("definitions", "Check definitions; needs no server.", _RUN),
    "plan": Verb("definitions", "Show what would run: tasks, steps, images, commands.", _RUN),
    "schema": Verb("definitions", "Print the JSON Schema of definitions, for editors.", _RUN),
    "action": Verb("actions", "List, register, accept, show and remove actions.", _RUN),
    "forge": Verb("repositories.forges", "Connect Gitea, Forgejo, GitHub or GitLab.", _RUN),
    "cron": Verb("triggers.schedules", "Run definitions and actions on a schedule.", _RUN),
    "after": Verb("triggers.afters", "List and remove definitions that run after others.", _RUN),
    "webhook": Verb("triggers.webhooks", "Run definitions and actions on requests from outside.", _RUN),
    "repo": Verb("repositories.repos", "Run the pipelines of Git repositories on their events.", _RUN),
    "notice": Verb("triggers.notices", "Notify receivers when runs end.", _RUN),
    "secret": Verb("secrets", "Store encrypted secrets for steps.", _RUN),
    "registry": Verb("registries", "Store logins of registries, for pulling images.", _RUN),
    "open": Verb("open", "Open the web console, logged in.", _LOOK),
    "ps": Verb("runs.control", "List runs, newest first.", _LOOK),
    "show": Verb("runs.control", "Show a run: its tasks, attempts and steps.", _LOOK),
    "logs": Verb("runs.logs", "Print the output of a run, a task or a step.", _LOOK),
    "stats": Verb("runs.stats", "Show how pipelines fare: success, durations, flaky tests.", _LOOK),
    "artifact": Verb("runs.artifacts", "List, download and remove files that tasks left.", _LOOK),
    "cache": Verb("runs.caches", "List and remove the caches of pipelines.", _LOOK),
    "why": Verb("runs.why", "Explain what a run's tasks wait for, agent by agent.", _LOOK),
    "debug": Verb("runs.debug", "Open a shell beside a step that is held or runs.", _LOOK),
    "watch": Verb("runs.watch", "Follow a run until it is over.", _LOOK),
    "wait": Verb("runs.watch", "Wait until a run is over and exit with its code.", _LOOK),
    "approve": Verb("runs.approve", "Approve or reject a task that waits for a person.", _LOOK),
    "resume": Verb("runs.resume", "Run the failed step of a held task again, and go on.", _LOOK),
    "retry": Verb("runs.retry", "Run an ended run again, all of it or what failed.", _LOOK),
    "cancel": Verb("runs.control", "Cancel a run or one of its tasks.", _LOOK),
    "priority": Verb("runs.control", "Change the priority of a waiting run.", _LOOK),
    "rm": Verb("runs.retention", "Remove ended runs with their output.", _LOOK),
    "pin": Verb("runs.retention", "Keep the output of a run regardless of retention.", _LOOK),
    "unpin": Verb("runs.retention", "Let retention remove the output of a run again.", _LOOK),
    "retention": Verb("runs.retention", "Set how long output is kept.", _LOOK),
    "queue": Verb("cluster.queues", "List and configure queues.", _LOOK),
    "login": Verb("access.login", "Log in to a cluster, and keep a token of your own.", _ACCESS),
    "logout": Verb("access.login", "Revoke the token of your login, and forget it.", _ACCESS),
    "whoami": Verb("access.whoami", "Show who you are, and what you may do.", _ACCESS),
    "user": Verb("access.users", "Add, list and remove people and service accounts.", _ACCESS),
    "member": Verb("access.members", "Give, list and take away roles in a project.", _ACCESS),
    "token": Verb("access.tokens", "Make, list and revoke tokens of users.", _ACCESS),
    "audit": Verb("access.audit", "List who changed what, logged in or was refused.", _ACCESS),
    "dev": Verb("cluster.dev", "Start a master and an agent in one process.", _CLUSTER),
    "serve": Verb("cluster.serve", "Start a master or an agent.", _CLUSTER),
    "agent": Verb("cluster.agents", "List, show, drain, assign, remove, invite and revoke agents.", _CLUSTER),
    "project": Verb("cluster.projects", "List, add and remove projects, and set their quotas.", _CLUSTER),
    "invitation": Verb("cluster.invitations", "List and revoke invitations and their join tokens.", _CLUSTER),
    "cluster": Verb("cluster.masters", "Show, extend, repair, back up and restore the masters.", _CLUSTER),
    "config": Verb("setup", "Show configuration keys, their values and origins.", _SETUP),
    "doctor": Verb("doctor", "Find problems on this machine and how to fix them.", _SETUP),
    "completion": Verb("setup", "Print the completion script for a shell.", _SETUP),
    "systemd": Verb("setup", "Print the systemd unit of a master or an agent.", _SETUP),
    "version": Verb("setup", "Print the version.", _SETUP),
}
#: What other tools call these verbs.
_ALIASES_ELSEWHERE: Final = {
    "ps": ("list", "ls", "status", "runs"),
    "show": ("get", "describe", "inspect"),
    "run": ("submit", "start", "exec", "apply"),
    "cancel": ("stop", "kill"),
    "rm": ("delete", "remove"),
    "logs": ("log", "tail"),
    "serve": ("server",),
    "dev": ("up",),
    "lint": ("validate", "check"),
    "retry": ("rerun",),
    "approve": ("reject", "unblock"),
    "cron": ("schedule",),
}


class LazyGroup(click.Group):
    """The root command. Imports the module of a verb only when it is needed, so that the overview is instant."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(VERBS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return declared(cmd_name) if cmd_name in VERBS else None

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = args[0] if args else ""
        if name and not name.startswith("-") and name not in VERBS:
            raise click.UsageError(f"no verb {name!r}{_nearest(name)}", ctx)
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for family in dict.fromkeys(verb.family for verb in VERBS.values()):
            with formatter.section(family):
                formatter.write_dl([(name, verb.summary) for name, verb in VERBS.items() if verb.family == family])


@click.group(
    cls=LazyGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
    help="""Pipelines of containers on many machines.

    Start with `pistage run FILE`: without a server it runs in an embedded cluster of its own.
    `pistage help VERB` explains a verb and its options.
    """,
)
@click.version_option(__version__, "--version", message="pistage %(version)s")
def cli() -> None:
    gc.enable()  # the verb is imported, and is called next


def declared(name: str) -> click.Command:
    """The command of a verb; imports its module."""
    module = importlib.import_module(f"pistage.cli.verbs.{VERBS[name].module}")
    command: click.Command = getattr(module, f"{name}_verb")
    command.short_help = VERBS[name].summary  # shells show it beside the verb
    return command


def main(argv: Sequence[str] | None = None) -> None:
    """Run the program and exit with its exit code."""
    gc.disable()  # until the verb is called: imports leave no garbage
    terminal.accept_all_characters()
    if os.path.expanduser("~") == "~":  # noqa: PTH111 - pathlib raises an error instead, in aiodocker at its import
        os.environ["HOME"] = "/"  # as container engines do for a user without an entry in /etc/passwd
    code = execute(argv)
    try:
        sys.stdout.flush()
    except BrokenPipeError:
        leave_pipe()
    except OSError as error:
        # The last output may meet the full disk only now, or again: some Pythons keep it and flush it at exit.
        code = code or _report_error(error)
        leave_pipe()
    gc.freeze()  # the process ends: no need to search for garbage
    sys.exit(code)


def execute(argv: Sequence[str] | None = None) -> int:
    """Run one command line and return its exit code. All errors end here, as a message and a hint on stderr."""
    words = list(sys.argv[1:] if argv is None else argv)
    try:
        result = _call_verb(words)
    except click.exceptions.Exit as end:  # after --help and --version
        return end.exit_code
    except BrokenPipeError:  # normal for `pistage logs … | head`
        leave_pipe()
        return CLOSED_PIPE
    except (Exception, KeyboardInterrupt) as error:
        return _report_error(error)
    return result if isinstance(result, int) else 0


def _call_verb(words: list[str]) -> Any:
    if os.environ.get("_PISTAGE_COMPLETE"):
        cli.main(words, prog_name="pistage")  # answers the shell, and exits
    if words[:1] == ["help"]:
        words = [*(word for word in words if word != "help"), "--help"]  # `help help` is about all verbs, too
    # Not by `cli.main`, which has its own messages and exit codes for Ctrl-C, an EOFError and a closed pipe.
    with cli.make_context("pistage", words) as context:
        return cli.invoke(context)


def _nearest(name: str) -> str:
    elsewhere = (verb for verb, aliases in _ALIASES_ELSEWHERE.items() if name in aliases)
    near = next(elsewhere, None) or closest_match(name, VERBS)
    return f"; did you mean {near}?" if near else "; see pistage --help"


def _report_error(error: BaseException) -> int:
    """Print an error; returns its exit code."""
    match error:
        case click.ClickException():
            error.show()
            if "unexpected extra argument" in error.message:
                terminal.echo("A name with spaces needs quotes: 'Night Build#7'", err=True)
            code = error.exit_code
        case PistageError():
            _show(error)
            code = error.exit_code
        # Files of our own are reported where they are written.
        case OSError(errno=errno.ENOSPC | errno.EDQUOT | errno.EIO):
            full = PistageError(
                Code.STORAGE, f"cannot write the output: {error.strerror}", hint="make room where it is written to"
            )
            _show(full)
            code = full.exit_code
        case KeyboardInterrupt():
            terminal.echo("interrupted", err=True)
            code = INTERRUPTED
        case _:  # a bug must not look like a failed run
            import traceback

            traceback.print_exception(error)
            bug = PistageError(Code.INTERNAL, f"internal error: {error!r}", hint="please report the lines above")
            _show(bug)
            code = bug.exit_code
    return code


def _show(error: PistageError) -> None:
    from pistage.cli.screen import findings

    found = findings.of(error)
    for finding in found:
        terminal.echo(findings.line(finding, str(error.details.get("file", ""))), err=True)
    is_told = findings.has_error(found)
    message = findings.verdict(found, str(error.details.get("file", ""))) if is_told else error.message
    terminal.echo(f"{terminal.styled('error', fg='red', bold=True)}: {terminal.clean(message)}", err=True)
    if error.hint and not is_told:
        terminal.echo(f"{terminal.styled('hint', fg='cyan')}: {terminal.clean(error.hint)}", err=True)


def leave_pipe() -> None:
    """Replace a stdout that is closed or full: the interpreter would complain when it flushes at exit."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
