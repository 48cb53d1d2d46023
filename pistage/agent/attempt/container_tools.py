"""Puts the tools of all steps into one container, by restoring or installing conda environments.

A tool is a conda package and its version, such as ("python", "3.12"). Most tools get an environment of their own, but a
library such as numpy must join Python's. `ContainerTools.provide` therefore works in three phases:

1. It learns each tool's `ToolFacts`, which say whether the tool must share an environment. They come from a cache, or
   else from installing the tool alone.
2. It lays out each step's set of tools in environments.
3. It restores each environment from a cache, or else installs and caches it.

An environment is cached as one bundle of files, under a key that is called its `files_hash`.

Most tools have only default facts, and are called plain. The `files_hash` of a single tool's environment includes
whether the tool is plain. Finding the environment under the plain hash thus proves the facts too, and saves a lookup.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from pistage.agent.attempt.tool_caches import ToolCaches
from pistage.agent.runtimes.common.contract import ExecutionError, Executor
from pistage.agent.step_defaults import load_system_bundle
from pistage.agent.tools.activation import paths_of
from pistage.agent.tools.installation import ToolInstallation
from pistage.agent.tools.layout import Tool, ToolEnvironment, ToolPlaces, lay_out, libraries_to_link, links_of
from pistage.agent.tools.micromamba import MICROMAMBA_BUILDS, channels_in, fetch_micromamba
from pistage.agent.tools.records import LANGUAGES, InstalledPackages, ToolFacts
from pistage.background import all_of, run_in_thread
from pistage.core.plans.plan import FailureClass
from pistage.core.plans.tools import TOOLS_KEY, TOOLS_LAYOUT, ToolSet, match_specs, tools_directory
from pistage.value import Frozen

_NOT_CACHED = ""  # stands for the bundle of an environment that is in no cache


class ProvidedTools(Frozen):
    """The tools of a step in its container."""

    bundles: dict[str, str]  # maps each environment's `files_hash` to its bundle, or to _NOT_CACHED
    paths: tuple[str, ...] = ()  # where each tool and its programs are; see `paths_of`
    is_new: bool = False  # at least one environment was installed, and not restored from a cache


class ContainerTools:
    """Provides the tools of one container, in which no step may have run. `directory` keeps the installer."""

    def __init__(
        self, tools: ToolInstallation, executor: Executor, caches: ToolCaches, *, directory: Path, has_secrets: bool
    ) -> None:
        self._installation = tools
        self._executor = executor
        self._caches = caches
        self._directory = directory
        self._has_secrets = has_secrets
        self._ca_bundle = executor.provisions.ca_bundle
        # The CA bundle's path in the container. Mounting a cached environment needs one such file that was written
        # through the container, to check the container's overlay and to learn which user owns its files.
        self._ca_file = f"{tools_directory(tools.step.tools)}/ca.pem"
        self._facts: dict[Tool, ToolFacts] = {}
        self._bundles: dict[ToolEnvironment, str] = {}  # a bundle or _NOT_CACHED; absent if not yet looked up
        self._installed: set[ToolEnvironment] = set()
        self._errors: dict[ToolEnvironment, ExecutionError] = {}

    async def provide(self, sets: Collection[ToolSet]) -> dict[ToolSet, ProvidedTools | ExecutionError]:
        """Provide the tools of each step, or return why they are missing.

        Raise ExecutionError for a failure that affects all steps. Call `ToolInstallation.probe` first.
        """
        all_tools = sorted({tool for tools in sets for tool in tools})
        # The first write may have to wait for the container to start, so look into the caches meanwhile.
        await all_of((self._write_ca_bundle(sets), *map(self._load_cached_facts, all_tools)))
        await self._learn_facts_by_installing(all_tools)
        failed_sets = self._failed_sets(sets)

        # For each set, `layout` maps its tools to their environments.
        layout = lay_out([tools for tools in sets if tools not in failed_sets], self._facts)
        symlinks = links_of(layout, self._facts)
        environments = list(dict.fromkeys(environment for places in layout.values() for environment in places.values()))
        await self._store_new_facts(environments)
        await self._remove_all_but(environments)
        await self._installation.write({}, symlinks)  # no files, only the links

        outcomes: dict[ToolSet, ProvidedTools | ExecutionError] = {}
        for tools, error in failed_sets.items():
            fallback = await self._restore_legacy_environment(tools, error)
            outcomes[tools] = error if fallback is None else fallback
        await self._provide_environments(environments)
        await self._link_libraries(layout.values())
        for tools, places in layout.items():
            outcomes[tools] = self._outcome_of(places, symlinks)
        return outcomes

    async def show(self, progress: str) -> None:
        """Show users what the task is waiting for, in the same place as an image pull. Pass "" to clear the status."""
        if self._executor.pulls.tell is not None:
            await self._executor.pulls.tell(progress)

    async def _write_ca_bundle(self, sets: Collection[ToolSet]) -> None:
        self._ca_bundle = self._ca_bundle or await run_in_thread(load_system_bundle)
        await self._installation.write({f"{tools_directory(one)}/ca.pem": self._ca_bundle for one in sets})

    # --- phase 1: the facts of each tool ---

    async def _load_cached_facts(self, tool: Tool) -> None:
        """Learn a tool's facts from the caches: first look for its environment with plain facts, then for its facts."""
        own_environment = ToolEnvironment.of(tool)
        self._bundles[own_environment] = await self._caches.find(self._hash_of(own_environment))
        if self._bundles[own_environment]:
            self._facts[tool] = ToolFacts()
        elif facts := await self._caches.fetch_facts(self._facts_hash_of(tool)):
            self._facts[tool] = facts
            if not facts.is_plain:
                del self._bundles[own_environment]  # it is cached under another `files_hash`

    async def _learn_facts_by_installing(self, tools: Collection[Tool]) -> None:
        """Learn the facts that were in no cache, by installing each of those tools in an environment of its own."""
        unknown = [tool for tool in tools if tool not in self._facts]
        for number, tool in enumerate(unknown, 1):
            own_environment = ToolEnvironment.of(tool)
            with self._recording_error(own_environment):
                progress = f" ({number} of {len(unknown)})" if len(unknown) > 1 else ""
                packages = await self._install(own_environment, progress)
                name, _version = tool
                self._facts[tool] = packages.facts_of(name)

    def _failed_sets(self, sets: Collection[ToolSet]) -> dict[ToolSet, ExecutionError]:
        """Return the error of each set with a tool that could not be installed alone, and so has no facts."""
        errors = {tools: self._error_among(map(ToolEnvironment.of, tools)) for tools in sets}
        return {tools: error for tools, error in errors.items() if error}

    # --- phase 2: keeping only what the layout needs ---

    async def _store_new_facts(self, environments: Collection[ToolEnvironment]) -> None:
        """Cache the newly learned facts. `environments` are those that will be kept.

        Plain facts are not cached if the tool's own environment is kept, because its `files_hash` will record them.
        """
        for own_environment in self._installed:  # so far, tools were installed only to learn their facts
            (tool,) = own_environment.tools
            if not self._facts[tool].is_plain or own_environment not in environments:
                await self._caches.store_facts(self._facts_hash_of(tool), self._facts[tool])

    async def _remove_all_but(self, environments: Collection[ToolEnvironment]) -> None:
        """Remove the environments that were installed only to learn facts."""
        await self._installation.remove([one.prefix for one in self._installed if one not in environments])
        self._installed.intersection_update(environments)

    # --- phase 3: restoring and installing environments ---

    async def _provide_environments(self, environments: Collection[ToolEnvironment]) -> None:
        await all_of(self._restore(one) for one in environments if one not in self._installed)
        for environment in environments:
            if not self._bundles[environment]:
                with self._recording_error(environment):
                    await self._install_and_store(environment)
        await self._installation.remove_installer()
        if self._executor.provisions.ca_bundle:
            await self._installation.trust_in_java(environments, self._ca_bundle)

    async def _restore(self, environment: ToolEnvironment) -> None:
        if environment not in self._bundles:
            self._bundles[environment] = await self._caches.find(self._hash_of(environment))
        bundle = self._bundles[environment]
        if bundle and not await self._caches.restore(self._installation, environment, bundle, self._ca_file):
            self._bundles[environment] = _NOT_CACHED

    async def _install_and_store(self, environment: ToolEnvironment) -> None:
        if environment not in self._installed:
            await self._install(environment)
        await self.show(f"storing tools: {_names_in(environment)}")
        self._bundles[environment] = await self._caches.store(
            self._installation, environment, self._hash_of(environment)
        )

    async def _install(self, environment: ToolEnvironment, progress: str = "") -> InstalledPackages:
        """Install an environment. `progress`, such as " (1 of 3)", is added to the status that users see."""
        await self.show(f"installing tools{progress}: {_names_in(environment)}")
        if not self._installation.has_installer:
            channel = channels_in(self._executor.provisions.installer_env)[-1]
            build = MICROMAMBA_BUILDS[self._installation.machine]
            micromamba = await fetch_micromamba(build, self._directory, channel, self._ca_bundle)
            await self._installation.add_installer(micromamba, self._ca_bundle)
        packages = await self._installation.install(environment, has_secrets=self._has_secrets)
        self._installed.add(environment)
        return packages

    async def _restore_legacy_environment(self, tools: ToolSet, error: ExecutionError) -> ProvidedTools | None:
        """Use the environment that Pistage 0.6 has cached for a whole set, if the channel is unreachable."""
        if error.failure is not FailureClass.PULL:
            return None
        legacy_environment = ToolEnvironment(root=tools_directory(tools), tools=tools)
        # This is the `files_hash` that 0.6 computed, from the directory without its leading slash.
        files_hash = f"{TOOLS_KEY}-{self._installation.identity_of(legacy_environment.root[1:])}:"
        if not (bundle := await self._caches.find(files_hash)):
            return None
        if not await self._caches.restore(self._installation, legacy_environment, bundle, self._ca_file):
            return None
        versions = (await self._installation.read(f"{legacy_environment.prefix}/.versions")).decode(errors="replace")
        packages = {one.rsplit("-", 2)[0] for one in versions.split()}  # each word is NAME-VERSION-BUILD
        dependencies = packages - {name for name, _ in tools}
        # All programs of such an environment precede the image's, so a language that came only as a dependency would
        # replace that of the image.
        if LANGUAGES & dependencies:
            return None
        if self._executor.provisions.ca_bundle:
            await self._installation.trust_in_java([legacy_environment], self._ca_bundle)
        return ProvidedTools(bundles={files_hash: bundle})

    async def _link_libraries(self, places_of_sets: Iterable[ToolPlaces]) -> None:
        """Let Python find the shared libraries of other environments, in each set that was provided without errors."""
        complete = [places for places in places_of_sets if not self._error_among(places.values())]
        libraries = [library for places in complete for library in libraries_to_link(places, self._facts)]
        await self._installation.link_libraries(libraries)

    def _outcome_of(self, places: ToolPlaces, links: dict[str, str]) -> ProvidedTools | ExecutionError:
        """Describe the tools of one set, or return the error of an environment that the set needs."""
        environments = places.values()
        bundles = {self._hash_of(one): self._bundles.get(one, _NOT_CACHED) for one in environments}
        is_new = any(environment in self._installed for environment in environments)
        provided = ProvidedTools(bundles=bundles, paths=tuple(paths_of(places, links)), is_new=is_new)
        return self._error_among(environments) or provided

    # --- cache keys and errors ---

    def _hash_of(self, environment: ToolEnvironment) -> str:
        """Return an environment's `files_hash`. With a single tool, it depends on whether the tool's facts are plain.

        Facts that are not known yet count as plain, which is the guess that `_load_cached_facts` tries first.
        """
        is_plain = len(environment.tools) == 1 and self._facts.get(environment.tools[0], ToolFacts()).is_plain
        identity = self._installation.identity_of([environment.root, match_specs(environment.tools), is_plain])
        return f"{TOOLS_LAYOUT}{identity}:"

    def _facts_hash_of(self, tool: Tool) -> str:
        return f"{TOOLS_LAYOUT}facts-{self._installation.identity_of(match_specs((tool,)))}:"

    def _error_among(self, environments: Iterable[ToolEnvironment]) -> ExecutionError | None:
        return next((self._errors[one] for one in environments if one in self._errors), None)

    @contextmanager
    def _recording_error(self, environment: ToolEnvironment) -> Iterator[None]:
        """Record why an environment is missing. The steps that do not need it can still run."""
        try:
            yield
        except ExecutionError as error:
            self._errors[environment] = error


def _names_in(environment: ToolEnvironment) -> str:
    return ", ".join(f"{name} {version}".removesuffix(" *") for name, version in environment.tools)
