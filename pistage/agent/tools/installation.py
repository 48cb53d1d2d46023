"""Installs conda environments in one container, and reads and writes their files there."""

from __future__ import annotations

import asyncio
import json
import re
import secrets
from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from importlib.resources import files
from typing import Final

import msgspec

from pistage.agent.files.chunking import block_lengths
from pistage.agent.runtimes.common.contract import ExecutionError, Executor, StepCommand, ToolsHost
from pistage.agent.runtimes.common.file_trees import Contents, FileTree
from pistage.agent.runtimes.common.output_tail import OutputTail
from pistage.agent.shell_programs import load_shell_program
from pistage.agent.tools.layout import ToolEnvironment
from pistage.agent.tools.micromamba import MICROMAMBA_BUILDS, channels_in
from pistage.agent.tools.records import InstalledPackages, PackageRecord
from pistage.agent.tools.trust_store import TRUST_STORES, java_trust_store
from pistage.background import run_in_thread
from pistage.core import limits
from pistage.core.bounded_cache import BoundedCache
from pistage.core.paths.selection import Selection
from pistage.core.plans.build_storage import short_hash
from pistage.core.plans.plan import Context, FailureClass, Step
from pistage.core.plans.tools import match_specs, tools_directory
from pistage.core.values.json_depth import bounded_loads
from pistage.value import replace
from pistage.wire.bundles import BundleEntry, FileKind

_PROBE: Final = load_shell_program("tools/probe.sh")
_INSTALL: Final = load_shell_program("tools/install.sh")
_ARRANGE: Final = load_shell_program("tools/arrange.sh")
_LINK: Final = load_shell_program("tools/link.sh")
#: Each environment gets a copy of these. A change to them or to arrange.sh needs a new `TOOLS_LAYOUT`.
_SCRIPTS: Final = ("launch.sh", "go.sh", "compiler.sh")
_FIXED_TIME_NS: Final = 10**18  # an arbitrary mtime, in September 2001
_EXCERPT_CHARS: Final = 1_200
_METADATA_BYTES_MAX: Final = 64 * limits.MIB  # per file
_SCRIPT_FAILED: Final = 3  # the exit code of install.sh if a package's post-link script fails
_UNSOLVABLE: Final = "Could not solve for environment specs"  # the pinned micromamba exits with 1 for every error
_KILL_S: Final = 5.0
#: The output of probe.sh, by image id. It is cached only for containers without mounts, where it depends on the image
#: alone.
_PLATFORMS: Final[BoundedCache[str]] = BoundedCache(limits.MIB)


class InstalledFiles:
    """The `entries` of a new environment, for uploading it to a cache.

    Files that were modified since the installation began (`began_ns`) get a fixed time, so that two installations of
    the same packages have the same entries.
    """

    def __init__(self, tree: FileTree, found: Sequence[BundleEntry], began_ns: int) -> None:
        self._tree = tree
        self._files = [one for one in found if one.kind is FileKind.FILE]
        self.entries = [one if one.mtime_ns < began_ns else replace(one, mtime_ns=_FIXED_TIME_NS) for one in found]

    def read(self, files: Sequence[BundleEntry], lengths: Sequence[int]) -> Contents:
        """Read all files of the environment.

        `files` comes from `entries`, and so has the fixed times. The tree needs the real times to detect changes, so it
        gets the original entries instead.
        """
        assert len(files) == len(self._files), "an upload reads all files at once"
        return self._tree.read(self._files, lengths)


class ToolInstallation:
    """Installs tools in the container of `step`, as the step's user. All methods raise ExecutionError on failure.

    `tree` gives access to the container's files. The installer is micromamba, which runs inside the container.

    In the error messages, "they" are the step's tools.
    """

    def __init__(self, executor: Executor, context: Context, step: Step, tree: FileTree) -> None:
        self._executor = executor
        self._context = context
        self.step = step
        self.tree = tree
        self._installer = f"{tools_directory(step.tools)}/installer"
        self.has_installer = False
        self.machine = self._libc = ""  # the container's architecture and C library, set by `probe`

    def identity_of(self, what: object) -> str:
        """Return a digest of `what`, and of all else that can affect installed files, such as the image's mounts.

        The channels count without their logins, which untrusted runs do not get.
        """
        mounts = [(one.kind, one.source, one.target) for one in self._context.mounts]
        channels = [re.sub(r"(?<=://)[^/]*@", "", one) for one in channels_in(self._executor.provisions.installer_env)]
        return short_hash(what, channels, self._context.image, mounts, self.machine, self._libc)

    async def probe(self) -> None:
        """Check that the image can run tools. Call this first."""
        image_id = ""  # stays empty if the result must not be cached
        if isinstance(self._executor, ToolsHost) and not self._context.mounts:
            image_id = await self._executor.image_id(self._context)
        cached_output = _PLATFORMS.get(image_id) if image_id else None
        if cached_output:
            self._read_platform(code=0, printed=cached_output)
            return
        code, printed = await self._run(_PROBE, ())
        self._read_platform(code, printed)
        if image_id:
            _PLATFORMS.keep(image_id, printed, len(printed))

    def _read_platform(self, code: int, printed: str) -> None:
        """Set `machine` and `_libc` from the exit code and output of probe.sh. Raise if the image cannot run tools."""
        # The last line is the architecture and the C library, such as `x86_64 glibc 2.41`.
        last_line = printed.rpartition("\n")[2]
        self.machine, _, self._libc = last_line.partition(" ")
        if code or self.machine not in MICROMAMBA_BUILDS:
            reason = f"the image {self._context.image} cannot run them: they need /bin/sh and glibc on amd64 or arm64"
            hint = "use an image such as debian:13 instead of Alpine, or write `tools: {}` in its steps"
            raise ExecutionError(FailureClass.FAILURE, "; ".join(filter(None, (reason, printed, hint))))

    async def add_installer(self, micromamba: bytes, ca_bundle: bytes) -> None:
        """Prepare for `install`. All installations of the container share the installer's downloads."""
        self.has_installer = True  # set first, so that `remove_installer` also cleans up after a failed write
        await self.write({f"{self._installer}/micromamba": micromamba, f"{self._installer}/ca.pem": ca_bundle})

    async def remove_installer(self) -> None:
        """Remove the installer, whose files name the channels with their passwords."""
        if self.has_installer:
            await self.remove([self._installer])

    async def install(self, environment: ToolEnvironment, *, has_secrets: bool) -> InstalledPackages:
        """Run the installer with the agent's default variables. It gets no variable or secret of the step."""
        await self.write({f"{environment.root}/.installed": b""})  # creates the directory for the user
        env = dict(self._executor.provisions.installer_env)
        env["PISTAGE_CONDARC"] = json.dumps({"channels": channels_in(env)})
        words = (self._installer, environment.prefix, *match_specs(environment.tools))
        code, printed = await self._run(_INSTALL, words, env, has_secrets=has_secrets)
        if code:
            reason = f"micromamba failed on {self.machine} with {self._libc}: {' '.join(printed.split())}"
            if code == _SCRIPT_FAILED or _UNSOLVABLE in printed:
                raise ExecutionError(FailureClass.FAILURE, f"{reason}; check the names, the versions and the image")
            raise ExecutionError(FailureClass.PULL, f"{reason}; check that containers can reach the channel")
        packages = await self._read_records(environment)
        await self._arrange(environment, packages)
        return packages

    async def list_files(self, environment: ToolEnvironment) -> InstalledFiles:
        # install.sh creates the file `began` when it first runs. Without it, all files count as newly installed.
        began = await self.tree.look_at([f"{_tree_path(self._installer)}/began"])
        began_ns = began[0].mtime_ns if began else 0
        found = await self.tree.find(Selection([_tree_path(environment.prefix)]))
        return await run_in_thread(InstalledFiles, self.tree, found.entries, began_ns)

    async def trust_in_java(self, environments: Iterable[ToolEnvironment], ca_bundle: bytes) -> None:
        """Replace the trust store of each JDK. Call this after caching the environments, because the CA may change."""
        paths = [f"{_tree_path(one.prefix)}/{store}" for one in environments for store in TRUST_STORES]
        stores = [one.path for one in await self.tree.look_at(paths) if one.kind is not FileKind.DIRECTORY]
        if stores:
            await self.write(dict.fromkeys((f"/{one}" for one in stores), java_trust_store(ca_bundle)))

    async def link_libraries(self, libraries: Collection[tuple[str, str, str]]) -> None:
        """Let Python find the shared libraries of tools in other environments. Call this after caching environments.

        Each item has Python's prefix, a tool's prefix and the names of that tool's libraries (see `libraries_to_link`).
        """
        if libraries:
            await self._check(_LINK, [word for one in libraries for word in one])

    async def write(self, contents: Mapping[str, bytes], links: Mapping[str, str] | None = None) -> None:
        """Create files and symbolic links, by their absolute paths."""

        async def chunks() -> AsyncIterator[bytes]:
            for content in filter(None, contents.values()):
                yield content

        entries = [
            BundleEntry(path=_tree_path(path), mode=0o755, size=len(content)) for path, content in contents.items()
        ]
        for path, target in (links or {}).items():
            entries.append(BundleEntry(path=_tree_path(path), kind=FileKind.LINK, target=target))
        await self.tree.write(entries, chunks())

    async def read(self, path: str) -> bytes:
        """Return the content of a file, or b"" if there is none."""
        found = await self.tree.look_at([_tree_path(path)])  # empty if the file does not exist
        return b"".join([await self._content_of(one) for one in found])

    async def remove(self, paths: Collection[str]) -> None:
        if paths:
            await self._check('rm -rf "$@"', [*paths])

    async def _read_records(self, environment: ToolEnvironment) -> InstalledPackages:
        found = await self.tree.find(Selection([f"{_tree_path(environment.prefix)}/conda-meta/*.json"]))
        records = []
        for entry in (one for one in found.entries if one.kind is FileKind.FILE):
            try:
                records.append(msgspec.json.decode(await self._content_of(entry), type=PackageRecord))
            except msgspec.DecodeError as error:
                raise ExecutionError(FailureClass.FAILURE, f"the record of a package is invalid: {error}") from None
        packages = InstalledPackages(records)
        missing = [name for name, _ in environment.tools if name not in packages]
        if missing:
            raise ExecutionError(FailureClass.FAILURE, f"micromamba installed no package {missing[0]}; check the name")
        return packages

    async def _arrange(self, environment: ToolEnvironment, packages: InstalledPackages) -> None:
        """Run arrange.sh, which describes each tool in a directory under the environment's `.pistage`."""
        named = list(dict.fromkeys(name for name, _ in environment.tools))
        engines = {}  # the versions of Node.js that each npm package accepts
        for name in named:
            if manifest := packages.node_manifest_of(name):
                engines[name] = _engine_in(await self.read(f"{environment.prefix}/{manifest}"))
        scripts = files("pistage.agent.tools")
        directory = f"{environment.prefix}/.pistage/.scripts"
        await self.write({f"{directory}/{one}": (scripts / one).read_bytes() for one in _SCRIPTS})
        # `arrangement` is a generator, so its work happens when `list` consumes it in the thread.
        words: list[str] = await run_in_thread(list, packages.arrangement(named, engines))
        await self._check(_ARRANGE, [environment.prefix, *words])

    async def _content_of(self, entry: BundleEntry) -> bytes:
        if entry.kind is not FileKind.FILE or not 0 < entry.size <= _METADATA_BYTES_MAX:
            return b""
        async with aclosing(self.tree.read([entry], list(block_lengths([entry.size])))) as pieces:
            return b"".join([piece async for piece in pieces])

    async def _check(self, script: str, words: Sequence[str]) -> None:
        code, printed = await self._run(script, words)
        if code:
            raise ExecutionError(FailureClass.FAILURE, f"their files were not prepared: {' '.join(printed.split())}")

    async def _run(
        self, script: str, words: Sequence[str], env: Mapping[str, str] | None = None, *, has_secrets: bool = False
    ) -> tuple[int, str]:
        """Run a shell script with the arguments `words`, and return its exit code and the end of its output."""
        command = StepCommand(
            key=f"{self.step.id}-tools{secrets.token_hex(4)}",
            script=None,
            entrypoint=("/bin/sh", "-ec", script, "sh", *words),  # "sh" becomes $0
            env={**(env or {}), "PATH": "/usr/bin:/bin:/usr/sbin:/sbin"},  # the image's PATH may lead into a volume
            workdir="/",
            user=self.step.user,
            has_secrets=has_secrets,
        )
        running = await self._executor.start(self._context, command)
        tail = OutputTail()
        try:
            ended = await running.ended(tail)
        except asyncio.CancelledError:
            with suppress(ExecutionError, TimeoutError):
                await asyncio.wait_for(running.signal("KILL"), _KILL_S)
            raise
        if ended.code and ended.is_oom:
            raise ExecutionError(FailureClass.OOM, "the installer exceeded the memory limit: raise resources.memory")
        text = tail.text.decode(errors="replace").strip()
        if len(text) <= _EXCERPT_CHARS:
            return ended.code, text
        # Only whole lines are kept, because a part of a password would escape masking.
        _, _, whole_lines = text[-_EXCERPT_CHARS:].partition("\n")
        return ended.code, whole_lines


def _tree_path(absolute_path: str) -> str:
    """Drop the leading slash of a path in the container, because `FileTree` takes paths relative to its root."""
    return absolute_path[1:]


def _engine_in(manifest: bytes) -> str:
    """Return the versions of Node.js that a package.json accepts, or ""."""
    with suppress(ValueError, LookupError, TypeError):
        return str(bounded_loads(manifest)["engines"]["node"])
    return ""
