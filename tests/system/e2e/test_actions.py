"""End-to-end tests of the predefined actions, the built-in reusable steps for chat, mail, S3, SSH, SQL and more.

Pipelines call them with the `dep` key, in containers, against servers that the tests start.
"""

from __future__ import annotations

import asyncio
import email
import email.policy
import json
import re
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.e2e.action_servers import PASSWORD, TOKEN, ActionServers, action_servers
from tests.support.e2e.processes import Processes, an_api, ended, has_agent, output_of, until
from tests.support.e2e.script_packages import installed_wheel
from tests.support.engine import remove_packages, require_engine
from tests.support.master.fakes import Api
from tests.support.predefined.machine import Machine

pytestmark = [pytest.mark.engine]

#: A string that every shell, template, query and protocol must treat as plain text.
HOSTILE = "a 'b' \"c\" $(id) `id` $HOME \\ {{ .x }} <!here> & é;|"


@pytest.fixture(scope="module")
def serving(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Processes, ActionServers]]:
    """Start a master, an agent and the servers once for the module, because starting them takes longer than a test."""
    address = require_engine("pistage-actions:1")
    owned = Processes(tmp_path_factory.mktemp("actions"))
    packages = owned.directory / "packages"
    packages.mkdir()
    installed_wheel(packages, "fastjsonschema")
    try:
        owned.start_master()
        owned.start_agent("--languages", json.dumps({"python": {"packages": str(packages)}}))
        with action_servers(address) as servers:
            yield owned, servers
    finally:
        owned.stop_all()
    asyncio.run(remove_packages(address, (owned.directory / "agent" / "id").read_text()))


@pytest.fixture
def servers(serving: tuple[Processes, ActionServers]) -> ActionServers:
    return serving[1]


@pytest.fixture
def machine(tmp_path: Path, servers: ActionServers) -> Machine:
    """Return a machine that runs actions without containers and has the servers' credentials."""
    made = Machine(tmp_path)
    made.env |= {"SSH_PRIVATE_KEY": servers.key, "SSH_KNOWN_HOSTS": f"* {servers.known_hosts}"}
    made.env |= {
        "AWS_ACCESS_KEY_ID": "ada",
        "AWS_SECRET_ACCESS_KEY": PASSWORD,
        "MYSQL_PWD": PASSWORD,
        "PGPASSWORD": PASSWORD,
    }
    return made


class Runner:
    """Runs steps in sequence, in one task with a shared workspace."""

    def __init__(self, api: Api, network: str) -> None:
        self.api, self.network = api, network

    async def __call__(self, *steps: dict[str, Any] | str, **env: str) -> tuple[str, str, str]:
        """Run the steps and return the run's state, stdout and stderr. A string is a shell step."""
        listed = [{"run": step, "image": "alpine"} if isinstance(step, str) else step for step in steps]
        document = {
            "name": "a",
            "workspace": "shared",
            "retry": 0,
            "env": {name: value.replace("$", "{{ '$' }}") for name, value in env.items()},
            "networks": {self.network: {"external": True}},
            "uses": {"main": {"networks": [self.network], "steps": listed}},
        }
        run = await ended(self.api, (await self.api.submit(json.dumps(document)))["id"])
        printed = [(await output_of(self.api, run["id"], stream=stream)).decode() for stream in ("stdout", "stderr")]
        return run["state"], printed[0], printed[1]


@pytest.fixture
async def run(serving: tuple[Processes, ActionServers]) -> AsyncIterator[Runner]:
    async with an_api(serving[0]) as api:
        await until(lambda: has_agent(api))
        yield Runner(api, serving[1].network)


def raw(text: str) -> str:
    """Escape a string for `with`, where braces would otherwise start a template."""
    return f"{{% raw %}}{text}{{% endraw %}}"


def step(action: str, **given: Any) -> dict[str, Any]:
    return {"dep": action, "with": given}


def may_fail(of: dict[str, Any]) -> dict[str, Any]:
    return of | {"may_fail": True}


async def test_chat_messages_arrive_unchanged(run: Runner, servers: ActionServers) -> None:
    http = f"http://{servers.host}"
    done = await run(
        step("Post to Slack", text=raw(HOSTILE)),
        step("Post to Slack", text="*now* <!here>", markup=True),
        step("Post to Teams", text=f"{raw(HOSTILE)}\nsecond", title="News"),
        step("Post to Telegram", chat="@news", text=raw(HOSTILE), server=http),
        SLACK_WEBHOOK_URL=f"{http}/slack",
        TEAMS_WEBHOOK_URL=f"{http}/teams",
        TELEGRAM_BOT_TOKEN=TOKEN,
    )
    assert done == ("succeeded", "posted\n" * 4, "")
    escaped = HOSTILE.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
    plain, marked = await servers.received("/slack")
    assert plain["body"] == {"text": escaped, "mrkdwn": False}
    assert marked["body"] == {"text": "*now* <!here>", "mrkdwn": True}
    (card,) = await servers.received("/teams")
    lines = [line["inlines"][0]["text"] for line in card["body"]["attachments"][0]["content"]["body"]]
    assert lines == ["News", HOSTILE, "second"]
    (message,) = await servers.received(f"/bot{TOKEN}/sendMessage")
    assert message["body"] == {"chat_id": "@news", "text": HOSTILE, "disable_notification": False}


async def test_the_status_of_a_commit_is_set(run: Runner, servers: ActionServers) -> None:
    commit, api = "1234567890" * 4, f"http://{servers.host}"
    given = {"repo": "shop/web", "commit": commit, "state": "failure", "context": "tests", "text": raw(HOSTILE)}
    services = ("github", "gitea", "gitlab")
    done = await run(
        *(step("Set Commit Status", **given, service=service, api=f"{api}/{service}") for service in services),
        GITHUB_TOKEN="of-github",
        GITLAB_TOKEN="of-gitlab",
        GITEA_TOKEN="of-gitea",
    )
    assert done == ("succeeded", "tests: failure\n" * 3, "")
    for service, path, body, scheme in (
        ("github", "repos/shop/web", {"state": "failure", "context": "tests"}, "Bearer"),
        ("gitea", "repos/shop/web", {"state": "failure", "context": "tests"}, "token"),
        ("gitlab", "projects/shop%2Fweb", {"state": "failed", "name": "tests"}, "Bearer"),
    ):
        (request,) = await servers.received(f"/{service}/{path}/statuses/{commit}")
        assert request["body"] == body | {"description": HOSTILE}
        assert request["headers"]["Authorization"] == f"{scheme} of-{service}"
        assert request["headers"].get("X-Github-Api-Version") == ("2022-11-28" if service == "github" else None)


async def test_slack_errors_do_not_reveal_the_credential(run: Runner, servers: ActionServers) -> None:
    advice = "pass the address of an incoming webhook with 'secrets' in this step"
    malformed = "SLACK_WEBHOOK_URL is not the address of a webhook\n"
    cases = {
        "": f"SLACK_WEBHOOK_URL is not set: {advice}\n",
        f"http://{servers.host}/refuse/{TOKEN}": "Slack refused the message with 403: not today\n",
        TOKEN: malformed,
        f"http://a b/{TOKEN}": malformed,
        f"http://[{TOKEN}": malformed,
    }
    posting = step("Post to Slack", text="x")
    done = await asyncio.gather(*(run(posting, SLACK_WEBHOOK_URL=address) for address in cases))
    assert done == [("failed", "", said) for said in cases.values()]


async def test_token_is_not_sent_to_a_redirect_target(run: Runner, servers: ActionServers) -> None:
    given = {"service": "github", "repo": "a/b", "commit": "1" * 40, "state": "success"}
    status = step("Set Commit Status", **given, api=f"http://{servers.host}/moved")
    state, _, err = await run(status, GITHUB_TOKEN=TOKEN)
    assert (state, "refused the status with 302" in err) == ("failed", True)
    assert await servers.received("/elsewhere") == []


async def test_mail_arrives_with_its_attachments(run: Runner, servers: ActionServers) -> None:
    given = {"server": servers.host, "from": "Ada <ada@example.org>", "to": ["b@example.org", "c@example.org"]}
    done = await run(
        'printf %s "$CERTIFICATE" >ca.pem; printf "a\\0b" >"a file.bin"',
        {"env": {"SSL_CERT_FILE": "/workspace/ca.pem"}}
        | step("Send Mail", **given, subject=raw(HOSTILE), text=raw(HOSTILE), files='["a file.bin"]'),
        CERTIFICATE=servers.certificate,
        SMTP_USERNAME="ada",
        SMTP_PASSWORD=PASSWORD,
    )
    assert done == ("succeeded", "sent\n", "")
    (mail,) = await servers.received("mail")
    message = email.message_from_string(mail["body"], policy=email.policy.default)
    text, file = message.iter_parts()
    assert (mail["to"], message["Subject"], text.get_content().split("\r\n")) == (given["to"], HOSTILE, [HOSTILE, ""])
    assert (file.get_filename(), file.get_content()) == ("a file.bin", b"a\0b")


async def test_files_round_trip_through_s3(run: Runner, servers: ActionServers) -> None:
    store = {"endpoint": f"http://{servers.host}:9000"}
    done = await run(
        "mkdir -p 'a dir/below'; echo 1 >'a dir/one'; echo 2 >'a dir/below/$(id)'; echo 3 >a:b",
        step("Upload to S3", source="a dir", target="s3://shop/all of it", **store),
        step("Upload to S3", source="a:b", target="s3://shop/files/", **store),
        step("Download from S3", source="s3://shop/all of it", target="back", **store),
        step("Download from S3", source="s3://shop/files/a:b", target="c:d/", **store),
        "diff -r 'a dir' back && cat c:d/a:b",
        AWS_ACCESS_KEY_ID="ada",
        AWS_SECRET_ACCESS_KEY=PASSWORD,
    )
    assert done[0] == "succeeded", done
    assert done[1].endswith("\n3\n")
    assert PASSWORD not in "".join(done)


def test_mail_login_may_contain_non_ascii_characters(machine: Machine, servers: ActionServers) -> None:
    machine.env |= {"SSL_CERT_FILE": str(machine.write("ca.pem", servers.certificate))}
    given = {"server": servers.host, "from": "a@example.org", "to": ["b@example.org"], "subject": "x"}
    machine.env |= {"SMTP_USERNAME": "zoë", "SMTP_PASSWORD": "wrong é"}
    assert machine.run("Send Mail", **given).has_failed_with("refused SMTP_USERNAME and SMTP_PASSWORD: 535")


def test_s3_transfer_requires_a_file_and_copies_every_change(machine: Machine, servers: ActionServers) -> None:
    store, there = {"endpoint": f"http://{servers.host}:9000"}, "s3://shop/-a[1] *,é"
    machine.shell("mkdir -p dist/empty")
    assert machine.run("Upload to S3", source="dist", target=there, **store).has_failed_with("no file to upload")
    assert machine.run("Download from S3", source=there, target="dist", **store).has_failed_with("nothing at")
    for version in "12":
        machine.shell(f"echo {version} >./-; touch -d 2001-01-01 ./-")
        machine.output("Upload to S3", source="-", target=there, **store)
        machine.output("Download from S3", source=there, target="dist/back", **store)
    assert machine.shell("cat dist/back") == "2\n"


def test_ssh_copy_treats_file_names_literally(machine: Machine, servers: ActionServers) -> None:
    there, name = {"host": servers.host, "user": "root"}, "-a[1] *{b,c}\\'$x é"
    machine.shell("mkdir -p dist/empty")
    assert machine.run("Copy by SSH", **there, source="dist", target="/srv").has_failed_with("no file to copy")
    for one in (name, "dist/a1"):
        machine.write(f"dist/{Path(one).name}", one)
    machine.output("Copy by SSH", **there, source="dist", target="/srv/odd")
    machine.output("Copy by SSH", **there, source=f"/srv/odd/{name}", target=".", fetch=True)
    assert (machine.work / name).read_text() == name
    for source, said in (("/srv/odd/a[1]", "No such file"), ("/srv/odd/empty", "no file to copy")):
        assert machine.run("Copy by SSH", **there, source=source, target=".", fetch=True).has_failed_with(said)
    assert machine.run("Run by SSH", **there, run="-x").has_failed_with("-x: not found")
    machine.output("Clone Repository", repo=f"root@{servers.host}:/srv/work/private.git", login="key")


def test_sql_statements_reach_the_database_unchanged(machine: Machine, servers: ActionServers) -> None:
    there = {"host": servers.host, "user": "ada"}
    assert machine.output("Run SQL on MySQL", **there, sql="select hex('\r\n') a", format="tabs") == "a\n0D0A\n"
    machine.write("bad.sql", "select nothing;")
    machine.write("all.sql", "source bad.sql\nselect 1;")
    assert machine.run("Run SQL on MySQL", **there, file="all.sql").has_failed_with("nothing")
    sql = "create database old encoding LATIN1 locale 'C' template template0"
    machine.output("Run SQL on PostgreSQL", **there, database="postgres", sql=sql, transaction=False)
    sql = "select length('é')"
    assert machine.output("Run SQL on PostgreSQL", **there, database="old", sql=sql, format="csv") == "length\n1\n"


async def test_files_and_commands_go_over_ssh(run: Runner, servers: ActionServers) -> None:
    there = {"host": servers.host, "user": "root"}
    script = f"cd /srv\ncat 'it is here/one'\nprintf '%s\\n' '{HOSTILE.replace(chr(39), '')}'\nfalse\necho never"
    key = {"SSH_PRIVATE_KEY": servers.key, "SSH_KNOWN_HOSTS": f"{servers.host} {servers.known_hosts}"}
    state, out, err = await run(
        "mkdir 'a dir'; echo 1 >'a dir/one'",
        step("Copy by SSH", **there, source="a dir", target="/srv/it is here"),
        step("Copy by SSH", **there, source="/srv/it is here/one", target="a:b", fetch=True),
        "cat a:b",
        step("Run by SSH", **there, run=raw(script)),
        **key,
    )
    assert state == "failed"
    assert out == f"copied a dir\ncopied /srv/it is here/one\n1\n1\n{HOSTILE.replace(chr(39), '')}\n", err
    key["SSH_KNOWN_HOSTS"] = "elsewhere.example.org ssh-ed25519 AAAA"
    state, out, err = await run(step("Run by SSH", **there, run="echo never"), **key)
    assert (state, out) == ("failed", "")
    assert "Host key verification failed" in err


async def test_private_repositories_are_cloned_with_a_token_and_with_a_key(run: Runner, servers: ActionServers) -> None:
    token = {"GITHUB_TOKEN": TOKEN, "GITLAB_TOKEN": TOKEN, "GITEA_TOKEN": TOKEN}
    key = {"SSH_PRIVATE_KEY": servers.key, "SSH_KNOWN_HOSTS": f"{servers.host} {servers.known_hosts}"}
    http, ssh = f"http://{servers.host}/git/private.git", f"root@{servers.host}:/srv/work/private.git"
    logins = {"github": http, "gitlab": http, "gitea": http, "key": ssh}
    cloning = [step("Clone Repository", repo=repo, login=login, path=login) for login, repo in logins.items()]
    done = await run(*cloning, "cat */greeting", **token, **key)
    assert (done[0], done[1][-20:]) == ("succeeded", "hello" * 4), done
    assert TOKEN not in "".join(done)
    state, _, err = await run(step("Clone Repository", repo=http, login="github"))
    assert (state, "GITHUB_TOKEN is not set" in err) == ("failed", True)


async def test_sql_runs_on_postgresql(run: Runner, servers: ActionServers) -> None:
    there = {"host": servers.host, "user": "ada", "database": "postgres"}
    text = HOSTILE.replace("'", "''")
    done = await run(
        step("Run SQL on PostgreSQL", **there, sql=raw(f"create table a (b text); insert into a values ('{text}');")),
        "echo 'select b from a;' >'a file.sql'",
        step("Run SQL on PostgreSQL", **there, file="a file.sql", format="csv"),
        PGPASSWORD=PASSWORD,
    )
    assert done[0] == "succeeded", done
    quoted = HOSTILE.replace('"', '""')
    assert done[1].endswith(f'b\n"{quoted}"\n')
    changing = step("Run SQL on PostgreSQL", **there, sql="delete from a; select nothing;")
    state, _, err = await run(changing, PGPASSWORD=PASSWORD)
    assert (state, 'column "nothing" does not exist' in err) == ("failed", True)
    counting = step("Run SQL on PostgreSQL", **there, sql="select count(*) from a", format="csv")
    assert (await run(counting, PGPASSWORD=PASSWORD))[1] == "count\n1\n"
    state, _, err = await run(counting)
    assert (state, "PGPASSWORD is not set" in err) == ("failed", True)


async def test_sql_runs_on_mysql(run: Runner, servers: ActionServers) -> None:
    there = {"host": servers.host, "user": "ada", "database": "shop"}
    text = HOSTILE.replace("\\", "\\\\").replace("'", "''")
    done = await run(
        step("Run SQL on MySQL", **there, sql=raw(f"create table a (b text); insert into a values ('{text}');")),
        "echo 'select b from a;' >'a file.sql'",
        step("Run SQL on MySQL", **there, file="a file.sql", format="tabs"),
        MYSQL_PWD=PASSWORD,
    )
    assert done == ("succeeded", "b\n{}\n".format(HOSTILE.replace("\\", "\\\\")), "")
    state, _, err = await run(step("Run SQL on MySQL", **there, sql="select nothing"), MYSQL_PWD=PASSWORD)
    assert (state, "Unknown column 'nothing'" in err) == ("failed", True)
    state, _, err = await run(step("Run SQL on MySQL", **there, sql="select 1"))
    assert (state, "MYSQL_PWD is not set" in err) == ("failed", True)


async def test_wait_for_port_succeeds_only_if_the_port_is_open(run: Runner, servers: ActionServers) -> None:
    state, out, _ = await run(step("Wait for Port", host=servers.host, port=5432))
    assert (state, out.startswith("port 5432 of ")) == ("succeeded", True)
    state, _, err = await run(step("Wait for Port", host=servers.host, port=1, seconds=1))
    assert (state, "nothing listens on port 1 of" in err) == ("failed", True)


async def test_validate_json_checks_syntax_and_schema(run: Runner) -> None:
    making = """
      mkdir -p data/below
      echo '{"id": 1}' >data/one.json; echo '{"id": "1"}' >'data/below/[1].json'
      printf '{"id": 1}\\n{"id": }\\n{"id": NaN}\\n' >bad.jsonl
      echo '{"type": "object", "properties": {"id": {"type": "integer"}}}' >schema
    """
    state, out, err = await run(
        making,
        may_fail(step("Validate JSON", files=["bad.jsonl", "*.nothing"], lines=True)),
        step("Validate JSON", files=["data/**/*.json", "data/below/[1].json"], schema="schema"),
    )
    assert (state, out) == ("failed", "valid files: 3\n")
    assert err.splitlines() == [
        "bad.jsonl:2:8: Expecting value",
        "bad.jsonl:3: NaN is not JSON",
        "*.nothing: no such file",
        "errors: 3",
        "data/below/[1].json: data.id must be integer",
        "data/below/[1].json: data.id must be integer",
        "documents that do not fit the schema: 2",
    ]


async def test_validate_csv_checks_columns_and_values(run: Runner) -> None:
    making = """
      printf 'id;name\\n1;Ada\\n2;"Bo\\nb"\\n' >good.csv
      printf 'id;name\\n1;Ada\\n1;\\n2\\n' >bad.csv
    """
    asked = {"delimiter": ";", "columns": ["id", "name"], "unique": ["id"], "filled": ["name"]}
    state, out, err = await run(
        making,
        step("Validate CSV", files=["good.csv"], **asked, least=2),
        step("Validate CSV", files=["bad.csv"], **asked, least=9),
    )
    assert (state, out) == ("failed", "valid files: 1\n")
    assert err.splitlines() == [
        "bad.csv:3: name is empty",
        "bad.csv:3: id is as in line 2",
        "bad.csv:4: 1 fields instead of 2",
        "bad.csv:4: 3 lines below the first, instead of at least 9",
        "errors: 4",
    ]


async def test_a_playbook_runs_on_a_machine_behind_a_jump_host(run: Runner, servers: ActionServers) -> None:
    play = {
        "hosts": "all",
        "gather_facts": False,
        "tasks": [
            {"name": "write", "copy": {"content": "{{ text }}", "dest": "/srv/by-ansible"}, "tags": ["a"]},
            {"name": "never", "fail": {}, "tags": ["b"]},
        ],
    }
    there = {"inventory": f"{servers.host},", "user": "root", "playbook": "site.yml", "path": "plays"}
    jump = {"ansible_ssh_common_args": f"-o ProxyJump=root@{servers.host}:2222"}
    variables = json.dumps({"text": "it is $HOME", "ansible_python_interpreter": "/usr/bin/python3"} | jump)
    done = await run(
        'mkdir plays; printf %s "$PLAYBOOK" >plays/site.yml; printf %s "$KEY" >key',
        step("Run Ansible", **there, variables=raw(variables), tags=["a"]),
        step("Run by SSH", host=servers.host, user="root", run="cat /srv/by-ansible"),
        PLAYBOOK=raw(json.dumps([play])),
        KEY=servers.key,
        SSH_PRIVATE_KEY="/workspace/key",
        SSH_KNOWN_HOSTS=f"{servers.host} {servers.known_hosts}",
    )
    assert done[0] == "succeeded", done
    assert done[1].endswith("it is $HOME")


async def test_files_are_fetched_packed_and_read_by_scripts(run: Runner, servers: ActionServers) -> None:
    http = f"http://{servers.host}"
    done = await run(
        step("Wait for URL", url=f"{http}/facts"),
        step("Fetch File", url=f"{http}/facts", path="a dir/facts"),
        step("Pack Files", files="'a dir'", archive="all of it.tar.gz"),
        step("Unpack Archive", archive="all of it.tar.gz", path="out"),
        step("Run Python Script", script="import json; print(*sorted(json.load(open('out/a dir/facts'))))"),
        step("Run Node Script", script="console.log(`in ${process.title}`)"),
        step("Send Webhook", url=f"{http}/webhook", body=raw(json.dumps({"text": HOSTILE}))),
    )
    assert done[0] == "succeeded", done
    assert done[1].endswith("\ncertificate key known_hosts\nin node\nnot today")
    (sent,) = await servers.received("/webhook")
    assert sent["body"] == {"text": HOSTILE}


async def test_external_tools_get_the_right_arguments(run: Runner) -> None:
    """Stubs with the same names replace the tools and print their arguments."""
    arguments = ["A=b $(id)", 'C=\'", "\\n\n']
    password = "cGFzczp3b3JkIG9mIHRoZSB0ZXN0cw"
    done = await run(
        "mkdir 'a dir'; cd 'a dir'; touch packages.yml main.tf Dockerfile",
        step("Run Terraform", path="a dir", command="apply", var_file="b c", workspace="$(id)"),
        step("Run dbt", path="a dir", select="a+ b", variables="{a: 'b c'}", full_refresh=True),
        step("Run Helm", release="shop", chart="oci://a/b", version="7", values="a: 'b'", wait=0),
        step("Build and Push Image", image="registry.example.org/a:1", path="a dir", arguments=arguments),
        KUBECONFIG="/nowhere",
        DOCKER_USERNAME="ada",
        DOCKER_PASSWORD=password,
    )
    assert (done[0], done[2]) == ("succeeded", "")
    assert re.sub(r"/tmp/[\w./]+", "TMP", done[1]).splitlines() == [
        "terraform <init> <-no-color>",
        "terraform <workspace> <select> <-no-color> <-or-create=true> <--> <$(id)>",
        "terraform <apply> <-no-color> <-var-file=b c> <-auto-approve>",
        "dbt <deps> <--vars={a: 'b c'}>",
        "dbt <build> <--vars={a: 'b c'}> <--select=a+ b> <--full-refresh>",
        "helm <upgrade> <--install> <--create-namespace> <--namespace=default> <--version=7> <--values=TMP> <--> <shop>"
        " <oci://a/b>",
        "executor <--ignore-path=/.pistage> <--ignore-path=/pistage/outputs> <--context=dir:///workspace/a dir>"
        " <--dockerfile=Dockerfile>"
        ' <--destination=registry.example.org/a:1> <--build-arg=A=b $(id)> <--build-arg=C=\'", "\\n',
        ">",
    ]


async def test_image_build_that_copies_into_the_workspace_is_rejected(run: Runner) -> None:
    making = """
      printf 'FROM a AS b\\nWORKDIR /workspace\\nCOPY . .\\n' >Dockerfile
      printf 'FROM a\\nWORKDIR /workspace\\nCOPY --from=b a /a\\n' >>Dockerfile
    """
    building = step("Build and Push Image", image="a", push=False)
    state, out, err = await run(making, building, building | {"with": building["with"] | {"stage": "b"}})
    assert (state, out.count("executor"), err.startswith("COPY . .: /workspace is")) == ("failed", 1, True)
