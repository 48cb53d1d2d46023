"""Builds the supervisor requests that create a command's directories and files and start it, in any runtime.

In identifiers, a request is an "order". `order` encodes one from its arguments, and `frame` from raw bytes.
"""

from __future__ import annotations

import io
import tarfile
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from pistage.agent.runtimes.common import output_files, programs
from pistage.agent.runtimes.common.containers import DirectoryOwner, links_of, secret_paths
from pistage.agent.runtimes.common.contract import CA_BUNDLE, Provisions, StepCommand
from pistage.agent.runtimes.supervisor.frames import SupervisorOrder, frame, order
from pistage.core import limits
from pistage.core.plans.plan import Context, Program, Service, Task

PIECE_BYTES: Final = 256 * limits.KIB


def start_arguments(
    words: Sequence[str], env: Mapping[str, str], *, key: str, nonce: str, workdir: str, stdin: str = ""
) -> list[object]:
    """Return the arguments for the step supervisor request that starts a command.

    `words` is the command line, and `key` is the command's id within the container. `nonce` is included in the marker
    that the supervisor appends to the output when the command exits.
    """
    variables = [f"{name}={value}" for name, value in env.items()]
    return [len(variables), *variables, key, nonce, workdir, stdin or "/dev/null", *words]


def directory_orders(
    task: Task, context: Context, owner: str, own: Sequence[str], workdirs: Sequence[str] = ()
) -> list[bytes]:
    """Return the step supervisor requests that create the directories for a container's steps.

    `context` describes that container. The user `owner` gets write access to two lists, which `--` separates:

    - The steps' working directories, if they have to be created. They come from `workdirs`, or else from the task.
    - The directories in `own`, which belong to the run, even if they exist and only root can write to them.

    The directories for the steps' outputs are created for several users (`DirectoryOwner.SEVERAL`).
    """
    workdirs = [*dict.fromkeys(workdirs or (step.workdir for step in task.steps_in(context)))]
    return [
        order(SupervisorOrder.DIRECTORIES, owner, *workdirs, "--", *own),
        order(SupervisorOrder.DIRECTORIES, DirectoryOwner.SEVERAL, *output_files.directories_of(task, context)),
    ]


def link_orders(service: Service) -> list[bytes]:
    """Return the requests that create a service's symbolic links into the workspace."""
    return [order(SupervisorOrder.LINK, path, target) for path, target in links_of(service).items()]


def file_orders(path: str, content: bytes, mode: int | None = None) -> Iterator[bytes]:
    """Yield the requests that write a file. Without a `mode`, only its owner can read it."""
    yield order(SupervisorOrder.FILE, path)
    for at in range(0, len(content), PIECE_BYTES):
        yield frame(SupervisorOrder.APPEND, content[at : at + PIECE_BYTES])
    if mode is not None:
        yield order(SupervisorOrder.MODE, path, mode)


def archive_orders(archive: bytes) -> Iterator[bytes]:
    """Yield the requests that unpack the files and symbolic links of the agent's own tar archive at `/`."""
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        for member in tar:
            if member.issym():
                yield order(SupervisorOrder.LINK, f"/{member.name}", member.linkname)
            elif file := tar.extractfile(member):
                yield from file_orders(f"/{member.name}", file.read(), member.mode)


def bundle_orders(provisions: Provisions) -> list[bytes]:
    """Return the requests that write the agent's CA bundle, if it has one."""
    return list(file_orders(CA_BUNDLE, provisions.ca_bundle, 0o644)) if provisions.ca_bundle else []


def secret_orders(command: StepCommand) -> Iterator[bytes]:
    """Yield the requests that write a command's secret files."""
    for name, path in secret_paths(command).items():
        yield from file_orders(path, command.secret_files[name].encode())


def secret_removals(command: StepCommand) -> list[bytes]:
    """Return the requests that remove a command's secret files."""
    return [order(SupervisorOrder.REMOVE, path) for path in secret_paths(command).values()]


def program_orders(program: Program, directory: str, packages: str) -> Iterator[bytes]:
    """Yield the step supervisor requests that write a script's files into `directory` in a container.

    They also create any symbolic links that the script needs to its installed packages, which are in `packages`.
    """
    for name, content in programs.files_of(program).items():
        yield from file_orders(f"{directory}/{name}", content, 0o644)
    for name, target in programs.links_of(program, packages).items():
        yield order(SupervisorOrder.LINK, f"{directory}/{name}", target)
