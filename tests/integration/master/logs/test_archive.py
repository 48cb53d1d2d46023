"""Tests of the archive, the object store for the logs and artifacts of old runs.

They store, read and delete objects in a directory and on a local S3 server (moto).
"""

import contextvars
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from pistage.errors import Code, PistageError
from pistage.master.logs import archive as archive_module
from pistage.master.logs.archive import STOP_UPLOAD, Archive
from tests.support.ports import free_port


@pytest.fixture(scope="module")
def s3() -> Iterator[str]:
    """Start a local S3 server with one bucket, and yield its endpoint."""
    endpoint = f"http://127.0.0.1:{free_port()}"
    command = [
        sys.executable,
        "-W",
        "ignore",
        "-m",
        "moto.server",
        "-H",
        "127.0.0.1",
        "-p",
        endpoint.rpartition(":")[2],
    ]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        for _ in range(300):
            with suppress(urllib.error.URLError, ConnectionError):
                urllib.request.urlopen(urllib.request.Request(f"{endpoint}/bucket", method="PUT"), timeout=5).close()
                break
            time.sleep(0.1)
        yield endpoint
    finally:
        process.terminate()
        process.wait(timeout=60)


def environment(monkeypatch: pytest.MonkeyPatch, endpoint: str, variable: str = "ENDPOINT_URL") -> None:
    given = {"ACCESS_KEY_ID": "some", "SECRET_ACCESS_KEY": "thing", "REGION": "us-east-1", variable: endpoint}
    for name, value in given.items():
        monkeypatch.setenv(f"AWS_{name}", value)


@pytest.fixture(params=["directory", "s3"])
def archive(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Archive:
    if request.param == "directory":
        (tmp_path / "archive").mkdir()
        return Archive(f"file://{tmp_path}/archive")
    environment(monkeypatch, request.getfixturevalue("s3"))
    return Archive(f"s3://bucket/{tmp_path.name}")


def test_any_range_of_a_stored_object_can_be_read(archive: Archive, tmp_path: Path) -> None:
    whole = bytes(range(256)) * 50_000  # more than one part of an upload
    (tmp_path / "file").write_bytes(whole)
    archive.put("cluster/run/attempt", tmp_path / "file")
    assert archive.size("cluster/run/attempt") == len(whole)
    assert archive.read("cluster/run/attempt", 12_345_678, 300) == whole[12_345_678:12_345_978]
    assert archive.read("cluster/run/attempt", 0, 0) == b""
    (tmp_path / "file").write_bytes(b"another")
    archive.put("cluster/run/attempt", tmp_path / "file")
    assert archive.read("cluster/run/attempt", 0, 7) == b"another"


def test_small_objects_are_stored_listed_and_deleted(archive: Archive) -> None:
    for name in ("c/blocks/1", "c/blocks/2", "c/run/place/index", "cc/blocks/3"):
        archive.put_bytes(name, name.encode())
    for _ in range(2):
        archive.delete("c/blocks/2")
    assert (archive.get("c/blocks/1"), archive.get("c/blocks/2")) == (b"c/blocks/1", None)
    [(name, stored_s)] = archive.objects_below("c/blocks")
    assert (name, stored_s) == ("1", pytest.approx(time.time(), abs=600))
    assert sorted(archive.directories_below("c")) == ["blocks", "run"]
    assert (list(archive.objects_below("none")), archive.directories_below("none")) == ([], [])


def test_deleting_removes_only_the_objects_below_the_name(archive: Archive, tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"x")
    for name in ("a/1/x", "a/1/y", "a/12/x"):
        archive.put(name, tmp_path / "file")
    assert archive.delete_below("a/1") == 2
    assert archive.delete_below("a/1") == 0
    assert [archive.size(name) for name in ("a/1/x", "a/1/y", "a/12/x")] == [None, None, 1]
    with pytest.raises(PistageError) as caught:
        archive.read("a/1/x", 0, 1)
    assert caught.value.code is Code.STORAGE


@pytest.mark.parametrize("name", ["ENDPOINT_URL_S3", "ENDPOINT"])
def test_each_environment_variable_for_an_endpoint_is_accepted(
    s3: str, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    environment(monkeypatch, s3, name)
    assert Archive(f"s3://bucket/{name}").size("a") is None


def test_an_upload_succeeds_on_a_slow_connection() -> None:
    """Each request has a timeout, and concurrent requests share the bandwidth."""
    seconds = archive_module._PARTS.total_seconds()
    assert archive_module._PARTS_AT_ONCE * archive_module._PART_BYTES * 8 / seconds < 150_000  # bits a second


def test_a_stopped_upload_ends_between_two_parts(tmp_path: Path) -> None:
    (tmp_path / "archive").mkdir()
    (tmp_path / "file").write_bytes(bytes(12 << 20))
    archive = Archive(f"file://{tmp_path}/archive")
    stop = threading.Event()
    stop.set()
    archive.put("a", tmp_path / "file")

    def put() -> None:
        STOP_UPLOAD.set(stop)
        archive.put("b", tmp_path / "file")

    with pytest.raises(PistageError, match="upload was stopped"):
        contextvars.copy_context().run(put)
    assert (archive.size("a"), archive.size("b")) == (12 << 20, None)


@pytest.mark.parametrize("url", ["", "s3", "nowhere://bucket", "/srv/archive"])
def test_url_that_is_not_an_object_store_is_rejected(url: str) -> None:
    with pytest.raises(PistageError, match="not an object store") as caught:
        Archive(url)
    assert caught.value.code is Code.USAGE


def test_unresponsive_store_is_reported_as_unavailable(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    environment(monkeypatch, f"http://127.0.0.1:{free_port()}")
    with pytest.raises(PistageError) as caught:
        Archive("s3://bucket/x").size("a")
    assert caught.value.code is Code.UNAVAILABLE
