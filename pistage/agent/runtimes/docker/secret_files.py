"""Delivers secrets as files in a container's in-memory /dev/shm, readable only by the step's user.

The engine stores unpacked files and a container's environment on disk, but not the environment of an exec. The secrets
are therefore passed as variables to an exec, in which a shell writes them to the files.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from pistage.agent.runtimes.common.containers import secret_paths
from pistage.agent.runtimes.common.contract import ExecutionError, StepCommand
from pistage.agent.runtimes.docker.engine.attached import close
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.core.plans.plan import FailureClass


async def write_files(engine: Engine, container: str, command: StepCommand, user: str) -> None:
    """Write a command's secret files. Raise `ExecutionError` if the image has no shell or the container no /dev/shm."""
    paths, contents = secret_paths(command), command.secret_files
    # Not every secret name is a valid shell variable name.
    numbered = {f"SECRET_{number}": name for number, name in enumerate(contents)}
    lines = [f"printf %s \"${variable}\" >'{paths[name]}'" for variable, name in numbered.items()]
    env = {variable: contents[name] for variable, name in numbered.items()}
    if (
        await _run(
            engine, container, " && ".join([f"{_removed(paths.values())}; set -C; umask 077", *lines]), user, env
        )
        != 0
    ):
        reason = "its secrets could not be written as files: that needs /bin/sh and /dev/shm in the image"
        raise ExecutionError(FailureClass.REFUSED, reason)


async def remove_files(engine: Engine, container: str, command: StepCommand, user: str) -> None:
    """Remove a command's secret files. They are truncated first, in case the image has no `rm`."""
    paths = secret_paths(command).values()
    emptied = [f": >'{path}'" for path in paths]
    await _run(engine, container, "; ".join([*emptied, _removed(paths)]), user, {})


def _removed(paths: Iterable[str]) -> str:
    return "rm -f " + " ".join(f"'{path}'" for path in paths)


async def _run(engine: Engine, container: str, script: str, user: str, env: Mapping[str, str]) -> int | None:
    body = {
        "Cmd": ["/bin/sh", "-c", script],
        "Env": [f"{name}={value}" for name, value in env.items()],
        "User": user,
        "WorkingDir": "/",
        "AttachStdout": True,
        "AttachStderr": True,
    }
    exec_id = await engine.create_exec(container, body)
    stream = await engine.start_exec(exec_id)
    try:
        while await stream.read_out() is not None:
            pass
    finally:
        await close(stream)
    return (await engine.exec_state(exec_id) or {}).get("ExitCode")
