"""Tests of the CLI commands that manage users, API tokens and project roles, against a real master.

They cover `user`, `token` and `member`, and how other commands behave with a user's token. A trigger (such as a
schedule or webhook) depends on the user who created it.
"""

import io
import json
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest
from aiohttp import web

from pistage.cli.root import execute
from pistage.client import Client
from pistage.client.aio import AioNetwork, AioResponse
from pistage.client.network import BrokenError
from tests.support.cli.fake_master import FakeMaster, Pistage
from tests.support.cli.served_master import Served, Verb
from tests.support.master.fakes import HELLO_YAML, TOKEN
from tests.support.master.stopped_repositories import a_stopped_repository
from tests.support.master.triggers import deliveries
from tests.support.master.users import a_cookie, a_project, a_token, a_user


def test_user_is_invited_given_a_role_and_removed(served: Served, verb: Verb) -> None:
    added = verb("user add ada")
    assert (added.code, added.out.count("\n")) == (0, 1)
    assert added.out.startswith(f"{served.api.url}/login#")
    again = verb("user add ada --operator")
    assert (again.code, again.out) == (2, "")
    assert "nothing was changed" in again.err
    assert verb("user invite ada").out not in {"", added.out}
    assert "ada: editor of default" in verb("member add ada --role editor").err
    assert verb("member ls").out.splitlines()[1].split() == ["ada", "local", "editor"]
    assert "ada: operator, editor of default" in verb("user set ada --operator").err
    assert verb("user set ada").code == 2
    assert "local, no password" in verb("user ls").out
    assert verb("member rm ada").code == 0
    assert [(one["name"], one["roles"]) for one in json.loads(verb("user ls -o json").out)] == [("ada", {})]
    assert [verb("user rm ada").code for _ in range(2)] == [0, 5]


def test_only_a_cluster_administrator_can_link_accounts(served: Served, verb: Verb) -> None:
    admin, forge = served.do(a_user(served.api, "ada", default="admin")).token, "--forge https://git.example.org/"
    assert verb(f"user link ada {forge} --id 7 --login Lovelace").code == 0
    assert "lovelace #7 at https://git.example.org" in verb("user ls").out
    for wrong in ("", forge, "--forge git --id 7", "--id 7", f"{forge} --sso 7", "--sso 7"):
        assert verb(f"user link ada {wrong}").code == 2, wrong
    assert [verb(f"user {one} ada {forge} --id 7", admin).code for one in ("link", "unlink")] == [4, 4]
    assert "ada: no linked account" in verb(f"user unlink ada {forge}").err
    assert verb(f"user unlink ada {forge}").code == 5


def test_a_renamed_user_keeps_their_token_and_session(served: Served, verb: Verb) -> None:
    token = served.do(a_user(served.api, "ada-2", default="admin")).token
    cookie = served.do(a_cookie(served.api, "ada-2"))
    assert verb("user rename ada-2 ada", token).code == 4
    assert "renamed to ada" in verb("user rename ada-2 ada").err
    assert verb("whoami", token).out.splitlines()[:2] == ["ada", "  roles    admin of default"]
    assert served.do(served.api.call("GET", "/api/v1/session", headers=cookie))[1]["owner"] == "ada"
    assert [(one["name"], one["former_names"]) for one in json.loads(verb("user ls -o json").out)] == [
        ("ada", ["ada-2"])
    ]
    assert [verb(f"user {wrong}").code for wrong in ("add ada-2", "rename ada Ada", "rename bob eve")] == [2, 2, 5]


def test_admin_cannot_add_the_service_account_of_another_project(served: Served, verb: Verb) -> None:
    served.do(a_project(served.api, "data"))
    ada = served.do(a_user(served.api, "ada", data="admin")).token
    both = served.do(a_user(served.api, "both", default="admin", data="admin")).token
    verb("user add ci --service")
    assert verb("member add ci --role runner", both).code == 0
    assert "of another project" in verb("member add ci --role runner --project data", ada).err
    assert verb("token create --user ci --project data", ada).code == 4
    assert verb("member add ci --role runner --project data", both).code == 0
    assert verb("member add ci --role editor --project data", ada).code == 0


def test_user_added_with_a_password_file_gets_no_invitation(served: Served, verb: Verb, tmp_path: Path) -> None:
    (tmp_path / "password").write_text("a long enough password\n")
    assert verb(f"user add ada --password-file {tmp_path}/password")[:2] == (0, "")
    assert verb(f"user add ci --service --password-file {tmp_path}/password").code == 2
    shown = {"user": "ada", "password": "a long enough password"}
    assert served.do(served.api.call("POST", "/api/v1/session", json=shown))[0] == 200


def test_new_token_is_printed_alone_and_scoped_to_its_project(served: Served, verb: Verb) -> None:
    served.do(a_project(served.api, "data"))
    assert verb("user add ci --service")[:2] == (0, "")
    assert "pistage member add ci --role ROLE --project data" in verb("token create --user ci --project data").err
    verb("member add ci --role editor --project data")
    made = verb("token create --user ci --expires 30d --name nightly")
    (token,) = made.out.splitlines()
    assert "editor in project data" in made.err
    assert token not in made.err + verb("token ls").out
    whoami = verb("whoami", token).out
    assert whoami.splitlines()[:3] == ["ci", "  roles    editor of data", "  project  data"]
    served.do(served.api.submit(params={"project": "data"}))
    assert "Hello#1" in verb("ps", token).out
    assert "Hello#1" in verb("ps --project data").out
    assert "Hello#1" not in verb("ps").out
    assert verb("ps --project default", token).code == 5
    (own,) = (one for one in json.loads(verb("token ls -o json", token).out) if one["name"] == "nightly")
    assert verb(f"token rm {own['id']}", token).code == 0
    assert verb("whoami", token).code == 4


def test_cluster_administrator_token_is_scoped_only_by_the_project_option(
    served: Served, verb: Verb, monkeypatch: pytest.MonkeyPatch
) -> None:
    served.do(a_project(served.api, "data"))
    served.do(a_user(served.api, "root", is_operator=True))
    served.do(a_user(served.api, "ada", default="viewer", data="runner"))
    monkeypatch.setenv("PISTAGE_PROJECT", "data")
    assert "operator in all projects" in verb("token create --user root").err
    assert "admin in project data" in verb("token create --user root --project data").err
    assert "runner in project data" in verb("token create --user ada").err
    assert "runner in all projects" in verb("token create --user ada --all-projects").err
    for wrong in ("", "--user ada --expires 0", "--user ada --project=", "--user ada --all-projects --project data"):
        assert verb(f"token create {wrong}")[:2] == (2, ""), wrong


def test_each_role_can_run_only_its_own_commands(served: Served, verb: Verb, tmp_path: Path) -> None:
    served.do(a_project(served.api, "data"))
    served.do(served.api.call("PUT", "/api/v1/actions/Hello?project=data", data=HELLO_YAML))
    tokens = {}
    for role in ("viewer", "runner", "editor"):
        served.do(a_user(served.api, role, data=role))
        tokens[role] = served.do(a_token(served.api, role, project="data")).token
    (tmp_path / "hello.yaml").write_text(HELLO_YAML)
    for line in ("run Hello --detach", "why Hello#1", "cancel Hello#1", "retry Hello#1 --detach"):
        said = verb(line, tokens["runner"])
        assert said.code == 0, said
    for line in (
        f"run {tmp_path}/hello.yaml --detach",
        "cron add night Hello --cron @yearly",
        "webhook add push Hello",
    ):
        said = verb(line, tokens["editor"])
        assert said.code == 0, said
    lists = [f"{noun} ls" for noun in ("action", "after", "cache", "member", "notice", "queue", "secret", "token")]
    for line in ("logs Hello#1", "why Hello#2", "artifact ls Hello#1", "plan Hello", "open --no-browser", *lists):
        said = verb(line, tokens["viewer"])
        assert said.code == 0, (line, said)
    assert verb("wait Hello#1", tokens["viewer"]).code == 3
    for line, owner in {
        "ps -o wide": "runner",
        "show Hello#1": "runner",
        "cron ls": "editor",
        "webhook ls": "editor",
    }.items():
        assert owner in verb(line, tokens["viewer"]).out.split(), line
    refused = verb("run Hello --detach", tokens["viewer"])
    assert refused.code == 4
    assert "pistage member add viewer --role runner --project data" in refused.err
    assert "this requires a cluster administrator" in verb("agent ls", tokens["editor"]).err
    status = verb("cluster status", tokens["viewer"]).out
    assert "leader" in status and "RAFT LOG" not in status  # disk usage is for cluster administrators


def test_missing_approval_input_error_suggests_the_with_option(served: Served, verb: Verb) -> None:
    served.do(served.api.submit(HELLO_YAML + "approve: {inputs: {ticket: {required: true}}}\n"))
    refused = verb("approve Hello#1/main")
    assert "the input 'ticket' of the approval is required" in refused.err
    assert "add --with ticket=VALUE" in refused.err and "provide" not in refused.err
    assert verb("approve Hello#1/main --with ticket=VALUE").code == 0


def test_doctor_checks_the_user_and_the_selected_project(
    served: Served, verb: Verb, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/no-engine")
    served.do(a_project(served.api, "data"))
    ada = served.do(a_user(served.api, "ada", data="viewer"))
    for option, verdict in (("", "bad"), ("--project data", "fine")):
        checks = {one["name"]: one for one in json.loads(verb(f"doctor -o json {option}", ada.token).out)}
        assert (checks["server"]["verdict"], checks["user"]["verdict"]) == ("fine", verdict)
        assert checks["user"]["text"].startswith("ada: viewer of data")


class LosingNetwork(AioNetwork):
    """A network that drops the first response to a PUT and to a POST."""

    def __init__(self) -> None:
        super().__init__()
        self.lost: set[str] = set()

    async def send(
        self, method: str, url: str, headers: Mapping[str, str], body: bytes | None, *, silence_s: float
    ) -> AioResponse:
        answer = await super().send(method, url, headers, body, silence_s=silence_s)
        if method in {"PUT", "POST"} - self.lost:
            self.lost.add(method)
            answer.close()
            raise BrokenError("the answer is lost")
        return answer


@pytest.mark.real_clock("the master runs in another thread")
async def test_lost_responses_create_no_duplicate_user_or_token(served: Served) -> None:
    network = LosingNetwork()
    async with Client((served.api.url,), TOKEN, network=network, first_patience_s=60) as client:
        await client.add_user("ci", is_service=True)
        made = await client.create_token(user="ci")
        assert [one["id"] for one in (await client.fetch_tokens(user="ci"))["items"]] == [made["id"]]
    assert network.lost == {"PUT", "POST"}
    async with Client((served.api.url,), made["token"]) as client:
        assert (await client.fetch_session())["owner"] == "ci"


class MasterWithoutUsers(FakeMaster):
    async def handle(self, request: web.Request) -> web.StreamResponse:
        assert not request.query.keys() & {"project"}
        if request.path == "/api/v1/session":
            return web.json_response({"owner": "cluster", "expires_at": None, "needs_login": True})
        problem = {"code": "not_found", "detail": f"{request.method} {request.path}: Not Found"}
        return web.json_response(problem, status=404)


@pytest.fixture
def new_master() -> FakeMaster:
    return MasterWithoutUsers()


def test_older_masters_support_whoami_but_not_user_commands(
    pistage: Pistage, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("whoami") == 0
    assert capsys.readouterr().out.split() == ["cluster", "roles", "operator", "project", "default"]
    assert pistage("user", "add", "ada") == 5
    assert "these masters do not support user accounts" in capsys.readouterr().err


def test_argument_that_is_not_utf_8_is_not_found(verb: Verb) -> None:
    assert [verb(line).code for line in ("user rm a\udcff", "member ls --project a\udcff")] == [5, 5]


@pytest.mark.usefixtures("verb")
@pytest.mark.parametrize("line", ["user rm", "user invite", "token rm"])
def test_an_empty_name_is_not_blamed_on_old_masters(
    line: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PISTAGE_TOKEN", TOKEN)
    assert execute([*line.split(), ""]) == 2
    assert "the name is empty" in capsys.readouterr().err


@pytest.mark.parametrize("noun", ["user", "member"])
def test_user_removal_lists_or_transfers_dependent_triggers(served: Served, verb: Verb, noun: str) -> None:
    for name in ("ada", "eve"):
        served.do(deliveries.put(served.do(a_user(served.api, name, default="editor")), f"of-{name}"))
    served.do(a_user(served.api, "bob", default="editor"))
    assert "the webhook of-ada in default will stop" in verb(f"{noun} rm ada --dry-run").err
    assert "a dry run does not check that eva" in verb(f"{noun} rm ada --dry-run --transfer-to eva").err
    assert "stopped" not in verb("webhook ls").out
    moved = verb(f"{noun} rm ada --transfer-to bob")
    assert (moved.code, moved.out.split()[:3], len(moved.out.split())) == (0, ["webhook", "default", "of-ada"], 4)
    assert verb(f"{noun} rm eve").code == 0  # there is no prompt without a terminal
    *_, note = verb("webhook ls").out.splitlines()
    assert note.startswith("of-eve has stopped") and note.endswith("`pistage member take-over webhook of-eve`")
    assert "bad   owner: the webhook of-eve has stopped" in verb("doctor").out
    taken = verb("member take-over webhook of-eve")
    assert (taken.code, len(taken.out.split()), "new secret" in taken.err) == (0, 1, True)
    assert "stopped" not in verb("webhook ls").out


@pytest.mark.parametrize(("typed", "options", "left"), [("n\n", "", "ada\n"), ("y\n", "", ""), ("", "--yes", "")])
def test_removal_that_stops_a_trigger_asks_for_confirmation(
    served: Served, verb: Verb, monkeypatch: pytest.MonkeyPatch, *, typed: str, options: str, left: str
) -> None:
    served.do(deliveries.put(served.do(a_user(served.api, "ada", default="editor"))))
    monkeypatch.setattr("sys.stdin", io.StringIO(typed))
    for stream in (sys.stdin, sys.stderr):
        monkeypatch.setattr(stream, "isatty", lambda: True)
    assert ("[y/N]" in verb(f"user rm ada {options}").err) == bool(typed)
    assert verb("user ls -o name").out == left


@pytest.mark.parametrize(("typed", "options", "is_taken"), [("n\n", "", False), ("y\n", "", True), ("", "--yes", True)])
def test_takeover_of_a_repository_outside_the_organization_warns_and_asks(
    served: Served, verb: Verb, monkeypatch: pytest.MonkeyPatch, *, typed: str, options: str, is_taken: bool
) -> None:
    run_id = served.do(a_stopped_repository(served.api, "tools"))
    warning = "gets this project's secrets, and that may include ada"
    why = verb(f"why {run_id}").out
    assert warning in why and "repo rm tools" in why and "repo add" not in why
    assert warning in verb("doctor").out
    monkeypatch.setattr("sys.stdin", io.StringIO(typed))
    for stream in (sys.stdin, sys.stderr):
        monkeypatch.setattr(stream, "isatty", lambda: True)
    told = verb(f"member take-over repository tools {options}").err
    assert warning in told and ("[y/N]" in told) == bool(typed)
    assert ("take-over" not in verb(f"why {run_id}").out) == is_taken


def test_token_with_a_scope_is_created_and_listed(verb: Verb) -> None:
    verb("user add scaler --service --operator")
    made = verb("token create --user scaler --scope autoscaler --label pool=burst --assign default")
    assert "autoscaler only pool=burst, until it is revoked" in made.err
    assert "default autoscaler only pool=burst cluster never" in " ".join(verb("token ls").out.split())
    assert verb("agent token --once --label pool=burst --assign default", made.out.strip()).code == 0
    assert "limited to the scope autoscaler" in verb("user ls", made.out.strip()).err
