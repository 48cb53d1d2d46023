"""The `cluster` commands, which set up, inspect, back up, restore and recover the masters.

Most subcommands send requests to the masters, but `init|key|authority|join|restore|recover` work offline. The last
three operate on the data directory of a stopped master, on its machine and with its configuration.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from pistage.cli import cluster_status as group_status
from pistage.cli.arguments import options
from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.connection import call_cluster, connected
from pistage.cli.local.system import refuse_unless_local_runs
from pistage.cli.process import signals
from pistage.cli.screen import stdio, terminal
from pistage.cli.screen.meter import progress_meter
from pistage.client import Client
from pistage.config.client import ClientConfig
from pistage.config.layers import Config, load, read_token
from pistage.config.services import MasterConfig
from pistage.errors import Code, PistageError
from pistage.file_status import is_dir
lazy from pistage.cli.commands.cluster.init_files import as_pem, master_url, write_configuration
lazy from pistage.cli.commands.cluster.install.machine import LocalMachine
lazy from pistage.cli.commands.cluster.install.options import InstallOptions
lazy from pistage.cli.commands.cluster.install.steps import install
lazy from pistage.cli.commands.cluster.restore import print_next_steps, print_reverted_changes, restore_backup
lazy from pistage.client.backup import BackupCalls
lazy from pistage.master import recovery
lazy from pistage.master.backup.create import take_backup
lazy from pistage.master.consensus.bootstrap import advertised_url, peer_urls
lazy from pistage.master.recovery import RestoreChoices
lazy from pistage.master.secrets import cluster_key
lazy from pistage.master.tls.certificates import read_authorities

if TYPE_CHECKING:
    from pistage.master.backup.create import TakenBackup
    from pistage.master.recovery import MasterFiles

_BACKUPS_SINCE: Final = 4  # First Raft command version that supports backups; older masters offer only snapshots.
_HTTPS_PORT: Final = 443
_FILE: Final = click.Path(dir_okay=False, exists=True, path_type=Path)


cluster_verb = CommandGroup(
    "cluster",
    help="""Set up, inspect, repair, back up and restore the masters of a cluster.

    MASTER is an ID, an ID prefix, a URL, or an address such as 10.0.0.1:8470.
    """,
)


@cluster_verb.command(
    "status",
    help="""Show the leader, the voters, their replication lag, how many masters can fail, and what uses their disks.

    Cluster administrators also see the last backup, and failures of commit statuses, notifications and other outgoing
    work.
    """,
)
@stdio.format_option("table", "json", "yaml")
@connected()
async def cluster_status(client: Client, *, fmt: str) -> None:
    status = await group_status.fetch_group_status(client, with_disk_usage=True)
    if fmt != "table":
        stdio.print_value(status, fmt=fmt)
        return
    stdio.print_items(status["masters"], group_status.columns(status["masters"]), fmt=fmt)
    if any(master["disk_usage"] for master in status["masters"]):
        terminal.echo("")
        stdio.print_items(status["masters"], group_status.disk_columns(status["masters"]), fmt=fmt)
    stdio.print_message(group_status.health_summary(status))
    if status["runs_to_compact"]:
        stdio.print_message(f"finished runs that wait for history compaction: {status['runs_to_compact']:,}")
    for line, is_warning in group_status.outgoing_lines(status):
        stdio.print_message(line, fg="yellow" if is_warning else None)
    if status["restore"]:
        stdio.print_message(group_status.restore_note(status["restore"]), fg="yellow")


@cluster_verb.command("transfer", help="Transfer leadership to MASTER. Default: the most up-to-date master.")
@click.argument("master", default="")
@stdio.result_option
@connected()
async def transfer(client: Client, *, master: str, fmt: str = "table") -> None:
    answer = await client.transfer_leadership(master)
    stdio.print_message(f"master {answer['leader']} at {answer['leader_url']} is the leader")
    stdio.print_result(answer, fmt=fmt)


@cluster_verb.command(
    "remove",
    help="""Remove MASTER from the cluster permanently.

    A leader transfers leadership first. The command fails if the remaining masters would have no quorum.
    """,
)
@click.argument("master")
@stdio.result_option
@connected()
async def remove(client: Client, *, master: str, fmt: str = "table") -> None:
    answer = await client.remove_master(master)
    gone = answer["removed"]
    left = sum(one["is_voter"] for one in answer["masters"])
    stdio.print_message(f"master {gone['id']} at {gone['url'] or 'an unknown address'} is removed; voters left: {left}")
    stdio.print_message(
        "stop the master if it is running; `pistage cluster join` on its machine adds it again as a new member"
    )
    stdio.print_result(answer, fmt=fmt)


@cluster_verb.command(
    "backup",
    help="""Back up the cluster's state, logs and artifacts to DIRECTORY.

    The cluster keeps working during the backup. Each backup is a complete subdirectory with a timestamp as its name.
    Data that the previous backup holds takes no extra space, and an interrupted backup continues. If data cannot be
    read, the command lists it and fails. Restore with `pistage cluster restore`.
    """,
)
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@click.option("--verify", is_flag=True, help="Read all data of the previous backup, and download damaged data again.")
@stdio.result_option
@options.client_options
def backup(*, directory: Path, config: Config[ClientConfig], fmt: str = "table", verify: bool = False) -> None:
    async def take(client: Client) -> tuple[TakenBackup, list[str]]:
        cluster = await client.fetch_cluster()
        if cluster["command_version"] < _BACKUPS_SINCE:
            raise PistageError(
                Code.CONFLICT,
                "some masters do not support backups yet",
                hint="use `pistage cluster snapshot`, and upgrade the masters",
            )
        with progress_meter() as progress:
            return await take_backup(client, directory, progress, verifies_all=verify), cluster["cluster_keys"]

    if not is_dir(directory.absolute().parent):
        raise PistageError(Code.USAGE, f"there is no directory {directory.absolute().parent}")
    taken, keys = call_cluster(config, take)
    counts = {"runs": taken.runs, "artifacts": taken.artifacts, "fetched_bytes": taken.fetched_bytes}
    result = {"path": str(taken.path), **counts, "unreadable": list(map(str, taken.unreadable)), "cluster_keys": keys}
    unreadable = "\n".join(terminal.one_line(f"cannot read {one}") for one in taken.unreadable)
    stdio.print_result(result, fmt=fmt, text=unreadable or None)
    contents = f"the state, the logs of {taken.runs} runs, {taken.artifacts} artifacts"
    stdio.print_message(f"{taken.path}: {contents}; {stdio.size(taken.fetched_bytes)} were fetched")
    _print_keys(keys)
    if taken.unreadable:
        raise PistageError(
            Code.STORAGE,
            f"the backup is incomplete: {len(taken.unreadable)} listed items could not be read",
            hint="the rest can be restored; remove the lost items with `pistage rm` or `pistage artifact rm`",
        )


@cluster_verb.command(
    "confirm",
    help="""Confirm a restore or recovery, so that old data is deleted again.

    Until you confirm, retention is suspended and no stored or archived file is deleted. Before you confirm, pin the
    runs that were pinned after the backup.
    """,
)
@click.option(
    "--new-environments",
    is_flag=True,
    help="Also allow first deployments to new environments without an admin's approval.",
)
@stdio.result_option
@connected()
async def confirm(client: Client, fmt: str = "table", *, new_environments: bool = False) -> None:
    is_confirmed = await BackupCalls(client).confirm_restore(new_environments=new_environments)
    stdio.print_message(
        "confirmed: retention deletes old data again" if is_confirmed else "there is no restore to confirm"
    )
    if new_environments:
        stdio.print_message("the first deployment to a new environment needs no admin's approval")
    stdio.print_result({"is_confirmed": is_confirmed}, fmt=fmt)


@cluster_verb.command(
    "snapshot",
    help="""Save a verified snapshot of the cluster's state to FILE.

    The cluster keeps working meanwhile. A snapshot contains runs, actions and agents, but no logs or artifacts; use
    `pistage cluster backup` to include those. Restore with `pistage cluster restore`.
    """,
)
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option(
    "--stale",
    is_flag=True,
    help="Use the master that responds, even if it is behind. Works without a leader.",
)
@stdio.result_option
@options.client_options
def snapshot(*, file: Path, stale: bool, config: Config[ClientConfig], fmt: str = "table") -> None:
    async def save(client: Client) -> tuple[int, list[str]]:
        with progress_meter() as progress:
            size = await client.save_snapshot(file, is_stale=stale, progress=progress)
        return size, (await client.fetch_cluster()).get("cluster_keys") or []

    if not is_dir(file.absolute().parent):
        raise PistageError(Code.USAGE, f"there is no directory {file.absolute().parent}")
    size, keys = call_cluster(config, save)
    stdio.print_message(f"{file}: {stdio.size(size)}")
    _print_keys(keys)
    stdio.print_result({"file": str(file), "size": size, "cluster_keys": keys}, fmt=fmt)


def _print_keys(keys: list[str]) -> None:
    if keys:
        stdio.print_message(
            f"secrets are encrypted with the cluster key {' and '.join(keys)}: back up the key file too"
        )


@cluster_verb.command(
    "init",
    help="""Set up this machine, or write the configuration of a new cluster to DIRECTORY.

    With --install, creates the user pistage, /etc/pistage and systemd services for a master and an agent. It starts
    them, and prints a link for the first administrator. A repeated command adds only what is missing.

    Otherwise, writes a token, a cluster key, a configuration file with TLS for each master, and one for clients. Copy
    the token, the key and the master's own file to the same directory on each master.
    """,
)
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path), required=False)
@click.option(
    "--master",
    "masters",
    multiple=True,
    metavar="ADDRESS",
    help="Address of a master, such as 10.0.0.1; repeatable.",
)
@click.option("--install", "is_install", is_flag=True, help="Set up and start a master and an agent. Needs root.")
@click.option("--admin", metavar="NAME", help="With --install: name of the first administrator. Default: admin.")
@click.option(
    "--runtime", type=click.Choice(["docker", "oci"]), help="With --install: the agent's runtime. Default: docker."
)
@click.option("--tls-cert", type=_FILE, help="With --install: certificate for browsers and webhooks, in PEM.")
@click.option("--tls-key", type=_FILE, help="With --install: private key for --tls-cert.")
@click.option(
    "--behind-proxy",
    "is_behind_proxy",
    is_flag=True,
    help="With --install: a reverse proxy on this machine serves ADDRESS and terminates TLS.",
)
@click.option(
    "--from-dev",
    "dev_dir",
    type=click.Path(file_okay=False, exists=True, path_type=Path),
    help="With --install: take over this data directory of `pistage dev`.",
)
@click.option(
    "--phase",
    type=click.Choice(["files", "cluster"]),
    help="With --install, for containers: use no systemd, and only write the files or prepare the running cluster.",
)
@click.option("--dry-run", "is_dry", is_flag=True, help="With --install: print the plan, and change nothing.")
def init(
    *, directory: Path | None, masters: tuple[str, ...], is_install: bool = False, is_dry: bool = False, **given: Any
) -> None:
    refuse_unless_local_runs("the configuration of masters needs")
    # `given` has the remaining options, such as `admin` and `tls_cert`. They all belong to --install.
    if is_install:
        install_options = {key: value for key, value in given.items() if value is not None}
        _install(directory, masters, install_options, is_dry=is_dry)
    elif is_dry or any(given.values()):
        raise click.UsageError("all options except --master need --install")
    elif directory is None:
        raise click.UsageError("give a DIRECTORY for the files, or --install to set up this machine")
    else:
        write_configuration(directory, masters)


def _install(directory: Path | None, masters: tuple[str, ...], given: Mapping[str, Any], *, is_dry: bool) -> None:
    """Carry out `cluster init --install`. `given` has the other options, named like the fields of `InstallOptions`."""
    machine = LocalMachine()
    if directory is not None and directory.absolute() != machine.config_dir:
        raise click.UsageError(f"--install always writes to {machine.config_dir}; omit DIRECTORY")
    if len(masters) != 1 or "," in masters[0]:
        raise click.UsageError("--install needs the one address of this machine, such as --master ci.example.org")
    url = master_url(masters[0], _HTTPS_PORT) if given["is_behind_proxy"] else master_url(masters[0])
    values: dict[str, Any] = {key: one.absolute() if isinstance(one, Path) else one for key, one in given.items()}
    install(machine, InstallOptions(url=url, **values), is_dry=is_dry)


@cluster_verb.command(
    "key",
    help="""Generate a cluster key in FILE.

    The masters encrypt secrets with this key. Copy the file to every master and set cluster_key_file. Keep a copy
    separate from your backups: without the key, the secrets are lost. Agents never need the key.
    """,
)
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option("--replace", is_flag=True, help="Rotate: add a new key in front of the key in FILE.")
@stdio.result_option
def make_key(*, file: Path, replace: bool, fmt: str = "table") -> None:
    key = cluster_key.replace_key(file) if replace else cluster_key.make_key_file(file)
    stdio.print_message(f"{file}: cluster key {key.fingerprint}")
    if replace:
        stdio.print_message(
            "copy the file to every master and restart them one at a time; then run `pistage secret rotate-key`"
        )
        stdio.print_message(
            f"with TLS, set tls_ca on agents and clients to the output of `pistage cluster authority {file}`"
        )
        stdio.print_message("after that, remove the file's second line on every master, and restart them one at a time")
    stdio.print_result({"file": str(file), "fingerprint": key.fingerprint}, fmt=fmt)


# --- offline commands, run on the machine of a stopped master --------------------------------------------------------


def master_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options of `serve --role master`. The command receives the resolved configuration as `settings`."""

    @functools.wraps(function)
    def resolved(*args: Any, config_file: Path | None, flags: Mapping[str, object], **kwargs: Any) -> Any:
        refuse_unless_local_runs("a master's data directory needs")
        return function(*args, settings=load(MasterConfig, flags=flags, file=config_file).settings, **kwargs)

    # These decorators supply the arguments `flags` and `config_file` of `resolved`.
    with_flags = options.keys_as_options("master")(resolved)
    return options.config_file_option(with_flags)


def _authorities(settings: MasterConfig) -> str:
    """Return the CA certificates to trust when connecting to other masters, or "" if there is no cluster CA."""
    if settings.tls == "off" or settings.cluster_key_file is None:
        return ""
    return read_authorities(settings.cluster_key_file)


@cluster_verb.command(
    "authority",
    help="""Print the CA certificate that is derived from the cluster key in FILE.

    The certificate is not secret. With `tls: on`, this CA signs the certificates of all masters. Set tls_ca on agents
    and clients to the output.
    """,
)
@click.argument("file", type=click.Path(dir_okay=False, exists=True, path_type=Path))
@click.option("--pem", "is_pem", is_flag=True, help="Print PEM, for curl, Prometheus and browsers.")
@stdio.result_option
def print_authority(*, file: Path, is_pem: bool, fmt: str = "table") -> None:
    authorities = read_authorities(file)
    if is_pem:
        authorities = as_pem(authorities).rstrip("\n")
    stdio.print_result({"authority": authorities}, fmt=fmt, text=authorities)


@cluster_verb.command(
    "join",
    help="""Prepare the master on this machine to join the cluster of its `peers`.

    Stop the master first, and pass the same configuration as to `pistage serve --role master`. The old state is moved
    aside, and logs are kept. At its next start, the master joins as a new member and replaces its former membership.
    """,
)
@click.option("--replace", is_flag=True, help="Replace the data even if it is intact.")
@master_options
def join(*, replace: bool, settings: MasterConfig) -> None:
    own_url = advertised_url(settings)
    others = sorted(peer_urls(settings) - {own_url})
    if not others:
        raise PistageError(
            Code.USAGE,
            "the `peers` setting lists no other master to join",
            hint="set peers to the URLs of the cluster's masters",
        )
    with recovery.hold(settings.data_dir):
        group_id, members = signals.run(group_status.fetch_group(others, read_token(settings), _authorities(settings)))
        prepared = recovery.join(
            settings.data_dir, recovery.GroupDescription(group_id=group_id, members=members), is_replaced=replace
        )
    _print_backup_location(prepared.aside)
    stdio.print_message(
        f"{settings.data_dir} is ready: master {prepared.identity.node_id} joins the cluster when it starts"
    )
    stdio.print_message("now start it: `pistage serve --role master` with this configuration")


@cluster_verb.command(
    "restore",
    help="""Restore a backup as a cluster with one master.

    FILE is a backup, a directory of backups (the newest is used), or a snapshot. Pass the same configuration as to
    `pistage serve --role master`, with an empty data directory. The command cancels the runs that were unfinished. It
    lists them, the changes that the restore reverts, and the data that cannot be read.

    The cluster keeps its ID, so agents reconnect. The former masters do not: add masters with `pistage cluster join`.
    If the original cluster is still running, the command performs a test restore.
    """,
)
@click.argument("file", type=click.Path(exists=True, path_type=Path))
@click.option(
    "--trial", is_flag=True, help="Test restore: the master starts no runs, sends no notifications and deletes nothing."
)
@click.option("--replace", is_flag=True, help="Move existing data in the data directory aside.")
@click.option(
    "--skip-numbers",
    type=click.IntRange(0, 10**9),
    metavar="N",
    help="Run and version numbers to skip. Default: 10,000 plus 10 for each second since the backup.",
)
@click.option("--without-key", is_flag=True, help="Restore even though the cluster key, and so the secrets, are lost.")
@master_options
def restore(
    *,
    file: Path,
    without_key: bool,
    settings: MasterConfig,
    trial: bool = False,
    replace: bool = False,
    skip_numbers: int | None = None,
) -> None:
    if trial and replace:
        raise click.UsageError("--trial cannot be used with --replace: give the test restore its own --data-dir")
    choices = RestoreChoices(is_trial=trial, is_replacing=replace, skipped_numbers=skip_numbers)
    restore_backup(file, settings, choices, authorities=_authorities(settings), is_key_lost=without_key)


@cluster_verb.command(
    "recover",
    help="""Recover from a permanent loss of quorum by making a surviving master a cluster of one.

    Stop the master first, and pass its configuration. If several masters survive, recover only the most up-to-date one.
    """,
)
@click.option(
    "--force-new", is_flag=True, help="Confirm the recovery. Changes that this master never received are lost."
)
@master_options
def recover(*, force_new: bool, settings: MasterConfig) -> None:
    own_url = advertised_url(settings)
    if not is_dir(settings.data_dir):
        raise recovery.no_master_in(settings.data_dir)
    with recovery.hold(settings.data_dir):
        with progress_meter() as progress:
            progress("checking the state", 0, 0)  # only a label, without the amounts done and in total
            files = _recoverable(settings.data_dir)
        _check_other_masters(settings, files, own_url)
        _explain_recovery(settings.data_dir, files)
        if not force_new:
            raise PistageError(
                Code.USAGE,
                "nothing was changed",
                hint="if the other masters are lost permanently, confirm with --force-new; if they can be brought back,"
                " start them instead",
            )
        with progress_meter() as progress:
            prepared = recovery.recover(settings.data_dir, own_url, progress)
    _print_backup_location(prepared.aside)
    stdio.print_message(
        f"{settings.data_dir} is master {prepared.identity.node_id} now, the only master of its cluster"
    )
    print_reverted_changes(settings.data_dir)
    print_next_steps()


def _recoverable(data_dir: Path) -> MasterFiles:
    """Describe the master whose data is in `data_dir`. Raise PistageError if it is damaged or was never a member."""
    try:
        files = recovery.inspect_directory(data_dir)
    except PistageError as error:
        raise PistageError(
            error.code,
            error.message,
            hint="recover another master that survived, or use a snapshot: `pistage cluster restore`",
        ) from None
    if files is None or not files.membership.members:
        raise recovery.no_master_in(data_dir)
    return files


def _check_other_masters(settings: MasterConfig, files: MasterFiles, own_url: str) -> None:
    """Ask the cluster's other masters, and raise PistageError if their answers rule out recovering this one."""
    others = {url for url in (*files.masters.values(), *settings.peers) if url.rstrip("/") != own_url}
    log_end = (files.last_term, files.last_index)
    group_id = files.identity.group_id
    token = read_token(settings)
    signals.run(group_status.refuse_if_alive(sorted(others), group_id, log_end, token, _authorities(settings)))


def _explain_recovery(data_dir: Path, files: MasterFiles) -> None:
    stdio.print_message(
        f"{data_dir} holds master {files.identity.node_id}, one of {len(files.membership.voters)} voters;"
        f" its log ends at {files.last_index}, its state is at {files.applied_index}"
    )
    stdio.print_message(
        "warning: --force-new makes this master the only voter. Changes committed without it are lost, even if they"
        " were acknowledged; changes that it received but that were never acknowledged take effect. Masters of the"
        " old cluster must never run again except through `pistage cluster join`",
        fg="yellow",
        bold=True,
    )


def _print_backup_location(aside: Path | None) -> None:
    """Print where the master's old data was moved. `aside` is None if nothing was moved."""
    if aside is not None:
        stdio.print_message(f"the old data is in {aside}; delete it when you no longer need it")
