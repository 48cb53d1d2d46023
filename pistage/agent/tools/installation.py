"""One set of tools in one container: where it is, how it is installed, and how steps get it on their PATH."""

from __future__ import annotations

import asyncio
import json
import re
import secrets
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError, Executor, StepCommand
from pistage.agent.runtimes.common.file_trees import Contents, FileTree
from pistage.agent.runtimes.common.output_tail import OutputTail
from pistage.agent.shell_programs import load_shell_program
from pistage.agent.tools.micromamba import MICROMAMBA_BUILDS, channels_in
from pistage.background import run_in_thread
from pistage.core.paths.selection import Selection
from pistage.core.plans.build_storage import short_hash
from pistage.core.plans.plan import Context, FailureClass, Step
from pistage.core.plans.tools import match_specs, tools_directory
from pistage.value import replace
from pistage.wire.bundles import BundleEntry, FileKind

_PROBE, _INSTALL, _ACTIVATE = (load_shell_program(f"tools/{name}.sh") for name in ("probe", "install", "activate"))
#: The activation scripts of some packages need bash. With -p, it does not read $BASH_ENV.
_BEST_SHELL: Final = '[ ! -x /bin/bash ] || exec /bin/bash -pc "$0" sh "$@"; eval "$0"'
_FIXED_TIME_NS: Final = 10**18
_EXCERPT_CHARS: Final = 1_200
_SCRIPT_FAILED: Final = 3
_UNSOLVABLE: Final = "Could not solve for environment specs"  # the pinned micromamba exits with 1 for every error
_KILL_S: Final = 5.0


def with_tools(step: Step, command: StepCommand, *, logs_versions: bool) -> StepCommand:
    """Return a command that runs with the step's tools, if it has any."""
    if not step.tools:
        return command
    return replace(
        command, wrapper=("/bin/sh", "-c", _BEST_SHELL, _ACTIVATE, tools_directory(step.tools), "y" * logs_versions)
    )


class ToolInstallation:
    """The tools of `step` in its container, whose files are `tree`. All methods raise ExecutionError."""

    def __init__(self, executor: Executor, context: Context, step: Step, tree: FileTree) -> None:
        self._executor, self._context, self.step, self.tree = executor, context, step, tree
        self._root = tools_directory(step.tools)[1:]
        self._files: list[BundleEntry] = []
        self.machine = self._libc = ""

    @property
    def identity(self) -> str:
        """Return a digest of what the installed files depend on. The image and its mounts can affect them.

        The channels count without their logins, which untrusted runs do not get.
        """
        mounts = [(one.kind, one.source, one.target) for one in self._context.mounts]
        channels = [re.sub(r"(?<=://)[^/]*@", "", one) for one in channels_in(self._executor.provisions.installer_env)]
        return short_hash(self._root, channels, self._context.image, mounts, self.machine, self._libc)

    async def prepare(self, ca_bundle: bytes) -> None:
        """Check that the image can run tools, and create their directory. Call this first."""
        code, printed = await self._run(_PROBE, (), {})
        self.machine, _, self._libc = printed.rpartition("\n")[2].partition(" ")
        if code or self.machine not in MICROMAMBA_BUILDS:
            reason = f"the image {self._context.image} cannot run them: they need /bin/sh and glibc on amd64 or arm64"
            hint = "use an image such as debian:13 instead of Alpine, or write `tools: {}` in its steps"
            raise ExecutionError(FailureClass.FAILURE, "; ".join(filter(None, (reason, printed, hint))))
        await self._write("ca.pem", ca_bundle)

    async def install(self, micromamba: bytes, *, has_secrets: bool) -> None:
        """Run the installer with the agent's default variables. It gets no variable or secret of the step."""
        await self._write("installer/micromamba", micromamba)
        env = dict(self._executor.provisions.installer_env)
        env["PISTAGE_CONDARC"] = json.dumps({"channels": channels_in(env)})
        words = (f"/{self._root}", *match_specs(self.step.tools))
        code, printed = await self._run(_INSTALL, words, env, has_secrets=has_secrets)
        if code:
            reason = f"micromamba failed on {self.machine} with {self._libc}: {' '.join(printed.split())}"
            if code == _SCRIPT_FAILED or _UNSOLVABLE in printed:
                raise ExecutionError(FailureClass.FAILURE, f"{reason}; check the names, the versions and the image")
            raise ExecutionError(FailureClass.PULL, f"{reason}; check that containers can reach the channel")

    async def list_files(self) -> list[BundleEntry]:
        """List the installed files. New ones get a fixed time, so that equal installations have equal digests."""
        began_ns = sum(one.mtime_ns for one in await self.tree.look_at([f"{self._root}/began"]))
        entries = (await self.tree.find(Selection([f"{self._root}/env"]))).entries
        self._files = [one for one in entries if one.kind is FileKind.FILE]
        fixed = (one if one.mtime_ns < began_ns else replace(one, mtime_ns=_FIXED_TIME_NS) for one in entries)
        return await run_in_thread(list, fixed)

    def read(self, files: Sequence[BundleEntry], lengths: Sequence[int]) -> Contents:
        """Read all files of `list_files`, whose real times the tree needs to detect changes."""
        assert len(files) == len(self._files), "an upload reads all files at once"
        return self.tree.read(self._files, lengths)

    def checked_path(self, path: str) -> str:
        """Return the path of a cached file if it belongs to these tools."""
        if not f"{path}/".startswith(f"{self._root}/env/"):
            raise ExecutionError(FailureClass.FAILURE, "the cache contains other files")
        return path

    async def _write(self, name: str, content: bytes) -> None:
        async def chunks() -> AsyncIterator[bytes]:
            yield content

        file = BundleEntry(path=f"{self._root}/{name}", mode=0o755, size=len(content))
        await self.tree.write([file], chunks())

    async def _run(
        self, script: str, words: Sequence[str], env: Mapping[str, str], *, has_secrets: bool = False
    ) -> tuple[int, str]:
        command = StepCommand(
            key=f"{self.step.id}-tools{secrets.token_hex(4)}",
            script=None,
            entrypoint=("/bin/sh", "-ec", script, "sh", *words),
            env={**env, "PATH": "/usr/bin:/bin:/usr/sbin:/sbin"},  # the image's PATH may lead into a volume
            workdir="/",
            user=self.step.user,
            has_secrets=has_secrets,
        )
        running, tail = await self._executor.start(self._context, command), OutputTail()
        try:
            ended = await running.ended(tail)
        except asyncio.CancelledError:
            with suppress(ExecutionError, TimeoutError):
                await asyncio.wait_for(running.signal("KILL"), _KILL_S)
            raise
        if ended.code and ended.is_oom:
            raise ExecutionError(FailureClass.OOM, "the installer exceeded the memory limit: raise resources.memory")
        text = tail.text.decode(errors="replace").strip()
        # Only whole lines are kept, because a part of a password would escape masking.
        return ended.code, text if len(text) <= _EXCERPT_CHARS else text[-_EXCERPT_CHARS:].partition("\n")[2]
