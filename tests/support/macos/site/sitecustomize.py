"""Makes this interpreter resemble Python on macOS. It runs at startup if its directory is in PYTHONPATH."""

import errno
import importlib
import os
import platform
import resource
import runpy
import stat
import sys
import sysconfig
from pathlib import Path

sysconfig.get_config_vars()  # these are found by the name of the platform
importlib.import_module("urllib.request")  # on macOS it imports a module that Linux lacks
importlib.import_module("ctypes")  # on macOS it parses the kernel's version

for module, names in runpy.run_path(str(Path(__file__).parents[1] / "linux_names.py"))["LINUX_ONLY_NAMES"].items():
    for name in names:
        vars(importlib.import_module(module)).pop(name, None)
os.process_cpu_count = os.cpu_count  # as where `sched_getaffinity` is missing
for module in ("selectors", "shutil"):  # these look for the removed names when they are imported
    importlib.reload(importlib.import_module(module))

sys.platform = "darwin"
platform.system = lambda: "Darwin"
platform.machine = lambda: "arm64"  # unlike the engine's architecture on most test machines
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))


def _deny_linux_paths(event: str, arguments: tuple[object, ...]) -> None:
    if event in {"open", "os.chmod", "os.listdir", "os.scandir"} and isinstance(arguments[0], str | bytes | Path):
        path = os.fsdecode(arguments[0])
        if f"{path}/".startswith(("/proc/", "/sys/", "/dev/shm/")):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def _unlink(path: str, *, dir_fd: int | None = None) -> None:
    """Remove a file. For a directory, fail with EPERM as BSD does, instead of EISDIR."""
    if stat.S_ISDIR(os.lstat(path, dir_fd=dir_fd).st_mode):
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM), path)
    os.remove(path, dir_fd=dir_fd)


sys.addaudithook(_deny_linux_paths)
os.unlink = _unlink
os.supports_dir_fd.add(_unlink)
