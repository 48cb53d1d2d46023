"""Plans and applies the steps of `cluster init --install`."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path

from pistage.cli.commands.cluster.install import first_use
from pistage.cli.commands.cluster.install.configuration import missing_files
from pistage.cli.commands.cluster.install.dev_data import has_taken_over, pending_takeover
from pistage.cli.commands.cluster.install.machine import USER, InstallStep, LocalMachine, has_files
from pistage.cli.commands.cluster.install.options import PROXIED_PORT, InstallOptions
from pistage.cli.screen import stdio, terminal
from pistage.config.layers import load
from pistage.config.services import AgentConfig
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.value import replace


def install(machine: LocalMachine, options: InstallOptions, *, is_dry: bool) -> None:
    """Set up whatever is missing, or with `is_dry` only print the plan. Raises PistageError."""
    machine.check(needs_systemd=not options.phase)
    if options.is_behind_proxy:
        machine.check_privileged(PROXIED_PORT)
    for file in filter(None, (options.tls_cert, options.tls_key)):
        machine.refuse_if_hidden(file, hint=f"move the file to {machine.config_dir}")
    options.check()
    try:
        for step in list(_plan(machine, options)):
            if is_dry:
                terminal.echo(terminal.one_line(step.title))
            else:
                stdio.print_message(step.title)
                step.apply()
    except OSError as error:
        message = f"{error.filename}: {error.strerror}"
        hint = "remove the cause, and repeat the command"
        raise PistageError(Code.STORAGE, message, hint=hint) from None
    if not is_dry and options.phase != "files":
        _print_next(machine, options)


def _plan(machine: LocalMachine, options: InstallOptions) -> Iterator[InstallStep]:
    """Yield the steps that remain.

    A machine without systemd is set up by two commands, and something else starts the services. `--phase files` runs
    before the master starts, and only writes files. `--phase cluster` runs while the master is up.
    """
    yield from _plan_user_and_files(machine, options)
    if options.phase != "files":
        yield from _plan_running_cluster(machine, options)
    elif not has_files(machine.master_dir):
        create = partial(machine.make_directory, machine.master_dir, 0o700, f"{USER}:{USER}")
        yield InstallStep(title=f"create {machine.master_dir}", apply=create)


def _plan_user_and_files(machine: LocalMachine, options: InstallOptions) -> Iterator[InstallStep]:
    # `dev_dir` is the directory of --from-dev, unless an earlier installation has already copied its data.
    dev_dir = options.dev_dir if options.dev_dir and not has_taken_over(machine, options.dev_dir) else None
    takeover = list(pending_takeover(machine, dev_dir)) if dev_dir else []
    has_user, _ = machine.call("id", USER)
    if not has_user:
        yield InstallStep(title=f"create the user {USER}", apply=machine.add_user)
    yield from missing_files(machine, replace(options, dev_dir=dev_dir))
    for file in filter(None, (options.tls_cert, options.tls_key)):
        yield InstallStep(title=f"check that {USER} can read {file}", apply=partial(machine.check_readable, file))
    yield from takeover


def _plan_running_cluster(machine: LocalMachine, options: InstallOptions) -> Iterator[InstallStep]:
    has_systemd = not options.phase
    if has_systemd:
        yield from _start(machine, "pistage-master")
    if first_use.needs_join(machine):
        yield InstallStep(title="join the local agent", apply=partial(first_use.join_agent, machine, options))
    if has_systemd:
        yield from _start(machine, "pistage-agent")
    title = f"make the project strict and invite {options.admin}, unless the cluster has an administrator"
    yield InstallStep(title=title, apply=partial(first_use.invite_administrator, machine, options.admin))


def _start(machine: LocalMachine, unit: str) -> Iterator[InstallStep]:
    def start() -> None:
        machine.run("systemctl", "daemon-reload")
        machine.run("systemctl", "enable", "--now", unit, hint=f"see `journalctl -u {unit}`, and repeat the command")

    def answers_yes(question: str) -> bool:
        has_succeeded, _output = machine.call("systemctl", question, unit)
        return has_succeeded

    if not (answers_yes("is-enabled") and answers_yes("is-active")):
        yield InstallStep(title=f"enable and start {unit}", apply=start)


def _print_next(machine: LocalMachine, options: InstallOptions) -> None:
    if options.is_behind_proxy:
        stdio.print_message(f"let the proxy forward {options.url.removesuffix(':443')} to {options.local_url}")
    elif options.tls_cert is None:
        stdio.print_message(f"browsers and Git providers must trust the CA in {machine.config_dir / 'ca.pem'}")
    stdio.print_message(f"back up {machine.key_file}: without it the secrets of the cluster are lost")
    stdio.print_message(_about_builds(machine.config_dir / "agent.yaml"))
    if options.dev_dir and exists(options.dev_dir.joinpath("cluster-key")):
        stdio.print_message(f"once you have seen your runs, delete {options.dev_dir}: it has that key too", fg="yellow")
    has_git, _ = machine.call("git", "version")
    if not has_git:
        stdio.print_message("install Git and restart both services before you add a repository", fg="yellow")


def _about_builds(file: Path) -> str:
    if load(AgentConfig, environ={}, file=file).settings.allow_build:
        return f"image builds are allowed by `allow_build: true` in {file}"
    return (
        "image builds are not allowed, because they need a privileged container; to allow them, add the line "
        f"`allow_build: true` to {file}, and restart the agent"
    )
