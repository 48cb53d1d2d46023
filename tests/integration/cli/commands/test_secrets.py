"""Tests of the `pistage secret` commands, which set and list secrets, against a fake master.

A bound secret is restricted to certain repositories, branches, actions or agents. An external source, such as Vault,
can supply the value.
"""

import json
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from pistage.errors import Code, PistageError
from tests.support.cli.fake_master import FakeMaster, Pistage

TOKEN = {
    "name": "token",
    "version": 2,
    "owner": "cluster",
    "at": "2024-01-01T00:00:00.000Z",
    "actions": ["Release"],
    "agents": ["zone=prod"],
    "untrusted": False,
    "source": "",
}
IN_VAULT = TOKEN | {"name": "db", "actions": [], "agents": [], "untrusted": True, "source": "vault:team/app#password"}


class KeepingMaster(FakeMaster):
    """A fake master with the secret routes."""

    async def handle(self, request: web.Request) -> web.StreamResponse:
        path = request.path.removeprefix("/api/v1")
        match request.method, path.strip("/").split("/"):
            case "GET", ["secrets"]:
                return web.json_response({"items": [IN_VAULT, TOKEN], "next": None})
            case "GET", ["secrets", _]:
                return web.json_response(TOKEN)
            case "DELETE", ["secrets", _] if "environment" in request.query:
                self.requests.append(("DELETE", path, dict(request.query)))
                return web.Response(status=204)
            case "PUT", ["secrets", name]:
                body: dict[str, Any] = json.loads(await request.text())
                self.requests.append(("PUT", path, body))
                if name == "new" and "value" not in body:
                    refusal = PistageError(Code.NOT_FOUND, "no secret 'new'")
                    return web.json_response(refusal.to_problem(), status=404)
                return web.json_response(TOKEN | {"name": name} | {k: v for k, v in body.items() if k != "value"})
        return await super().handle(request)


@pytest.fixture
def new_master() -> KeepingMaster:
    return KeepingMaster()


def test_secrets_are_listed_with_their_scope(
    pistage: Pistage, master: KeepingMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("secret", "ls") == 0
    head, db, token = capsys.readouterr().out.splitlines()
    assert head.split() == ["SECRET", "VERSION", "UPDATED", "OWNER", "SCOPE", "SOURCE"]
    assert "every run, untrusted ones too" in db
    assert db.endswith("vault:team/app#password")
    assert "action Release on zone=prod" in token
    assert token.endswith("built-in")


def test_secret_set_sends_a_value_or_an_external_source(
    pistage: Pistage, master: KeepingMaster, tmp_path: Path
) -> None:
    (tmp_path / "value").write_text("correct horse\n")
    assert pistage("secret", "set", "token", "--file", str(tmp_path / "value")) == 0
    assert master.requests[-1] == ("PUT", "/secrets/token", {"value": "correct horse"})
    assert pistage("secret", "set", "db", "--from", "vault:team/app#password", "--agent", "zone=prod") == 0
    sent = {"source": "vault:team/app#password", "agents": ["zone=prod"]}
    assert master.requests[-1] == ("PUT", "/secrets/db", sent)


@pytest.mark.parametrize("content", [b"\x30\x82\x01\xf4\xff", b"key\0store of some length"])
def test_binary_file_is_rejected_with_a_base64_hint(
    pistage: Pistage, master: KeepingMaster, tmp_path: Path, capsys: pytest.CaptureFixture[str], content: bytes
) -> None:
    (tmp_path / "store").write_bytes(content)
    assert pistage("secret", "set", "store", "--file", str(tmp_path / "store")) != 0
    assert "base64 FILE | pistage secret set NAME" in capsys.readouterr().err
    assert not [request for request in master.requests if request[0] == "PUT"]


def test_approval_requirement_can_be_set_and_cleared(
    pistage: Pistage, master: KeepingMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    place = ("secret", "set", "db", "--from", "env:DB")
    assert pistage(*place, "--approved-by", "ada", "--approved-by", "group:ops") == 0
    assert "if approved by ada or group:ops" in capsys.readouterr().err
    assert pistage(*place, "--no-approval") == 0
    assert [body["approved_by"] for _, _, body in master.requests] == [["ada", "group:ops"], []]
    assert pistage(*place, "--no-approval", "--approved-by", "ada") == 2


def test_value_together_with_a_source_is_rejected(pistage: Pistage, master: KeepingMaster, tmp_path: Path) -> None:
    (tmp_path / "value").write_text("correct horse\n")
    assert pistage("secret", "set", "db", "--from", "env:DB", "--file", str(tmp_path / "value")) == 2
    assert not master.requests


def test_repositories_branches_and_tags_are_sent_and_shown(
    pistage: Pistage, master: KeepingMaster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "value").write_text("correct horse\n")
    put = ("secret", "set", "key", "--file", str(tmp_path / "value"))
    assert pistage(*put, "--repo", "shop/prices", "--branch", "main") == 0
    rule = {"repositories": ["shop/prices"], "branches": ["main"], "tags": []}
    assert master.requests[-1][2] == {"value": "correct horse"} | rule
    assert "action Release in shop/prices (branch main) on zone=prod" in capsys.readouterr().err
    assert pistage(*put, "--no-repo") == 0
    assert master.requests[-1][2] == {"value": "correct horse", "repositories": [], "branches": [], "tags": []}
    assert pistage(*put, "--any-ref", "--tag", "v*") != 0


def test_new_bound_secret_prompts_for_its_value(
    pistage: Pistage, master: KeepingMaster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr("getpass.getpass", lambda _: "correct horse")
    assert pistage("secret", "set", "new", "--repo", "shop/prices", "--tag", "v*") == 0
    assert [body.get("value") for _, _, body in master.requests[-2:]] == [None, "correct horse"]


@pytest.mark.parametrize(("owners", "typed", "sent"), [(["qa"], "new", "new"), (["qa"], "", None), ([], "new", None)])
def test_secret_of_an_environment_prompts_for_another_value(
    pistage: Pistage,
    master: KeepingMaster,
    monkeypatch: pytest.MonkeyPatch,
    *,
    owners: list[str],
    typed: str,
    sent: str | None,
) -> None:
    monkeypatch.setitem(TOKEN, "environments", owners)
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr("getpass.getpass", lambda _: typed)
    assert pistage("secret", "set", "token", "--environment", "production") == 0
    assert master.requests[-1][2].get("value") == sent


def test_one_value_is_removed_only_if_the_master_can_select_it(
    pistage: Pistage, master: KeepingMaster, monkeypatch: pytest.MonkeyPatch
) -> None:
    remove = ("secret", "rm", "token", "--repo", "shop")
    assert pistage(*remove, "--environment", "qa") != 0
    assert (pistage(*remove) != 0, master.requests) == (True, [])
    monkeypatch.setitem(TOKEN, "environment_ids", ["qa 1"])
    assert pistage(*remove, "--environment", "qa") == 0
    assert master.requests == [("DELETE", "/secrets/token", {"environment": "qa", "repository": "shop"})]
