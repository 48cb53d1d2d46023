"""Tests of the `pistage cluster` commands, which administer the masters (the servers of a Raft cluster).

They cover status, membership, snapshots, `join`, `recover` and `restore`, against a fake master.
"""

import hashlib
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from aiohttp import web

from pistage import raft
from pistage.cli import cluster_status
from pistage.cli.commands import doctor
from pistage.cli.root import execute
from pistage.errors import Code, PistageError
from pistage.master.consensus.raft_log import Identity, RaftLog
from pistage.master.state.directories import locked
from tests.support.cli.fake_master import FakeMaster, Pistage

DEAD = "http://127.0.0.1:9"  # nothing listens on the port of `discard`


def cluster(url: str, **changed: Any) -> dict[str, Any]:
    """Return the cluster status of leader n1 at `url`, with the lagging learner n2 and the unreachable follower n3."""
    said = {
        "cluster_id": "c",
        "group_id": "g",
        "node": "n1",
        "role": "leader",
        "leader": "n1",
        "leader_url": url,
        "term": 3,
        "last_index": 50,
        "last_term": 3,
        "applied_index": 50,
        "digest": "ab",
        "version": "0.1.0",
        "is_disk_full": False,
        "disk_free_bytes": 5 << 30,
        "masters": [
            {
                "id": "n1",
                "url": url,
                "role": "leader",
                "is_voter": True,
                "version": "0.1.0",
                "match_index": 50,
                "last_heard_ms": None,
            },
            {
                "id": "n2",
                "url": None,
                "role": "learner",
                "is_voter": False,
                "version": None,
                "match_index": 20,
                "last_heard_ms": 100,
                "clock_offset_ms": 3_600_000,
            },
            {
                "id": "n3",
                "url": DEAD,
                "role": "follower",
                "is_voter": True,
                "version": "0.1.0",
                "match_index": 40,
                "last_heard_ms": 9000,
            },
        ],
    }
    return said | changed


class Group(FakeMaster):
    """A fake master of a Raft group, with the routes that the `cluster` commands use."""

    def __init__(self) -> None:
        super().__init__()
        self.changed: dict[str, Any] = {}
        self.snapshot = b"state" * 1000
        self.digest = hashlib.sha256(self.snapshot).digest()

    async def handle(self, request: web.Request) -> web.StreamResponse:
        body = await request.text()
        path = request.path.removeprefix("/api/v1")
        self.requests.append((request.method, path, json.loads(body) if body else None))
        if self.refusal is not None:
            return web.json_response(self.refusal.to_problem(), status=self.refusal.http_status)
        match path:
            case "/cluster":
                said = cluster(self.url, **self.changed)
                if "each" in request.query:
                    own = {"applied_index": 50, "disk_free_bytes": 1 << 30, "is_disk_full": False}
                    said["masters"] = [one | {"own": own if one["is_voter"] else None} for one in said["masters"]]
                return web.json_response(said)
            case "/session":
                return web.json_response({"owner": "cluster", "expires_at": None, "needs_login": True})
            case "/cluster/transfer":
                return web.json_response({"leader": "n3", "leader_url": DEAD})
            case "/cluster/remove":
                left = [{"id": "n1", "is_voter": True}]
                return web.json_response({"removed": {"id": "n3", "url": DEAD}, "masters": left})
            case _:
                return web.Response(body=self.snapshot + self.digest)


@pytest.fixture
def new_master() -> FakeMaster:
    return Group()


def names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


def test_status_shows_reachability_and_failure_tolerance(
    pistage: Pistage, master: Group, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("cluster", "status") == 0
    out, err = capsys.readouterr()
    rows = [line.split() for line in out.splitlines()]
    assert rows[0][:5] == ["MASTER", "URL", "ROLE", "VOTER", "VERSION"]
    assert rows[1][:7] == ["n1", master.url, "leader", "yes", "0.1.0", "50", "0"]
    assert rows[2][:7] == ["n2", "-", "learner", "no", "-", "20", "30"]
    assert rows[3][:7] == ["n3", DEAD, "follower", "yes", "0.1.0", "40", "10"]
    assert out.count("no: ") == 2
    assert f"1 of 2 voting masters must come back before the cluster accepts changes; no answer from n2, {DEAD}" in err
    assert "the clock of n2 is 1h00m ahead and is ignored" in err


def test_status_queries_unreachable_masters_through_a_reachable_one(
    pistage: Pistage, master: Group, capsys: pytest.CaptureFixture[str]
) -> None:
    master.changed = {"masters": cluster(DEAD)["masters"]}
    assert pistage("cluster", "status") == 0
    out, err = capsys.readouterr()
    assert [line.endswith("yes") for line in out.splitlines()[1:]] == [True, False, True]
    assert "none of 2 voting masters may fail; no answer from n2;" in err


def test_status_shows_the_disk_usage_of_the_masters_that_report_it(
    pistage: Pistage, master: Group, capsys: pytest.CaptureFixture[str]
) -> None:
    kinds = ("state", "state_free_pages", "raft_log", "logs", "artifacts_and_caches", "mirrors", "snapshots", "other")
    usage = {"used_bytes": {kind: n << 30 for n, kind in enumerate(kinds, 11)}, "estimated": ["logs"]}
    master.changed = {"disk_usage": usage, "runs_to_compact": 1_200}
    assert pistage("cluster", "status") == 0
    out, err = capsys.readouterr()
    assert "finished runs that wait for history compaction: 1,200" in err
    headings, own, _, silent = out.partition("\n\n")[2].splitlines()
    assert headings.split()[:2] == ["MASTER", "STATE"]
    assert re.findall(r"~?1\d", own) == ["11", "12", "13", "~14", "15", "16", "17", "18"]
    assert silent.split() == ["n3", *"-" * 9]
    assert pistage("cluster", "status", "-o", "json") == 0
    assert [one["disk_usage"] for one in json.loads(capsys.readouterr().out)["masters"]] == [usage, None, None]


def test_a_master_with_a_full_disk_counts_as_failed(
    pistage: Pistage, master: Group, capsys: pytest.CaptureFixture[str]
) -> None:
    master.changed = {"is_disk_full": True}
    assert pistage("cluster", "status") == 0
    err = capsys.readouterr().err
    assert err.startswith("2 of 2 voting masters must come back") and f"the disk of {master.url} is full" in err


def test_status_shows_the_progress_of_a_snapshot(
    pistage: Pistage, master: Group, capsys: pytest.CaptureFixture[str]
) -> None:
    master.changed = {"catching_up": "catching up from a snapshot: downloaded 3 of 9 MiB"}
    assert pistage("cluster", "status") == 0
    assert f"{master.url} is catching up from a snapshot: downloaded 3 of 9 MiB" in capsys.readouterr().err


@pytest.mark.parametrize("is_open", [True, False])
def test_status_and_doctor_warn_about_missing_tls(
    pistage: Pistage, master: Group, is_open: bool, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def no_runtimes(*_: object) -> AsyncIterator[doctor.Check]:
        yield doctor.Check(name="engine", verdict="note", text="not looked for")

    monkeypatch.setattr(doctor, "_runtimes", no_runtimes)
    master.changed = {"is_open_without_tls": is_open}
    for words in (("cluster", "status"), ("doctor",)):
        pistage(*words)
        told = "".join(capsys.readouterr())
        assert ("cross the network unencrypted" in told and "set `tls`" in told) is is_open, told


@pytest.mark.parametrize(
    ("url", "is_in_clear"), [("http://ci.example.org", True), ("https://ci.example.org", False), (DEAD, False)]
)
def test_tls_of_a_silent_master_is_inferred_from_its_url(url: str, is_in_clear: bool) -> None:
    assert cluster_status.is_unencrypted([{"url": None}, {"url": url}]) is is_in_clear


@pytest.mark.parametrize(("fmt", "read"), [("json", json.loads), ("yaml", yaml.safe_load)])
def test_status_supports_json_and_yaml(
    pistage: Pistage, fmt: str, read: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("cluster", "status", "-o", fmt) == 0
    picture = read(capsys.readouterr().out)
    assert (picture["leader"], picture["voters"], picture["may_fail"]) == ("n1", 2, -1)
    assert [one["error"] is None for one in picture["masters"]] == [True, False, False]


def test_status_reports_a_missing_leader(pistage: Pistage, master: Group, capsys: pytest.CaptureFixture[str]) -> None:
    master.changed = {"leader": None, "leader_url": None, "role": "follower"}
    assert pistage("cluster", "status") == 0
    assert capsys.readouterr().err.startswith("no leader; ")


def test_leadership_and_membership_are_changed_by_name(
    pistage: Pistage, master: Group, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("cluster", "transfer") == 0
    assert pistage("cluster", "transfer", "n3") == 0
    assert pistage("cluster", "remove", "n3") == 0
    asked = [body for method, _, body in master.requests if method == "POST"]
    assert asked == [{"master": ""}, {"master": "n3"}, {"master": "n3"}]
    err = capsys.readouterr().err
    assert f"master n3 at {DEAD} is the leader" in err
    assert f"master n3 at {DEAD} is removed; voters left: 1" in err


def test_wrong_token_exits_with_4(pistage: Pistage, master: Group, capsys: pytest.CaptureFixture[str]) -> None:
    master.refusal = PistageError(Code.UNAUTHENTICATED, "the cluster token is missing or wrong")
    for verb in (["status"], ["transfer"], ["remove", "n1"], ["snapshot", "f"]):
        assert pistage("cluster", *verb) == 4
    assert not Path("f").exists()
    assert capsys.readouterr().err.count("the cluster token is missing or wrong") == 4


def test_snapshot_is_saved_only_if_intact(
    pistage: Pistage, master: Group, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "backup"
    assert pistage("cluster", "snapshot", str(file)) == 0
    assert file.read_bytes() == master.snapshot + master.digest
    assert file.stat().st_mode & 0o777 == 0o600
    master.digest = bytes(32)
    assert pistage("cluster", "snapshot", str(file)) == 7
    assert "the snapshot arrived damaged" in capsys.readouterr().err
    assert file.read_bytes()[-32:] != bytes(32)
    assert names(tmp_path) == ["backup"]
    assert pistage("cluster", "snapshot", str(tmp_path / "none" / "backup")) == 2
    assert "there is no directory" in capsys.readouterr().err


# --- on the machine of a master --------------------------------------------------------------------------------------


@pytest.fixture
def data(tmp_path: Path) -> Path:
    return tmp_path / "data"


def offline(verb: str, data: Path, *more: str, peers: str = DEAD) -> int:
    listen = ["--listen", "127.0.0.1:10", "--peers", peers, "--data-dir", str(data)]
    return execute(["cluster", verb, *listen, *more])


def whole(data: Path, group_id: str, node_id: str) -> None:
    """Create the data directory of an intact master."""
    data.mkdir()
    identity = Identity(node_id=node_id, group_id=group_id, founders={node_id: DEAD})
    RaftLog.create(data / "raft.db", identity, raft.Base(config=raft.Membership(voters=(node_id, "n9"))))


def said(capsys: pytest.CaptureFixture[str]) -> str:
    return capsys.readouterr().err


def test_join_requires_a_reachable_peer(data: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert offline("join", data, peers="") == 2
    assert "`peers` setting lists no other master" in said(capsys)
    assert offline("join", data, peers="http://127.0.0.1:10") == 2  # its own address
    assert "`peers` setting lists no other master" in said(capsys)
    assert offline("join", data) == 7
    assert "none of the peers responds: " in said(capsys)
    assert not (data / "raft.db").exists()


def test_join_prepares_a_new_master_idempotently(master: Group, data: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert offline("join", data, peers=f"{master.url},{DEAD}") == 0
    assert "is ready" in said(capsys)
    log = RaftLog(data / "raft.db")
    made = log.identity
    assert (made.group_id, log.base.config.members) == ("g", ())
    log.close()
    assert offline("join", data, peers=master.url) == 0  # may be repeated until the master starts
    log = RaftLog(data / "raft.db")
    assert log.identity == made
    log.close()


def test_join_reports_a_wrong_token(master: Group, data: Path, capsys: pytest.CaptureFixture[str]) -> None:
    master.refusal = PistageError(Code.UNAUTHENTICATED, "the cluster token is missing or wrong")
    assert offline("join", data, peers=f"{DEAD},{master.url}") == 4
    assert "the cluster token is missing or wrong" in said(capsys)


@pytest.mark.parametrize("verb", ["join", "recover"])
def test_join_and_recover_refuse_a_running_master(
    master: Group, data: Path, verb: str, capsys: pytest.CaptureFixture[str]
) -> None:
    whole(data, "g", "n1")
    with locked(data):
        assert offline(verb, data, peers=master.url) == 2
    assert "another master has" in said(capsys)


@pytest.mark.parametrize("verb", [("join",), ("recover", "--force-new")])
def test_join_and_recover_refuse_an_unrelated_directory(
    master: Group, data: Path, verb: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    data.mkdir()
    (data / "photos").mkdir()
    assert offline(verb[0], data, *verb[1:], peers=master.url) == 2
    assert "is not the directory of a master: it holds photos" in said(capsys)
    assert names(data) == ["photos"]


def test_intact_master_is_replaced_only_with_the_replace_option(
    master: Group, data: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    whole(data, "g", "n1")
    (data / "logs").mkdir()
    assert offline("join", data, peers=master.url) == 2
    assert "which is a member of the cluster and not damaged" in said(capsys)
    assert offline("join", data, "--replace", peers=master.url) == 0
    (aside,) = data.glob("damaged-*")
    assert (aside / "raft.db").exists()
    assert str(aside) in said(capsys)
    assert (data / "logs").exists()


def test_join_refuses_a_master_of_another_cluster(
    master: Group, data: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    whole(data, "another", "n1")
    assert offline("join", data, peers=master.url) == 2
    assert "of another cluster" in said(capsys)
    assert offline("join", data, "--replace", peers=master.url) == 0


def test_a_removed_master_can_join_again_without_replace(master: Group, data: Path) -> None:
    whole(data, "g", "n7")
    assert offline("join", data, peers=master.url) == 0


def test_recover_requires_force_new(data: Path, capsys: pytest.CaptureFixture[str]) -> None:
    whole(data, "g", "n1")
    before = names(data)
    assert offline("recover", data) == 2
    told = said(capsys)
    assert "one of 2 voters" in told
    assert "Changes committed without it are lost" in told
    assert "--force-new" in told
    assert not list(data.glob("before-*"))
    assert set(before) <= set(names(data))
    assert offline("recover", data, "--force-new") == 0
    assert "the only master of its cluster" in said(capsys)
    log = RaftLog(data / "raft.db")
    assert log.identity.group_id != "g"
    assert log.base.config.voters == (log.identity.node_id,)
    log.close()


def test_master_without_peers_can_be_recovered(data: Path, capsys: pytest.CaptureFixture[str]) -> None:
    whole(data, "g", "n1")
    assert offline("recover", data, "--force-new", "--advertise", DEAD, peers="") == 0
    assert "the only master of its cluster" in said(capsys)


def test_recover_is_refused_without_data_or_if_peers_are_running_or_ahead(
    master: Group, data: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert offline("recover", data, "--force-new") == 5
    assert "has no master state" in said(capsys)
    assert not data.exists()
    whole(data, "g", "n1")
    assert offline("recover", data, "--force-new", peers=master.url) == 2
    assert "the cluster is running" in said(capsys)
    master.changed = {"leader": None}
    assert offline("recover", data, "--force-new", peers=master.url) == 2
    assert "has a longer log: it ends at 50, this one's at 0" in said(capsys)
    master.changed = {"leader": None, "last_index": 0, "last_term": 0}
    assert offline("recover", data, "--force-new", peers=master.url) == 0


def test_a_damaged_master_is_not_recovered(data: Path, capsys: pytest.CaptureFixture[str]) -> None:
    whole(data, "g", "n1")
    with (data / "raft.db").open("r+b") as file:
        file.truncate(4096)
    assert offline("recover", data, "--force-new") == 7
    told = said(capsys)
    assert "raft.db is damaged" in told
    assert "another master that survived" in told


def test_a_snapshot_is_restored_into_an_empty_directory_only(
    data: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "backup").write_bytes(b"no state")
    assert offline("restore", data, str(tmp_path / "missing")) == 2
    assert offline("restore", data, str(tmp_path / "backup")) == 7
    told = said(capsys)
    assert "backup has no checksum" in told
    assert "backup is not a snapshot" in told
    assert names(data) == ["lock"]
    (tmp_path / "backup").write_bytes(bytes(512 + 32))
    assert offline("restore", data, str(tmp_path / "backup")) == 7
    assert "its checksum is wrong" in said(capsys)
    whole(tmp_path / "used", "g", "n1")
    assert offline("restore", tmp_path / "used", str(tmp_path / "backup")) == 2
    assert "is not empty: it holds raft.db" in said(capsys)


def test_join_on_a_wildcard_address_requires_advertise(
    master: Group, data: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert offline("join", data, "--listen", "0.0.0.0:10", peers=master.url) == 2
    assert "set advertise" in said(capsys)
