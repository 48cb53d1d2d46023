"""Tests of how the options of a `build` step become a command."""

import base64
import json
import shlex
from typing import Any

import pytest

from pistage.agent.attempt.builds import PreparedBuild, prepare_build
from pistage.agent.attempt.secrets import AttemptSecrets
from pistage.agent.logs.masking import Masks
from pistage.agent.runtimes.common.contract import CA_BUNDLE, ExecutionError
from pistage.core.definition import build_plan
from pistage.core.definition.planner.local_runs import skip_steps_without_secrets
from pistage.core.plans.git import GitEvent, GitFacts, RemoteTree
from pistage.core.plans.plan import FailureClass
from pistage.core.reasons import problem_in
from pistage.errors import Code, PistageError
from pistage.remedies import RemedyCode
from pistage.value import replace
from pistage.wire import Assign
from pistage.wire.secrets import RegistryLogin
from tests.support.agent.fake_master import an_assign, script, task
from tests.support.core.definition.commits import a_commit
from tests.support.core.definition.documents import only_task

SECRET = "a secret value"
STORED = {"push:ghcr.io": RegistryLogin(username="ci", password="stored password")}
PUSH = {"tags": ["ghcr.io/team/app:1"], "push": True}
X = {"from_env": "X"}


async def fetch_login(_: Assign, name: str) -> RegistryLogin | None:
    if name == "push:closed.io":
        raise PistageError(Code.FORBIDDEN, "only for main")
    return STORED.get(name)


async def prepared(
    build: Any,
    env: dict[str, str] | None = None,
    *,
    agent: dict[str, str] | None = None,
    local: bool = False,
    remote: RemoteTree | None = None,
    **keys: Any,
) -> PreparedBuild:
    task = only_task(json.dumps({"name": "B", "uses": {"image": {"build": build, **keys}}}))
    (step,) = task.steps()
    git = GitFacts(repository="", event=GitEvent.LOCAL, commit="", remote=remote) if local else None
    variables = {use.variable: SECRET for use in step.secrets} | (env or {})
    assign = replace(an_assign(task), git=git)
    return await prepare_build(assign, step, variables, agent or {}, fetch_login=fetch_login, masks=Masks([SECRET]))


def flags_of(build: PreparedBuild) -> list[str]:
    words = shlex.split(build.script)
    return words[words.index("${LAYER_FLAGS:-}") + 1 : words.index("--metadata-file=$DOCKER_CONFIG/result")]


async def test_a_plain_build_neither_pushes_nor_pulls_nor_attests() -> None:
    build = await prepared(True)
    assert flags_of(build) == ["--progress=plain", "--provenance=false"]
    assert (build.options.context, build.options.dockerfile) == ("/workspace", "/workspace/Dockerfile")
    assert not build.command("1", has_secrets=False).has_secrets
    assert "--pull" in flags_of(await prepared(True, pull="always"))


async def test_text_of_a_pipeline_stays_one_value_of_one_option() -> None:
    text = "a, b=c\n--push '$(id)' \"`id`\" --allow=security.insecure"
    build = await prepared({"args": {"--A": X}, "labels": {"l": X}, "target": X}, {"X": text, "DOCKER_HOST": "tcp://x"})
    assert flags_of(build)[2:] == [f"--build-arg=--A={text}", f"--label=l={text}", f"--target={text}"]
    env = build.command("1", has_secrets=False).env
    assert "X" not in env and env["DOCKER_HOST"].startswith("unix://") and env["BUILDX_GIT_INFO"] == "false"


async def test_a_string_in_a_list_holds_several_entries() -> None:
    env = {
        "X": "A=1,2\n\n B=x=y\nSET\nUNSET",
        "SET": "yes",
        "TAGS": "a:1, GHCR.io/b\n\na:1",
        "P": "linux/amd64,linux/arm/v7",
    }
    build = {"args": [X], "labels": ["lone"], "tags": {"from_env": "TAGS"}, "platforms": {"from_env": "P"}}
    assert flags_of(await prepared(build, env))[2:] == [
        *("--build-arg=A=1,2", "--build-arg=B=x=y", "--build-arg=SET=yes", "--label=lone="),
        *("--tag=a:1", "--tag=ghcr.io/b", "--platform=linux/amd64", "--platform=linux/arm/v7"),
    ]


@pytest.mark.parametrize(
    ("build", "value", "reason"),
    [
        ({"target": {"from_env": "Y"}}, "", "the step reads the variable Y, which is not set"),
        ({"tags": X}, "shop:feature/login", "'shop:feature/login' is not a valid image tag"),
        ({"tags": X}, "shop:", "not a valid image tag"),
        ({"tags": X}, "--push", "not a valid image tag"),
        ({"tags": X}, "shop,registry.insecure=true", "not a valid image tag"),
        ({"tags": X}, f"shop@sha256:{'0' * 64}", "not a valid image tag"),
        ({"tags": X}, 'a"b.io/shop', "not a valid image tag"),
        ({"tags": X, "push": True}, " ,\n", "a push needs a tag"),
        ({"cache": X}, "shop,type=local,src=/dev/shm", "not a valid image tag"),
        ({"cache": X, "tags": "shop:latest"}, "shop", "the cache would overwrite the image"),
        ({"cache": X, "tags": "me/shop"}, "docker.io/me/shop:latest", "the cache would overwrite the image"),
        ({"platforms": X}, "linux arm", "not a valid platform"),
        ({"args": [X]}, "=1", "has no name"),
        ({"context": X}, "a/../../dev/shm", "'/dev/shm' is outside the workspace"),
        ({"dockerfile": X}, "/workspace2/Dockerfile", "is outside the workspace"),
        ({"login": {"username": X, "password": "p"}}, "", "the user name of a login is empty"),
        (PUSH | {"tags": X}, "closed.io/app", "cannot push to closed.io: only for main"),
    ],
)
async def test_a_bad_option_fails_the_step_with_its_reason(build: Any, value: str, reason: str) -> None:
    with pytest.raises(ExecutionError) as raised:
        await prepared(build, {"X": value})
    assert reason in raised.value.reason and raised.value.failure is not FailureClass.LOST


async def test_secrets_and_logins_are_only_in_secret_files_and_are_masked() -> None:
    own = {"username": "me", "password": "hub"}
    agent = {"https_proxy": "http://me:proxy-password@proxy", "SSL_CERT_FILE": CA_BUNDLE}
    build = await prepared(
        {"tags": "ghcr.io/a/b,me/b", "push": True, "login": own, "secrets": {"npm": "n"}}, agent=agent
    )
    command = build.command("1", has_secrets=False)
    auths = json.loads(command.secret_files["LOGINS"])["auths"]
    assert {host: base64.b64decode(one["auth"]).decode() for host, one in auths.items()} == {
        "https://index.docker.io/v1/": f"me:{SECRET}",
        "ghcr.io": "ci:stored password",
    }
    masks = Masks([]).plus(build.passwords)
    assert [masks.in_text(one["auth"]) for one in auths.values()] == ["***", "***"]
    assert command.has_secrets and command.secret_files["SECRET_0"] == SECRET
    assert masks.secret_in(f"{command.script} {command.env} {build!r}") is None and "proxy-password" not in build.script
    wanted = {"--secret=id=npm,src=$SECRET_0", "--build-arg=https_proxy", f"--secret=id=ca-bundle,src={CA_BUNDLE}"}
    assert wanted <= {*flags_of(build)}


async def test_no_argument_can_name_the_variable_of_a_password_or_a_build_secret() -> None:
    build = {"args": [X], "login": {"username": "me", "password": "hub"}, "secrets": {"npm": "n"}}
    (step,) = only_task(json.dumps({"name": "B", "build": build})).steps()
    names = [use.variable for use in step.secrets]
    assert len(names) == 2 and not (await prepared(build, {"X": "\n".join(names)})).options.args


async def test_only_a_build_that_pushes_writes_the_registry_cache() -> None:
    cache = {"cache": "ghcr.io/team/app:cache"}
    read, write = (
        f"--cache-{way}ref=ghcr.io/team/app:cache"
        for way in ("from=type=registry,", "to=type=registry,mode=max,ignore-error=true,")
    )
    assert flags_of(await prepared(PUSH | cache))[-2:] == [read, write]
    assert flags_of(await prepared(cache))[2:] == [read]
    assert flags_of(await prepared({"cache": False}))[2:] == ["--no-cache"]


@pytest.mark.parametrize(
    ("tags", "pushes"),
    [("ghcr.io/a", True), ("localhost:5000/a,127.0.0.1:5000/a", True), ("quay.io/a", False), ("ghcr.io/a,shop", False)],
)
async def test_a_working_tree_is_pushed_only_with_a_login_or_to_this_machine(tags: str, *, pushes: bool) -> None:
    build = await prepared(PUSH | {"tags": tags}, local=True)
    assert (build.options.pushes, "not pushed" in build.script) == (pushes, not pushes)
    assert (await prepared(PUSH | {"tags": tags})).options.pushes


@pytest.mark.parametrize(
    "keys",
    [{"tags": "localhost:5000/a"}, {"login": {"registry": "ghcr.io", "username": "ci", "password": "open"}}],
    ids=["loopback", "login"],
)
async def test_a_remote_run_pushes_neither_an_image_nor_a_layer_cache(keys: dict[str, Any]) -> None:
    options = PUSH | {"cache": "localhost:5000/a:cache"} | keys
    assert (await prepared(options, local=True)).options.pushed_names
    remote = RemoteTree(repository="shop/prices", repository_id="1", user="ada", bundle="")
    build = await prepared(options, local=True, remote=remote)
    assert (build.options.pushed_names, "a remote run publishes no image" in build.script) == ((), True)


async def test_a_working_tree_is_built_without_a_login_that_it_may_not_use() -> None:
    build = await prepared(PUSH | {"tags": "closed.io/a"}, local=True)
    assert (build.options.pushes, "not pushed" in build.script) == (False, True)


def test_a_working_tree_is_built_without_a_password_that_this_machine_lacks() -> None:
    logins = [{"registry": f"{name}.io", "username": "ci", "password": name} for name in ("known", "unknown")]
    text = json.dumps({"name": "B", "on": "push", "uses": {"image": {"build": PUSH | {"login": logins}}}})
    planned = build_plan(text, actions=lambda _: None, commit=a_commit(text, event=GitEvent.LOCAL))
    (step,) = skip_steps_without_secrets(planned, {"known"}).plan.tasks[0].steps()
    assert step.skip_reason is None and [use.name for use in step.secrets] == ["known"]
    assert [login.registry.text for login in step.build.logins] == ["known.io"]


@pytest.mark.parametrize(
    "name", ["ghcr.io/:main", "ghcr.io//app:1", "ghcr.io/-web", "ghcr.io/", "/app", ":main", "shop:", "shop:-slim"]
)
async def test_a_working_tree_is_built_without_a_name_that_an_empty_value_left_incomplete(name: str) -> None:
    kept = "localhost:5000/app:_1"
    for keys in ({"tags": [X, kept]}, {"tags": kept, "cache": X}):
        build = await prepared(keys | {"push": True}, {"X": name}, local=True)
        assert (build.options.tags, build.options.cache_image, build.options.pushes) == ((kept,), "", False)
        assert build.options.uses_cache and f"skipped the incomplete name {name}: " in build.script
        with pytest.raises(ExecutionError, match="not a valid image tag"):
            await prepared(keys, {"X": name})


async def test_a_working_tree_fails_for_any_other_bad_tag() -> None:
    with pytest.raises(ExecutionError, match="not a valid image tag"):
        await prepared({"tags": X}, {"X": "ghcr.io/Shop:1"}, local=True)


async def test_the_output_names_the_first_tag_without_a_secret() -> None:
    env = {"X": "secret-user/app:1"}
    for tags, line in (([X, "localhost:5000/app:1"], "image=localhost:5000/app@$digest"), ([X], "image=")):
        task = only_task(json.dumps({"name": "B", "uses": {"image": {"build": {"tags": tags, "push": True}}}}))
        about = (an_assign(task), task.first_step(), env, {})
        build = await prepare_build(*about, fetch_login=fetch_login, masks=Masks(["secret-user"]))
        assert line in build.script.splitlines()


@pytest.mark.parametrize(
    ("build", "log", "hint"),
    [
        (
            PUSH | {"tags": "ghcr.io/a,quay.io/a"},
            "ERROR: failed to build: failed to solve: failed to push quay.io/a:latest: 401 Unauthorized",
            "quay.io refused the push without a login: store one with `pistage registry login quay.io --push`",
        ),
        (
            PUSH,
            "ERROR: failed to solve: failed to push ghcr.io/team/app:1: 403 Forbidden",
            "ghcr.io refused the push: ",
        ),
        (PUSH, "ERROR: failed to solve: base:1: pull access denied", "base:1: pull access denied"),
        (
            {"platforms": "linux/arm64"},
            "ERROR: base:1: failed to resolve source metadata for docker.io/library/base:1: no match for platform in "
            "manifest: not found (did you mean base?)",
            "the base image base:1 lacks a platform of this build",
        ),
        ({"platforms": "linux/s390x"}, "exec /bin/sh: exec format error\nERROR: x", "the agent's machine has no emul"),
    ],
)
async def test_a_failure_is_explained(build: Any, log: str, hint: str) -> None:
    assert (await prepared(build)).hint(f"#1 ERROR: other\n{log}\n").startswith(hint)


async def test_attempt_reports_the_remedy_of_a_refused_login() -> None:
    remedy = RemedyCode.BIND_SECRET.of(secret="push:ghcr.io", repository="shop/web", branch="main", tag="")

    async def refuse(*_: Any) -> Any:
        raise PistageError(Code.FORBIDDEN, "not bound", remedy=remedy)

    secrets = AttemptSecrets(assign := an_assign(task(script("true"))), refuse, refuse)
    with pytest.raises(PistageError, match="not bound"):
        await secrets.login(assign, "push:ghcr.io")
    assert problem_in(secrets.problem)["remedy"] == remedy.as_json()
