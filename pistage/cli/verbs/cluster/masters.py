"""The verb `cluster`: most of it asks the masters; `init|key|authority|join|restore|recover` work offline.

The last three work on the data directory of a stopped master, on its machine and with its configuration.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from pistage.cli import group_status
from pistage.cli.arguments import options
from pistage.cli.connection import ask, connected
from pistage.cli.process import signals
from pistage.cli.root import CommandGroup
from pistage.cli.screen import stdio, terminal
from pistage.client import Client
from pistage.config.client import ClientConfig
from pistage.config.layers import Config, load, read_token
from pistage.config.services import MasterConfig
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from pistage.master.backup.taking import TakenBackup
    from pistage.master.recovery import MasterFiles

_BACKUPS_SINCE: Final = 4  # the version of commands; earlier masters give only snapshots


cluster_verb = CommandGroup(
    "cluster",
    help="""Show, extend, repair, back up and restore the group of masters.

    MASTER is an id, a prefix of it, a URL or its address, such as 10.0.0.1:8470.
    """,
)


@cluster_verb.command(
    "status",
    help="""Show the masters and how many of them may fail.

    Includes the leader, the voters, and the progress of each.
    """,
)
@stdio.format_option("table", "json", "yaml")
@connected()
async def cluster_status(client: Client, *, fmt: str) -> None:
    picture = await group_status.fetch_group_status(client)
    if fmt != "table":
        stdio.print_value(picture, fmt=fmt)
        return
    stdio.print_items(picture["masters"], group_status.columns(picture["masters"]), fmt=fmt)
    stdio.say(group_status.outlook(picture))
    if picture["restore"]:
        stdio.say(group_status.restore_note(picture["restore"]), fg="yellow")


@cluster_verb.command("transfer", help="Transfer leadership to MASTER, or to the most advanced master.")
@click.argument("master", default="")
@stdio.result_option
@connected()
async def transfer(client: Client, *, master: str, fmt: str = "table") -> None:
    leads = await client.transfer_leadership(master)
    stdio.say(f"master {leads['leader']} at {leads['leader_url']} leads")
    stdio.print_result(leads, fmt=fmt)


@cluster_verb.command(
    "remove",
    help="""Remove MASTER from the group for good.

    A leader hands over first. Refused if too few of the others would remain for a quorum.
    """,
)
@click.argument("master")
@stdio.result_option
@connected()
async def remove(client: Client, *, master: str, fmt: str = "table") -> None:
    answer = await client.remove_master(master)
    gone, left = answer["removed"], sum(one["is_voter"] for one in answer["masters"])
    stdio.say(f"master {gone['id']} at {gone['url'] or 'an unknown address'} is removed; voters left: {left}")
    stdio.say("stop it if it runs; `pistage cluster join` on its machine adds it again as a new member")
    stdio.print_result(answer, fmt=fmt)


@cluster_verb.command(
    "backup",
    help="""Add a backup of the cluster to DIRECTORY: its state, output and artifacts.

    Work goes on meanwhile. Each backup is a directory, named by its time and complete by itself; what it shares with
    the one before takes no more space. `pistage cluster restore` reads it. Lists what is lost, and fails then.
    """,
)
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@stdio.result_option
@options.client_options
def backup(*, directory: Path, config: Config[ClientConfig], fmt: str = "table") -> None:
    from pistage.master.backup.taking import take_backup

    async def take(client: Client) -> tuple[TakenBackup, list[str]]:
        cluster = await client.fetch_cluster()
        if cluster["command_version"] < _BACKUPS_SINCE:
            raise PistageError(
                Code.CONFLICT,
                "not every master can give a backup yet",
                hint="take `pistage cluster snapshot`, and upgrade them",
            )
        return await take_backup(client, directory), cluster["cluster_keys"]

    if not directory.absolute().parent.is_dir():
        raise PistageError(Code.USAGE, f"there is no directory {directory.absolute().parent}")
    taken, keys = ask(config, take)
    counts = {"runs": taken.runs, "artifacts": taken.artifacts, "fetched_bytes": taken.fetched_bytes}
    result = {"path": str(taken.path), **counts, "unreadable": list(map(str, taken.unreadable)), "cluster_keys": keys}
    unreadable = "\n".join(terminal.one_line(f"cannot read {one}") for one in taken.unreadable)
    stdio.print_result(result, fmt=fmt, text=unreadable or None)
    holds = f"the state, the output of {taken.runs} runs, {taken.artifacts} artifacts"
    stdio.say(f"{taken.path}: {holds}; {stdio.size(taken.fetched_bytes)} were fetched")
    _print_keys(keys)
    if taken.unreadable:
        raise PistageError(
            Code.STORAGE,
            f"the backup lacks what is listed: {len(taken.unreadable)} in all",
            hint="the rest of it can be restored; remove what is lost with `pistage rm` or `pistage artifact rm`",
        )


@cluster_verb.command(
    "confirm",
    help="""Confirm a restore or a recovery.

    Until then retention removes nothing, and no stored file and nothing in the archive is deleted. Pin again what was
    pinned since the backup first.
    """,
)
@stdio.result_option
@connected()
async def confirm(client: Client, fmt: str = "table") -> None:
    from pistage.client.backup import BackupCalls

    is_confirmed = await BackupCalls(client).confirm_restore()
    stdio.say("confirmed: what is old is deleted again" if is_confirmed else "there is no restore to confirm")
    stdio.print_result({"is_confirmed": is_confirmed}, fmt=fmt)


@cluster_verb.command(
    "snapshot",
    help="""Save the state of the cluster to FILE.

    The snapshot is complete and verified, and work goes on meanwhile. It contains runs, actions and agents, but neither
    output nor artifacts: `pistage cluster backup` has these, too. `pistage cluster restore` reads it.
    """,
)
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option(
    "--stale",
    is_flag=True,
    help="Save the state of the master that answers, even if it is behind; works without a leader.",
)
@stdio.result_option
@options.client_options
def snapshot(*, file: Path, stale: bool, config: Config[ClientConfig], fmt: str = "table") -> None:
    async def save(client: Client) -> tuple[int, list[str]]:
        size = await client.save_snapshot(file, is_stale=stale)
        return size, (await client.fetch_cluster()).get("cluster_keys") or []

    if not file.absolute().parent.is_dir():
        raise PistageError(Code.USAGE, f"there is no directory {file.absolute().parent}")
    size, keys = ask(config, save)
    stdio.say(f"{file}: {stdio.size(size)}")
    _print_keys(keys)
    stdio.print_result({"file": str(file), "size": size, "cluster_keys": keys}, fmt=fmt)


def _print_keys(keys: list[str]) -> None:
    if keys:
        stdio.say(f"the secrets in it are encrypted with the cluster key {' and '.join(keys)}: keep that file, too")


@cluster_verb.command(
    "init",
    help="""Write the configuration of a new cluster to DIRECTORY, with TLS on.

    A token, a cluster key, a file for each master, and one for commands. Copy the first two and its own file to each
    master, to the same directory.
    """,
)
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@click.option(
    "--master",
    "masters",
    multiple=True,
    metavar="ADDRESS",
    help="Where a master is reached, such as 10.0.0.1; repeatable.",
)
def init(*, directory: Path, masters: tuple[str, ...]) -> None:
    from pistage.cli.verbs.cluster.first_files import write_configuration

    write_configuration(directory, masters)


@cluster_verb.command(
    "key",
    help="""Write a cluster key to FILE.

    The masters encrypt secrets with it. Copy it to each of them, name it in their cluster_key_file, and keep a copy
    apart from backups: without it the secrets are lost. Only masters need it, never agents.
    """,
)
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option("--replace", is_flag=True, help="Put a new key before the one that FILE has.")
@stdio.result_option
def make_key(*, file: Path, replace: bool, fmt: str = "table") -> None:
    from pistage.master.secrets import cluster_key

    key = cluster_key.replace_key(file) if replace else cluster_key.make_key_file(file)
    stdio.say(f"{file}: cluster key {key.fingerprint}")
    if replace:
        stdio.say("copy it to every master and start them again in turn; then run `pistage secret rotate-key`")
        stdio.say(f"with TLS, set tls_ca of agents and commands to what `pistage cluster authority {file}` prints")
        stdio.say("after that, remove its second line on every master, and start them again in turn")
    stdio.print_result({"file": str(file), "fingerprint": key.fingerprint}, fmt=fmt)


# --- offline, on the machine of a stopped master -----------------------------------------------------------------


def master_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options of `serve --role master`; they arrive resolved, as `settings`."""

    @functools.wraps(function)
    def resolved(*args: Any, config_file: Path | None, flags: Mapping[str, object], **kwargs: Any) -> Any:
        return function(*args, settings=load(MasterConfig, flags=flags, file=config_file).settings, **kwargs)

    return options.config_file_option(options.keys_as_options("master")(resolved))


def _authorities(settings: MasterConfig) -> str:
    """What connections to the other masters trust."""
    if settings.tls == "off" or settings.cluster_key_file is None:
        return ""
    from pistage.master.tls.certificates import read_authorities

    return read_authorities(settings.cluster_key_file)


@cluster_verb.command(
    "authority",
    help="""Print the certificate authority that is derived from the cluster key in FILE.

    It is a certificate, and no secret. With `tls: on` all masters have certificates of this authority: set tls_ca of
    agents and clients to what is printed.
    """,
)
@click.argument("file", type=click.Path(dir_okay=False, exists=True, path_type=Path))
@click.option("--pem", "is_pem", is_flag=True, help="As PEM, which curl, Prometheus and browsers read.")
@stdio.result_option
def print_authority(*, file: Path, is_pem: bool, fmt: str = "table") -> None:
    from pistage.master.tls.certificates import read_authorities

    authorities = read_authorities(file)
    if is_pem:
        import base64
        import ssl

        pem = "".join(ssl.DER_cert_to_PEM_cert(base64.b64decode(one)) for one in authorities.split())
        authorities = pem.rstrip("\n")
    stdio.print_result({"authority": authorities}, fmt=fmt, text=authorities)


@cluster_verb.command(
    "join",
    help="""Prepare this machine's master to join a group.

    It becomes a new member of the group of its `peers`, or has its data replaced. Uses the configuration of `pistage
    serve --role master`; stop that master first. Old data is moved aside, output of steps stays. When the master
    starts, it joins by itself and replaces its former membership.
    """,
)
@click.option("--replace", is_flag=True, help="Replace the data even if it is intact.")
@master_options
def join(*, replace: bool, settings: MasterConfig) -> None:
    from pistage.master import recovery
    from pistage.master.group.bootstrap import advertised_url, peer_urls

    own = advertised_url(settings)
    others = sorted(peer_urls(settings) - {own})
    if not others:
        raise PistageError(
            Code.USAGE, "peers names no other master to join", hint="set peers to the URLs of masters of the group"
        )
    with recovery.hold(settings.data_dir):
        group_id, members = signals.run(group_status.fetch_group(others, read_token(settings), _authorities(settings)))
        made = recovery.join(
            settings.data_dir, recovery.GroupDescription(group_id=group_id, members=members), is_replaced=replace
        )
    _print_backup_location(made.aside)
    stdio.say(f"{settings.data_dir} is ready: master {made.identity.node_id} joins the group when it starts")
    stdio.say("now start it: `pistage serve --role master` with this configuration")


@cluster_verb.command(
    "restore",
    help="""Start a new group from a backup.

    FILE is a backup, a directory of backups, of which the newest is taken, or a snapshot. The group has one master, in
    an empty directory. Uses the configuration of `pistage serve --role master`. Lists what is undone and what cannot be
    read. The cluster keeps its id, so its agents reconnect; masters of the former group do not. Add others with
    `pistage cluster join`. While the cluster of the backup is running, this is a trial.
    """,
)
@click.argument("file", type=click.Path(exists=True, path_type=Path))
@click.option(
    "--trial", is_flag=True, help="Only to look at: the master runs nothing, sends no notices, deletes nothing."
)
@click.option("--replace", is_flag=True, help="Move aside the master that the directory has.")
@click.option("--cancel-unfinished", is_flag=True, help="Cancel the runs that had not ended: they may have since.")
@click.option(
    "--skip-numbers",
    type=click.IntRange(0, 10**9),
    metavar="N",
    help="How many numbers of runs and versions to skip; 10,000, and 10 for each second since the backup, unless set.",
)
@click.option("--without-key", is_flag=True, help="Restore it although the cluster key of its secrets is lost.")
@master_options
def restore(
    *,
    file: Path,
    without_key: bool,
    settings: MasterConfig,
    trial: bool = False,
    replace: bool = False,
    cancel_unfinished: bool = False,
    skip_numbers: int | None = None,
) -> None:
    from pistage.cli.verbs.cluster.restoring import restore_backup
    from pistage.master.recovery import RestoreChoices

    if trial and replace:
        raise click.UsageError("a trial replaces no master: give it a --data-dir of its own")
    choices = RestoreChoices(
        is_trial=trial, is_replacing=replace, cancels_unfinished=cancel_unfinished, skipped_numbers=skip_numbers
    )
    restore_backup(file, settings, choices, authorities=_authorities(settings), is_key_lost=without_key)


@cluster_verb.command(
    "recover",
    help="""Turn a surviving master into a group of its own.

    For when the majority of masters is lost for good. Uses the configuration of that master; stop it first. If several
    survive, recover only the most advanced one, never more than one.
    """,
)
@click.option("--force-new", is_flag=True, help="Do it. Changes that this master never received are lost.")
@master_options
def recover(*, force_new: bool, settings: MasterConfig) -> None:
    from pistage.cli.verbs.cluster.restoring import tell_next_steps, tell_of_undone
    from pistage.master import recovery
    from pistage.master.group.bootstrap import advertised_url

    own = advertised_url(settings)
    if not settings.data_dir.is_dir():
        raise recovery.no_master_in(settings.data_dir)
    with recovery.hold(settings.data_dir):
        holding = _recoverable(settings.data_dir)
        others = {url for url in (*holding.masters.values(), *settings.peers) if url.rstrip("/") != own}
        end = (holding.last_term, holding.last_index)
        group_id, token = holding.identity.group_id, read_token(settings)
        signals.run(group_status.refuse_if_alive(sorted(others), group_id, end, token, _authorities(settings)))
        _explain_recovery(settings.data_dir, holding)
        if not force_new:
            raise PistageError(
                Code.USAGE,
                "nothing was changed",
                hint="if the other masters are lost for good, confirm with --force-new; if they can be brought back,"
                " start them instead",
            )
        made = recovery.recover(settings.data_dir, own)
    _print_backup_location(made.aside)
    stdio.say(f"{settings.data_dir} is master {made.identity.node_id} now, a group of its own")
    tell_of_undone(settings.data_dir)
    tell_next_steps()


def _recoverable(data_dir: Path) -> MasterFiles:
    from pistage.master import recovery

    try:
        holding = recovery.inspect_directory(data_dir)
    except PistageError as error:
        raise PistageError(
            error.code,
            error.message,
            hint="recover another master that survived, or use a snapshot: `pistage cluster restore`",
        ) from None
    if holding is None or not holding.membership.members:
        raise recovery.no_master_in(data_dir)
    return holding


def _explain_recovery(data_dir: Path, holding: MasterFiles) -> None:
    stdio.say(
        f"{data_dir} holds master {holding.identity.node_id}, of {len(holding.membership.voters)} that vote;"
        f" its log ends at {holding.last_index}, its state is at {holding.applied_index}"
    )
    stdio.say(
        "warning: with --force-new it decides alone. Changes that the others committed without it are lost, though they"
        " were acknowledged; changes that it received but that were never acknowledged take effect. Masters of the"
        " old group must never run again except through `pistage cluster join`",
        fg="yellow",
        bold=True,
    )


def _print_backup_location(aside: Path | None) -> None:
    if aside is not None:
        stdio.say(f"the old data is in {aside}; delete it when it is not needed any more")
