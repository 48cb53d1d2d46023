"""The `doctor` command, which checks this machine's prerequisites and suggests fixes."""

from __future__ import annotations

import asyncio
import os
import platform
import shutil
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import click

from pistage import platforms
from pistage.cli.arguments import options
from pistage.cli.arguments.suggested_commands import with_project
from pistage.cli.local import oci_probes, probes
from pistage.cli.local.home import LocalDataDir
from pistage.cli.local.system import START_MACOS_ENGINE, refuse_unless_local_runs
from pistage.cli.permissive_defaults import HOW_TO_CLOSE, fetch_strictness, risks_in
from pistage.cli.screen import stdio, terminal
from pistage.cli.screen.stops import stop_subject, stop_text
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.value import Frozen, asdict
lazy from pistage.agent.runtimes.common import apparmor
lazy from pistage.agent.runtimes.kubernetes.checks import examine_cluster
lazy from pistage.agent.runtimes.oci.cgroups import would_move_processes
lazy from pistage.agent.runtimes.oci.tools import find_programs
lazy from pistage.cli import cluster_status
lazy from pistage.cli.commands.access.whoami import roles_of
lazy from pistage.cli.connection import find
lazy from pistage.client import Client, all_items
lazy from pistage.config.layers import load
lazy from pistage.config.services import AgentConfig

if TYPE_CHECKING:
    from pistage.api_types.stops import OwnedStop

_FREE_BYTES_MIN = 1024**3
_PROJECTS_MAX = 50  # the Git providers of at most this many projects are checked


class Check(Frozen):
    """The result of one check by `pistage doctor`.

    `verdict` is `fine` if the check passed, `note` for information, or `bad` for a problem that needs fixing.
    """

    name: str
    verdict: Literal["fine", "note", "bad"]
    text: str
    hint: str = ""


@click.command(
    "doctor",
    help="""Check this machine for problems and suggest fixes.

    Checks Python, the container engine, the oci runtime, the sandbox, Git, the data directory and its disk, the server,
    the token, TLS, what stops or expires soon, the stored actions and triggers that an upgrade affects, the connections
    to Git providers, and the permissive defaults of a project that is not strict. Changes nothing and pulls no images.
    Exits with 1 if something needs fixing.
    """,
)
@click.option(
    "--image",
    "images",
    multiple=True,
    metavar="IMAGE",
    help="Also check that this image is present or can be pulled.",
)
@click.option(
    "--kubernetes",
    "is_for_kubernetes",
    is_flag=True,
    help="Check the permissions and pod admission of a Kubernetes agent instead of this machine.",
)
@click.option(
    "--agent-config",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Configuration file of the Kubernetes agent. Implies --kubernetes.",
)
@stdio.format_option("table", "json", "yaml")
@options.client_options
def doctor_verb(
    *,
    images: tuple[str, ...],
    fmt: str,
    config: Config[ClientConfig],
    is_for_kubernetes: bool = False,
    agent_config: Path | None = None,
) -> int:
    is_for_kubernetes |= agent_config is not None
    if is_for_kubernetes and images:
        raise click.UsageError("--image cannot be used with --kubernetes")
    checks = asyncio.run(_kubernetes(agent_config) if is_for_kubernetes else _examine(config, images))
    if fmt == "table":
        colours = {"fine": "green", "note": "yellow", "bad": "red"}
        for check in checks:
            verdict = terminal.styled(check.verdict.ljust(4), fg=colours[check.verdict])
            terminal.echo(f"{verdict}  {check.name}: {terminal.one_line(check.text)}")
            if check.hint:
                terminal.echo(f"      {terminal.one_line(check.hint)}")
    else:
        stdio.print_value([asdict(check) for check in checks], fmt=fmt)
    return 1 if any(check.verdict == "bad" for check in checks) else 0


async def _examine(config: Config[ClientConfig], images: Sequence[str]) -> list[Check]:
    checks = [_python(), *_disk(config.settings.data_dir)]
    try:
        refuse_unless_local_runs()
    except PistageError as refusal:
        checks.append(Check(name="system", verdict="note", text=refusal.message, hint=refusal.hint or ""))
    else:
        runtimes = _engine_alone(images) if platforms.IS_MACOS else _runtimes(config.settings.data_dir, images)
        checks += [check async for check in runtimes]
    checks.append(_git())
    checks += await _server(config)
    return checks


async def _kubernetes(file: Path | None) -> list[Check]:
    refuse_unless_local_runs()
    # Only a check that has failed has a hint.
    return [
        Check(name=one.name, verdict="bad" if one.hint else "fine", text=one.text, hint=one.hint)
        async for one in examine_cluster(load(AgentConfig, file=file).settings)
    ]


def _python() -> Check:
    return Check(name="python", verdict="fine", text=f"{platform.python_version()} at {sys.executable}")


def _git() -> Check:
    if (git := shutil.which("git")) is None:
        hint = "install Git 2.31 or newer, and git-lfs if repositories use it"
        return Check(
            name="git",
            verdict="note",
            text="not installed: this machine cannot poll repositories or check out code",
            hint=hint,
        )
    has_lfs = shutil.which("git-lfs") is not None
    return Check(name="git", verdict="fine", text=f"{git}, {'with' if has_lfs else 'without'} git-lfs")


def _disk(directory: Path) -> list[Check]:
    # The directory may not exist yet. Its nearest existing ancestor is then checked.
    existing = next(path for path in (directory, *directory.absolute().parents) if exists(path))
    free = shutil.disk_usage(existing).free
    text = f"{stdio.size(free)} free for {directory}"
    if free < _FREE_BYTES_MIN:
        return [Check(name="disk", verdict="bad", text=text, hint="free some space, or set --data-dir to another disk")]
    if not os.access(existing, os.W_OK):
        return [Check(name="disk", verdict="bad", text=f"cannot write to {existing}", hint="set --data-dir")]
    return [Check(name="disk", verdict="fine", text=text)]


async def _runtimes(directory: Path, images: Sequence[str]) -> AsyncIterator[Check]:
    """Check the container engine, the oci runtime and the sandbox. One working runtime is enough.

    Images are checked with the runtime that a run would use.
    """
    settings = oci_probes.oci_settings(LocalDataDir(directory).agent_dir)
    engine = await probes.probe_engine(checks_limits=True)
    sandbox = await probes.probe_sandbox()
    # `doctor` must change nothing, so it skips a probe that would move processes to another cgroup. `oci` is then None.
    oci = None if find_programs() and would_move_processes() else await oci_probes.probe_oci(settings)
    may_use_oci = oci is None or oci.is_usable
    has_runtime = engine.is_usable or may_use_oci or sandbox.is_usable
    verdict_if_missing: Literal["note", "bad"] = "note" if has_runtime else "bad"
    for check in _engine_checks(engine, verdict_if_missing):
        yield check
    for check in _oci_checks(oci, verdict_if_missing):
        yield check
    yield _sandbox_check(sandbox, verdict_if_missing)
    for image in images:
        if may_use_oci and not engine.is_usable:
            yield _image(image, await oci_probes.check_oci_image(settings, image), "name it in PISTAGE_IMAGE_ARCHIVES")
        else:
            yield _image(image, await probes.probe_image(image), "load it into the engine")


def _engine_checks(engine: probes.Probe, verdict_if_missing: Literal["note", "bad"]) -> Iterator[Check]:
    if engine.is_usable:
        yield Check(name="engine", verdict="fine", text=engine.reason)
        for lack in engine.lacks:
            yield Check(name="engine lacks", verdict="note", text=lack)
    else:
        hint = "the docker runtime needs a Docker-compatible engine: install docker.io or podman, or set DOCKER_HOST"
        yield Check(name="engine", verdict=verdict_if_missing, text=engine.reason, hint=engine.hint or hint)


def _oci_checks(oci: probes.Probe | None, verdict_if_missing: Literal["note", "bad"]) -> Iterator[Check]:
    """Report the probe of the oci runtime. `oci` is None if the probe was skipped."""
    if oci is None:
        text = "not tried: it would first move the processes of this container to another cgroup"
        yield Check(name="oci", verdict="note", text=text, hint="`pistage run --runtime oci` does that")
    elif oci.is_usable:
        yield Check(name="oci", verdict="fine", text=f"containers run without an engine, using {oci.reason}")
        for lack in oci.lacks:
            yield Check(name="oci lacks", verdict="note", text=lack)
    else:
        needs = (
            "containers without an engine need the packages runc, iproute2 and slirp4netns; a user also needs uidmap"
        )
        hint = "; ".join(filter(None, (apparmor.restriction_hint(), needs)))
        yield Check(name="oci", verdict=verdict_if_missing, text=oci.reason, hint=hint)


def _sandbox_check(sandbox: probes.Probe, verdict_if_missing: Literal["note", "bad"]) -> Check:
    if sandbox.is_usable:
        return Check(name="sandbox", verdict="fine", text=f"available, using {sandbox.reason}")
    hint = sandbox.hint or "install bubblewrap, and allow unprivileged user namespaces"
    return Check(name="sandbox", verdict=verdict_if_missing, text=sandbox.reason, hint=hint)


async def _engine_alone(images: Sequence[str]) -> AsyncIterator[Check]:
    """Check the container engine and its images on macOS, where the other runtimes do not exist."""
    if not (engine := await probes.probe_engine(checks_limits=True)).is_usable:
        yield Check(name="engine", verdict="bad", text=engine.reason, hint=engine.hint or START_MACOS_ENGINE)
        return
    yield Check(name="engine", verdict="fine", text=engine.reason)
    for lack in engine.lacks:
        yield Check(name="engine lacks", verdict="note", text=lack)
    for image in images:
        yield _image(image, await probes.probe_image(image), "load it into the engine")


def _image(image: str, probe: probes.Probe, by_hand: str) -> Check:
    """Report the probe of an image.

    If the image is unavailable, the hint suggests saving it to an archive. `by_hand` completes that hint with what to
    do with the archive, such as "load it into the engine".
    """
    if probe.lacks:
        return Check(name=f"image {image}", verdict="note", text="; ".join((probe.reason, *probe.lacks)))
    if probe.is_usable:
        return Check(name=f"image {image}", verdict="fine", text=probe.reason)
    hint = f"make sure that the registry can be reached, or save the image to an archive and {by_hand}"
    return Check(name=f"image {image}", verdict="bad", text=probe.reason, hint=hint)


async def _server(config: Config[ClientConfig]) -> list[Check]:
    try:
        found = await find(config)
        if found is None:
            text = "none configured and no `pistage dev` here: `pistage run` uses an embedded cluster"
            return [Check(name="server", verdict="note", text=text)]
        servers, token, authorities = found
        async with Client(servers, token, tls_ca=authorities) as client:
            cluster = await client.fetch_cluster()
            user_checks = await _user_checks(client, config.settings.project)
    except PistageError as error:
        name = "token" if error.code in {Code.UNAUTHENTICATED, Code.FORBIDDEN} else "server"
        return [Check(name=name, verdict="bad", text=error.message, hint=error.hint or "")]
    verb = "responds" if len(servers) == 1 else "respond"
    text = f"{', '.join(servers)} {verb}, version {cluster.get('version')}, leader {cluster.get('leader')}"
    checks = [Check(name="server", verdict="fine", text=text), *user_checks]
    # Consider the addresses that the cluster and its masters report, and those that this client is configured with.
    if cluster_status.is_unencrypted([cluster, *cluster.get("masters", ()), *({"url": url} for url in servers)]):
        checks.append(
            Check(name="tls", verdict="note", text=cluster_status.UNENCRYPTED_WARNING, hint=cluster_status.SET_TLS)
        )
    return checks


async def _user_checks(client: Client, chosen: str | None) -> list[Check]:
    """Check for `pistage doctor` that the current user can access the configured project.

    `chosen` is that project, or None for the user's default. If the user has access, the project is checked too. Return
    an empty list if the masters are too old to have user accounts.
    """
    try:
        session = await client.fetch_session()
    except PistageError as error:
        if error.code is not Code.NOT_FOUND:
            raise
        return []
    if "projects" not in session:
        return []
    project = chosen or session["project"]
    accessible = [one["name"] for one in session["projects"]]
    text = f"{session['owner']}: {roles_of(session)}"
    if project in accessible:
        return [Check(name="user", verdict="fine", text=text), *await _project_checks(client, project, accessible)]
    hint = (
        f"set --project or PISTAGE_PROJECT to one of {', '.join(accessible)}"
        if accessible
        else "ask an admin for a role"
    )
    return [
        Check(name="user", verdict="bad", text=f"{text}; no access to the configured project {project!r}", hint=hint)
    ]


async def _project_checks(client: Client, project: str, accessible: Sequence[str]) -> list[Check]:
    """Check `project`'s rights, expiries and strictness, and the Git providers of the first `accessible` projects."""
    strictness = await fetch_strictness(client, project)
    checks = [Check(name="rights", verdict="note", text=one) for one in strictness.get("warnings", ())]
    stops = await _stops(client, project)
    checks += stops
    if risks := risks_in(strictness):
        text = f"project {project} is not strict; {'; '.join(risks)}"
        checks.append(Check(name="strict", verdict="note", text=text, hint=HOW_TO_CLOSE))
    for one in dict.fromkeys((project, *accessible[:_PROJECTS_MAX])):
        # `_stops` has already reported the expiring provider tokens of the configured project.
        reported = {check.text for check in stops} if one == project else set()
        checks += [check for check in await _providers(client, one) if check.text not in reported]
    return checks


async def _stops(client: Client, project: str) -> list[Check]:
    """Report a project's "stops": things that have stopped working, or will stop soon.

    A schedule, for example, stops when its owner loses their role. A token or a certificate stops when it expires.
    """
    try:
        stops = await all_items(partial(client.fetch_stops, project))
    except PistageError as error:
        if error.code not in {Code.NOT_FOUND, Code.FORBIDDEN}:  # older masters, or a visitor
            raise
        return []
    return [_check_of_stop(stop) for stop in stops]


def _check_of_stop(stop: OwnedStop) -> Check:
    if stop["cause"] == "upgrade":
        return Check(name="upgrade", verdict="note", text=f"{stop_subject(stop)} {stop['message']}", hint=stop["hint"])
    is_expiry = stop["cause"] == "expiry"
    return Check(
        name="expiry" if is_expiry else "owner",
        verdict="note" if stop["stops_at"] else "bad",  # without a time, it has already stopped
        text=stop["message"] if is_expiry else f"{stop_subject(stop)} {stop_text(stop)}",
        hint=with_project(stop["hint"]),
    )


async def _providers(client: Client, project: str) -> list[Check]:
    """Report the problems of a project's Git providers, such as a former address of the masters."""
    try:
        forges = (await client.fetch_forges(project=project))["items"]
    except PistageError as error:
        if error.code not in {Code.NOT_FOUND, Code.FORBIDDEN}:
            raise
        return []
    return [
        Check(
            name=f"Git provider {forge['name']} of project {project}",
            verdict="bad" if problem["kind"] == "address" else "note",
            text=problem["message"],
            hint=problem.get("hint", ""),
        )
        for forge in forges
        for problem in forge.get("problems", ())
    ]
