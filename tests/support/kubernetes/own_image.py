"""Builds a Pistage image of this checkout from local files, because conf/deploy/Dockerfile needs the internet."""

import importlib.metadata
import io
import json
import os
import re
import secrets
import shutil
import subprocess
import sys
import sysconfig
import tarfile
from pathlib import Path

from packaging.requirements import Requirement

from pistage.agent.runtimes import supervisor
from tests.support.image_archives import CONFIG, LAYER, Pusher
from tests.support.paths import ROOT

_SITE = "opt/pistage"
_UNUSED = re.compile(r"(^|/)(test|site-packages|idlelib|ensurepip|config-[^/]*)(/|$)|\.opt-\d\.pyc$")


def push_own_image(registry: str) -> str:
    """Push the image to the registry at this address, and return the name by which nodes pull it."""
    python = Path(sys.executable).resolve()
    files = _files_of(python)
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w", format=tarfile.GNU_FORMAT, dereference=True) as archive:
        for name, file in files.items():
            archive.add(file, name)
        program = f'#!/bin/sh\nexec {python} -m pistage "$@"\n'.encode()
        entry = tarfile.TarInfo("bin/pistage")
        entry.size, entry.mode = len(program), 0o755
        archive.addfile(entry, io.BytesIO(program))
        for name in ("mv", "rm", "sleep", "tar"):  # the chart and its manual use them
            link = tarfile.TarInfo(f"bin/{name}")
            link.type, link.linkname = tarfile.SYMTYPE, "sh"
            archive.addfile(link)
    pusher, tag = Pusher(registry), secrets.token_hex(4)
    stored = pusher.blob("pistage", layer.getvalue(), LAYER)
    config = {
        "architecture": supervisor.of_this_machine().name,
        "os": "linux",
        "config": {"Entrypoint": ["pistage"], "Env": ["PATH=/bin", f"PYTHONPATH=/{_SITE}", "LANG=C.UTF-8"]},
        "rootfs": {"type": "layers", "diff_ids": [stored["digest"]]},
    }
    pusher.manifest("pistage", tag, config=pusher.blob("pistage", json.dumps(config).encode(), CONFIG), layers=[stored])
    return f"registry.example.org/pistage:{tag}"


def _files_of(python: Path) -> dict[str, Path]:
    """Return the local files to include, keyed by their path in the image."""
    library = Path(sysconfig.get_path("stdlib"))
    own = [file for file in library.rglob("*") if not _UNUSED.search(str(file.relative_to(library)))]
    files = {str(file): file for file in (python, *own)} | {"bin/sh": Path(shutil.which("busybox") or "busybox")}
    for source, target in (
        ("pistage", "pistage"),
        *((f"conf/{one}", f"pistage/predefined/{one}") for one in ("actions", "examples")),
    ):
        files |= {f"{_SITE}/{target}/{file.relative_to(ROOT / source)}": file for file in (ROOT / source).rglob("*")}
    for name in _required_by("pistage"):
        files |= {f"{_SITE}/{file}": Path(file.locate()) for file in importlib.metadata.files(name) or ()}
    # Other tests may be writing bytecode, under a name that ends with a number.
    files = {name: file for name, file in files.items() if file.is_file() and not re.search(r"\.\./|\.pyc\.\d+$", name)}
    linking = [python, *(file for file in files.values() if file.suffix == ".so")]
    linked = subprocess.run(["ldd", *linking], capture_output=True, text=True, check=False).stdout
    libraries = {os.path.normpath(name): Path(name) for name in re.findall(r"\s(/\S+) \(", linked)}
    # The image has no ld.so.cache, so its loader finds other libraries only by a run path or in a standard directory.
    elsewhere = [file for name, file in libraries.items() if not name.startswith(("/lib", "/usr/lib", sys.base_prefix))]
    return files | libraries | {f"/usr/lib/{file.name}": file for file in elsewhere}


def _required_by(name: str) -> set[str]:
    listed = map(Requirement, importlib.metadata.requires(name) or ())
    direct = {one.name for one in listed if one.marker is None or one.marker.evaluate({"extra": ""})}
    return direct.union(*map(_required_by, direct))
