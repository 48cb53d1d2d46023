"""Implements `pistage cluster restore`, including test restores. It runs on the machine of a stopped master."""

from __future__ import annotations

import shlex
import sqlite3
from contextlib import closing
from functools import partial
from pathlib import Path

from pistage.cli import cluster_status
from pistage.cli.screen import stdio, terminal
from pistage.cli.screen.meter import progress_meter
from pistage.config.layers import read_token
from pistage.config.services import MasterConfig
from pistage.core.machine import meta
from pistage.errors import Code, PistageError
from pistage.master import recovery
from pistage.master.backup.restore import RestoredContents, find_backup
from pistage.master.backup.reverted_changes import describe_reverted_changes
from pistage.master.consensus.bootstrap import advertised_url
from pistage.master.secrets.cluster_key import read_cluster_keys
from pistage.master.secrets.needed_keys import needed_keys, try_keys
from pistage.master.state.layout import find_states
from pistage.master.state.queries import backup_queries
from pistage.master.state.queries.restore_queries import CONFIRM
from pistage.value import replace


def restore_backup(
    path: Path, settings: MasterConfig, choices: recovery.RestoreChoices, *, authorities: str, is_key_lost: bool
) -> None:
    """Restore a master's data directory from the backup at `path`, and print the result and next steps.

    If the backup's cluster is still running, only a test restore (a copy for inspection) is made. An error is raised
    instead if the user asked to replace that running cluster.

    Raises PistageError `storage` if the user requested a test restore and some data could not be read.
    """
    own = advertised_url(settings)
    source = find_backup(path)
    if not recovery.has_checksum(source.snapshot):
        stdio.print_message(f"warning: {source.snapshot} has no checksum, so damage may go unnoticed", fg="yellow")
    contents = RestoredContents(settings.data_dir, source.directory, settings.archive, reads_all=choices.is_trial)
    with recovery.hold(settings.data_dir):
        running_url = None if choices.is_trial else _living_master(source.snapshot, settings, authorities)
        if running_url and choices.is_replacing:
            raise PistageError(
                Code.CONFLICT,
                f"the cluster of this backup is running at {running_url}",
                hint="stop all its masters first; if a master lost its data, use `pistage cluster join`",
            )
        is_test_restore = choices.is_trial or bool(running_url)
        with progress_meter() as progress:
            restored = recovery.restore(
                settings.data_dir,
                source.snapshot,
                own,
                choices=replace(choices, is_trial=is_test_restore),
                check=partial(_try_cluster_key, settings=settings, is_lost=is_key_lost),
                fill=partial(contents.bring_back, progress=progress),
                progress=progress,
            )
        _print_contents(settings.data_dir, source.directory or source.snapshot, contents)
        print_reverted_changes(settings.data_dir)
    if restored.aside is not None:
        stdio.print_message(f"the old data is in {restored.aside}; delete it when you no longer need it")
    if running_url:
        stdio.print_message(
            f"warning: the cluster of this backup is running at {running_url}, so this is a test restore", fg="yellow"
        )
    if is_test_restore:
        _print_how_to_inspect(settings.data_dir)
    else:
        print_next_steps()
    if choices.is_trial and contents.unreadable:
        raise PistageError(
            Code.STORAGE,
            f"the test restore could not read everything: {len(contents.unreadable)} listed",
            hint="`pistage cluster backup --verify DIRECTORY` takes a new backup, with intact data from the masters",
        )


def print_reverted_changes(data_dir: Path) -> None:
    """Print the changes that a restore or recovery has reverted. The caller must hold the lock on `data_dir`."""
    (state,) = find_states(data_dir)
    with closing(backup_queries.open_snapshot(state)) as db:
        for line in describe_reverted_changes(db):
            stdio.print_message(line)


def print_next_steps() -> None:
    """Print the steps that turn the single restored master into a working cluster."""
    stdio.print_message("now start it: `pistage serve --role master` with this configuration")
    stdio.print_message(
        "then, for each other master: `pistage cluster join --replace` with its configuration, and start it"
    )
    stdio.print_message(f"then check the cluster: {CONFIRM}")


def _print_how_to_inspect(data_dir: Path) -> None:
    serve = f"pistage serve --role master --data-dir {shlex.quote(str(data_dir))}"
    stdio.print_message(
        f"to inspect the test restore: `{serve}` with this configuration, and its own --listen and --advertise"
    )
    stdio.print_message(f"it starts no runs, sends no notifications and deletes nothing; remove {data_dir} afterwards")


def _print_contents(data_dir: Path, source: Path, contents: RestoredContents) -> None:
    for one in contents.unreadable:
        terminal.echo(terminal.one_line(f"cannot read {one}"))
    stdio.print_message(f"{data_dir} holds {source}, as a cluster with one master")
    stdio.print_message(f"intact: the logs of {contents.runs} runs, and {contents.artifacts} artifacts")
    if contents.unreadable:
        stdio.print_message(f"warning: {len(contents.unreadable)} listed items could not be read", fg="yellow")
        stdio.print_message("another backup, or logs/ and files/ of a master, may still have them")
    if contents.later_runs:
        stdio.print_message(
            f"warning: {contents.later_runs} later runs have logs here: is there a newer backup?",
            fg="yellow",
        )


def _living_master(snapshot: Path, settings: MasterConfig, authorities: str) -> str | None:
    """Check whether the cluster that the snapshot was taken from is still running.

    Return the URL of one of its masters that reports a leader, or None.
    """
    try:
        with closing(backup_queries.open_snapshot(snapshot)) as db:
            cluster_id = meta.get(db, "cluster_id") or ""
            urls = sorted(set(backup_queries.master_urls(db).values()))
    except sqlite3.Error:
        return None  # the restore itself reports the damaged snapshot
    return cluster_status.find_alive(urls, cluster_id, read_token(settings), authorities)


def _try_cluster_key(state: Path, *, settings: MasterConfig, is_lost: bool) -> None:
    """Check that the configured cluster key can decrypt a backup's secrets, or raise PistageError `usage`.

    `is_lost` means that the user declared the key lost. In that case, skip the check and print how to start the master
    with a new key.
    """
    if is_lost:
        if needed := needed_keys(state):
            stdio.print_message(
                f"the secrets are lost: start the master with a new key and lost_cluster_keys: {','.join(needed)}",
                fg="yellow",
            )
    elif settings.cluster_key_file is not None:
        try_keys(state, read_cluster_keys(settings.cluster_key_file), lost=settings.lost_cluster_keys)
    elif needed := needed_keys(state):
        raise PistageError(
            Code.USAGE,
            f"the backup's secrets need the cluster key {' and '.join(needed)}, and cluster_key_file is not set",
            hint="set it to the file with that key; if it is lost, add --without-key",
        )
