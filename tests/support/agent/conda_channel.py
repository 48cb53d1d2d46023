"""A tiny conda channel. A service of the task serves it, so that it is on loopback on every runtime."""

import base64
import hashlib
import io
import json
import os
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import pytest

from pistage.core.plans.plan import HealthCheck, Service, ServicePort
from tests.support.suite.needs import require

PASSWORD = "password-of-the-mirror"
CHANNEL = f"http://ci:{PASSWORD}@127.0.0.1:8642/mirror"


class Package(NamedTuple):
    """A conda package. `files` has the text of each file by its path."""

    name: str
    version: str
    files: Mapping[str, str]
    depends: Sequence[str] = ()


def put_micromamba_on_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(Path(require("micromamba")).parent), prepend=os.pathsep)


def channel_service(*versions: str, others: Sequence[Package] = ()) -> Service:
    """Serve `hello` in these versions, `future`, which needs a glibc that does not exist, and `others`."""
    files, records = {}, {}
    future = Package("future", "1", {}, ["__glibc >=9"])
    for name, version, contents, depends in [*map(_hello, versions), future, *others]:
        index = {"name": name, "version": version, "build": "0", "build_number": 0, "depends": depends}
        index |= {"subdir": "noarch", "noarch": "generic"}
        file = f"{name}-{version}-0.tar.bz2"
        package = files[f"mirror/noarch/{file}"] = _archive(index, contents)
        records[file] = index | {"sha256": hashlib.sha256(package).hexdigest(), "size": len(package)}
    for subdir, packages in {"noarch": records, "linux-64": {}, "linux-aarch64": {}}.items():
        files[f"mirror/{subdir}/repodata.json"] = json.dumps(
            {"info": {"subdir": subdir}, "packages": packages}
        ).encode()
    files |= {"index.html": b"", "httpd.conf": f"/mirror:ci:{PASSWORD}\n".encode()}
    return Service(
        name="channel",
        image="busybox",
        env={"FILES": base64.b64encode(tar_bz2(files)).decode()},
        command=("sh", "-ec", "cd /dev/shm; echo $FILES | base64 -d | tar xj; exec httpd -f -p 8642 -c httpd.conf"),
        health=HealthCheck(command="wget -qO- 127.0.0.1:8642", interval_s=0.2, retries=200),
        ports=(ServicePort(local=8642, target=8642),),
    )


def tar_bz2(files: Mapping[str, bytes]) -> bytes:
    with tarfile.open(fileobj=(packed := io.BytesIO()), mode="w:bz2") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size, member.mode = len(content), 0o755
            archive.addfile(member, io.BytesIO(content))
    return packed.getvalue()


def _hello(version: str) -> Package:
    files = {
        "bin/hello": f'#!/bin/sh\necho {version} $GREETING $(cat "${{0%/bin/*}}/linked") $CONDA_PREFIX "$@"\n',
        "bin/.hello-post-link.sh": 'echo "linked${OF_STEP:-}" >"$PREFIX/linked"\n',
        "etc/conda/activate.d/hello.sh": "export GREETING=active\n",
    }
    return Package("hello", version, files)


def _archive(index: Mapping[str, object], files: Mapping[str, str]) -> bytes:
    paths = [{"_path": path, "path_type": "hardlink", "size_in_bytes": len(text)} for path, text in files.items()]
    info = {"info/index.json": json.dumps(index), "info/paths.json": json.dumps({"paths": paths, "paths_version": 1})}
    return tar_bz2({path: text.encode() for path, text in {**files, **info}.items()})
