"""The embedded cluster: a master and, if needed, an agent inside the CLI process, using the same code as `serve`.

Also chooses the runtime for the embedded agent.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from pistage import platforms
from pistage.background import wait_at_most
from pistage.cli.local import oci_probes, probes
from pistage.cli.local.home import Endpoint
from pistage.cli.local.system import START_MACOS_ENGINE, allow_many_open_files, refuse_unless_local_runs
from pistage.cli.process import signals
from pistage.config.layers import load
from pistage.config.local_mounts import opened_trees
from pistage.config.services import AgentConfig, MasterConfig
from pistage.core.plans.languages import DEFAULTS, SHELL
from pistage.core.plans.variants import and_variants
from pistage.core.runtimes import RUNTIMES, WITH_IMAGES
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.value import Frozen, replace
lazy from pistage.agent.service import AgentService
lazy from pistage.master.secrets import cluster_key, needed_keys
lazy from pistage.master.service import Master
lazy from pistage.master.state.layout import find_states

if TYPE_CHECKING:
    from pathlib import Path

    from pistage.cli.local.home import LocalDataDir
    from pistage.core.plans.plan import Plan
    from pistage.core.runtimes import RuntimeName

EPHEMERAL = "127.0.0.1:0"
_REGISTRATION_S = 300.0  # the longest wait for the embedded agent
#: The image for steps that name none, unless another default is configured, so that a first pipeline just runs.
DEFAULT_IMAGE = DEFAULTS[SHELL].image
#: The master and the agent are suspended together (Ctrl-Z, a sleeping laptop), so the lease must outlast a suspension.
_LEASE_S = 86400.0
#: Time at shutdown to deliver the notifications of runs that just finished. The next cluster on this data directory
#: retries the rest.
_NOTICES_S = 5.0
#: macOS starts a process with a limit of 256, and may reject a limit above this one (OPEN_MAX).
_MACOS_OPEN_FILES = 10_240
#: What the user has chosen with a `--runtime` that has no images.
_IMAGES_IGNORED = {
    "sandbox": "no containers: steps run in a sandbox without a network, and their images are NOT used",
    "host": "no isolation: steps run as plain processes of your user, and their images are NOT used",
}


class RuntimeChoice(Frozen):
    """The runtime chosen for an embedded agent, its options, and a note that explains the choice to the user."""

    runtime: RuntimeName
    ignores_images: bool  # only if the user has asked for a runtime without images
    # Set if the sandbox was chosen automatically: why this machine has no containers. A run with an image is refused.
    why_no_containers: str = ""
    note: str = ""
    open_paths: tuple[str, ...] = ()  # host directories that steps may mount


class Cluster(Frozen):
    """The URL and token of a cluster that runs in this process."""

    url: str
    token: str


def load_services(*, needs_agent: bool) -> None:
    """Import the modules needed to run a master in this process and, with `needs_agent`, an agent.

    Raises PistageError `usage` on any system other than Linux and macOS.
    """
    refuse_unless_local_runs()
    if platforms.IS_MACOS:
        allow_many_open_files(_MACOS_OPEN_FILES)
    import pistage.master.service

    if needs_agent:
        import pistage.agent.service  # noqa: F401


@asynccontextmanager
async def cluster(
    home: LocalDataDir,
    *,
    choice: RuntimeChoice | None,
    listen: str = EPHEMERAL,
    token: str | None = None,
    is_lasting: bool = False,
) -> AsyncIterator[Cluster]:
    """Run a master and an agent in this process for the duration of the `async with` statement, and yield their URL and
    token.

    `home` is their data directory, which the caller must have locked. `choice` selects the agent's runtime. With None,
    no agent is started. `is_lasting` is true for `pistage dev`, whose cluster is not tied to one command.
    """
    cluster_token = home.token(token)
    from_env = _settings_in(os.environ)
    why_no_containers = choice.why_no_containers if choice else ""
    settings = MasterConfig(
        data_dir=home.master_dir,
        listen=listen,
        lease=_LEASE_S,
        public_url=from_env.public_url if is_lasting else "",
        notice_allow=from_env.notice_allow,
        notice_proxy_resolves=from_env.notice_proxy_resolves,
        default_image=from_env.default_image or ("" if why_no_containers else DEFAULT_IMAGE),
        cluster_key_file=_cluster_key_file(home),
        lost_cluster_keys=from_env.lost_cluster_keys,
    )
    # Only a local cluster runs pipelines directly from the user's Git working trees. `opened_trees` lists the trees
    # that the user has allowed the agent to copy.
    read_trees = partial(opened_trees, home.agent_dir)
    async with Master(settings, token=cluster_token, takes_working_trees=True, opened_trees=read_trees) as master:
        if why_no_containers:
            master.context.planner.check_runs_with(partial(_refuse_images, why_no_containers, is_lasting=is_lasting))
        endpoint = Endpoint(
            url=master.url,
            pid=os.getpid(),
            token_file=str(home.token_file),
            has_agent=choice is not None,
            is_lasting=is_lasting,
        )
        async with _agent(home, master.url, cluster_token, choice, is_awaited=not is_lasting):
            home.publish(endpoint)
            try:
                yield Cluster(url=master.url, token=cluster_token)
                await master.deliver_due_notices(_NOTICES_S)
            finally:
                home.withdraw()


def _refuse_images(why_no_containers: str, plan: Plan, *, is_lasting: bool) -> None:
    """Raise PistageError `conflict` if a task names an image, which would otherwise wait for an engine."""
    for task in and_variants(tuple(task for task in plan.tasks if task.skip_reason is None)):
        image = next((one.image for one in task.contexts if task.needs_image(one)), None)
        if image is not None and task.skip_reason is None:
            message = f"task {task.name!r} needs the image {image}, but this machine has no containers"
            option = "restart pistage dev with" if is_lasting else "pass"
            hint = (
                f"start a Docker engine{' and restart pistage dev' if is_lasting else ''}; or {option} --runtime "
                "sandbox, which ignores images and uses this machine's programs"
            )
            raise PistageError(Code.CONFLICT, f"{message} ({why_no_containers})", hint=hint)


def _cluster_key_file(home: LocalDataDir) -> Path | None:
    """Return the cluster key file, creating it on first start.

    Returns None if the file is missing but stored secrets still depend on the old key.
    """
    if not exists(home.cluster_key_file):
        databases = find_states(home.master_dir)  # every `state.db`, including those that are not current
        has_encrypted_secrets = any(needed_keys.needed_keys(database) for database in databases)
        if has_encrypted_secrets:
            return None
        cluster_key.make_key_file(home.cluster_key_file)
    return home.cluster_key_file


def dev_address(given: str | None) -> str:
    """Return the listen address for `dev`: `given`, else PISTAGE_LISTEN, else a master's default address."""
    environ = {key: os.environ[key] for key in ("PISTAGE_LISTEN",) if key in os.environ}
    return load(MasterConfig, flags={"listen": given}, environ=environ).settings.listen


def _settings_in(environ: Mapping[str, str]) -> MasterConfig:
    """Load the master settings that `dev` and `run` accept only as environment variables."""
    keys = (
        "PISTAGE_NOTICE_ALLOW",
        "PISTAGE_DEFAULT_IMAGE",
        "PISTAGE_LOST_CLUSTER_KEYS",
        "PISTAGE_PUBLIC_URL",
        "PISTAGE_NOTICE_PROXY_RESOLVES",
    )
    return load(MasterConfig, environ={key: environ[key] for key in keys if key in environ}).settings


def _kubernetes_settings() -> dict[str, Any]:
    """Load the agent settings for the `kubernetes` runtime from the environment."""
    return _agent_settings("PISTAGE_KUBE", "PISTAGE_REGISTRY_MIRRORS")


def _agent_settings(*prefixes: str) -> dict[str, Any]:
    """Return the agent settings that are set by environment variables whose names start with one of `prefixes`."""
    loaded = load(AgentConfig, environ={key: text for key, text in os.environ.items() if key.startswith(prefixes)})
    return {key: getattr(loaded.settings, key) for key in loaded.settings.model_dump(exclude_unset=True)}


def _oci_settings(home: LocalDataDir) -> dict[str, Any]:
    return oci_probes.oci_settings(home.agent_dir).model_dump(exclude_unset=True, exclude={"data_dir"})


@asynccontextmanager
async def _agent(
    home: LocalDataDir, url: str, token: str, choice: RuntimeChoice | None, *, is_awaited: bool
) -> AsyncIterator[None]:
    """Run an agent in this process for the duration of an `async with` statement.

    An error in either the agent or the statement's body stops both. The error is raised directly, not inside an
    ExceptionGroup. With `is_awaited`, the body starts once the agent has registered, so that a task without a suitable
    agent can be reported at once.
    """
    if choice is None:
        yield
        return
    settings = AgentConfig(
        data_dir=home.agent_dir,
        masters=(url,),
        runtime=choice.runtime,
        ignore_images=choice.ignores_images,
        allow_host_runtime=choice.runtime == "host",
        allow_build=True,  # the user's own machine; untrusted runs still need an explicit permission
        allow_docker=True,
        keep_build_tags=True,
        builder_keep=0,  # a killed command would leave a privileged container on a personal machine
        bind_paths=choice.open_paths,
        disk_free_min=0,  # no other agent could take the task, so it would wait forever
        **_agent_settings("PISTAGE_PULL", "PISTAGE_STEP_DEFAULTS", "PISTAGE_ENGINE_IMAGE", "PISTAGE_ALLOW_UNTRUSTED_"),
        **(_kubernetes_settings() if choice.runtime == "kubernetes" else {}),
        **(_oci_settings(home) if choice.runtime == "oci" else {}),
    )
    registered = asyncio.Event()
    agent = AgentService(settings, token=token, on_registered=registered.set)
    failure: Exception | None = None
    async with signals.unwrap_exception_group(), asyncio.TaskGroup() as group:
        group.create_task(agent.run(), name="agent")
        try:
            if is_awaited:
                await wait_at_most(registered, _REGISTRATION_S)
            yield
        except Exception as error:  # re-raised below, because the task group would wrap it
            failure = error
        finally:
            agent.request_stop()
    if failure is not None:
        raise failure


async def choose_runtime(
    asked: str | None, *, may_wait: bool = False, open_paths: Sequence[str] = (), home: LocalDataDir | None = None
) -> RuntimeChoice:
    """Choose the runtime for the agent that runs inside this CLI process.

    Use `asked` if it is set, otherwise the first of docker, oci and sandbox that works. Of these, macOS has only
    docker. Steps may mount anything under `open_paths` and PISTAGE_BIND_PATHS. The oci runtime is chosen only if it can
    mount those paths and store the default image in the data directory `home`. The caller must have locked `home`.

    Raises PistageError `unavailable` if no runtime works, or if docker was requested and no container engine responds.
    With `may_wait`, a missing engine is not an error, because the cluster can wait for the engine.
    """
    loaded = load(AgentConfig, environ={key: os.environ[key] for key in ("PISTAGE_BIND_PATHS",) if key in os.environ})
    opened = (*loaded.settings.bind_paths, *open_paths)
    return replace(await _chosen(asked, home, opened, may_wait=may_wait), open_paths=opened)


async def _chosen(
    asked: str | None, home: LocalDataDir | None, open_paths: Sequence[str], *, may_wait: bool
) -> RuntimeChoice:
    if platforms.IS_MACOS:
        return await _chosen_on_macos(asked, may_wait=may_wait)
    if asked == "docker" and not may_wait:
        await _require_engine()
    if asked is not None:
        assert asked in RUNTIMES
        return RuntimeChoice(
            runtime=asked, ignores_images=asked not in WITH_IMAGES, note=_IMAGES_IGNORED.get(asked, "")
        )
    return await _first_usable(home, open_paths)


async def _require_engine() -> None:
    engine = await probes.probe_engine()
    if not engine.is_usable:
        hint = "start a Docker engine, set DOCKER_HOST, or omit --runtime; `pistage doctor` shows details"
        raise PistageError(Code.UNAVAILABLE, f"--runtime docker: {engine.reason}", hint=engine.hint or hint)


async def _first_usable(home: LocalDataDir | None, open_paths: Sequence[str]) -> RuntimeChoice:
    """Choose the first of docker, oci and sandbox that works. The choice's note says why the earlier ones do not."""
    engine = await probes.probe_engine()
    if engine.is_usable:
        return RuntimeChoice(runtime="docker", ignores_images=False)
    why = ": ".join(filter(None, (engine.reason, engine.hint)))
    if home is not None:
        image = _settings_in(os.environ).default_image or DEFAULT_IMAGE
        settings = oci_probes.oci_settings(home.agent_dir)
        oci = oci_probes.probe_oci_mounts(settings, open_paths)
        if oci.is_usable:
            oci = await oci_probes.probe_oci_for_runs(settings, image, home.oci_probe_file)
        if oci.is_usable:
            other = "with --runtime sandbox they use this machine's programs, and need no image"
            note = f"{why}: steps run in containers without Docker (runtime oci); {other}"
            return RuntimeChoice(runtime="oci", ignores_images=False, note=note)
        why = f"{why}; oci: {oci.reason}"
    sandbox = await probes.probe_sandbox()
    if sandbox.is_usable:
        note = f"no containers ({why}): steps without an image run in a sandbox on this machine, without a network"
        return RuntimeChoice(runtime="sandbox", ignores_images=False, why_no_containers=why, note=note)
    raise PistageError(
        Code.UNAVAILABLE,
        f"no runtime is available: no containers ({why}) and no sandbox ({sandbox.reason})",
        hint=sandbox.hint or "start a Docker engine, or install runc or bubblewrap; `pistage doctor` shows details",
    )


async def _chosen_on_macos(asked: str | None, *, may_wait: bool) -> RuntimeChoice:
    if asked == "kubernetes":
        return RuntimeChoice(runtime="kubernetes", ignores_images=False)
    if asked not in {None, "docker"}:
        hint = "omit --runtime: on macOS, steps run in Docker Desktop, Colima or a Podman machine"
        raise PistageError(Code.USAGE, f"the runtime {asked} needs Linux", hint=hint)
    waits_for_engine = asked == "docker" and may_wait
    if not waits_for_engine:
        engine = await probes.probe_engine()
        if not engine.is_usable:
            raise PistageError(Code.UNAVAILABLE, engine.reason, hint=engine.hint or START_MACOS_ENGINE)
    return RuntimeChoice(runtime="docker", ignores_images=False)
