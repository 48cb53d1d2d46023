"""Tests of converting GitHub actions and the programs of a runner: builds, engines, toolchains, caches and releases."""

from typing import Any

import pytest

from pistage.core.definition import lint_pipeline
from pistage.core.plans.builds import BuildValue
from pistage.core.plans.plan import Step, Task
from pistage.importers.github.commands import COMMAND_ACTIONS
from tests.support.core.definition.commits import a_commit, of_pull_request, plan_at
from tests.support.importers.imports import RUNNER_STEPS, converted, said, what_runs, workflow
from tests.support.paths import ROOT

RELEASE = {"Publish Release": (ROOT / "conf/actions/publish-release.yaml").read_text()}
CHECKOUT = "{uses: actions/checkout@v4}"
LOGIN = "{uses: docker/login-action@v3, with: {registry: r.example.org, username: ci, password: '${{ secrets.PASS }}'}}"


def task_of(steps: str, files: dict[str, str] | None = None, job: str = "", **facts: Any) -> Task:
    text = workflow(steps, job)
    assert said(text, files=files) == ""
    (task,) = plan_at(a_commit(converted(text, files).text, **facts)).tasks
    return task


def own_steps(task: Task) -> list[Step]:
    return [step for step in task.steps() if step.name not in RUNNER_STEPS]


def build(inputs: str, more: str = "") -> str:
    return f"{{uses: docker/build-push-action@v6, {more} with: {{{inputs}}}}}"


def scripts(steps: list[Step]) -> str:
    return "\n".join(step.script or "" for step in steps)


def test_docker_actions_become_one_build_step_without_an_engine_for_scripts() -> None:
    inputs = """push: "${{ github.event_name != 'pull_request' }}", context: web, file: ./web/Prod, target: run,
      tags: 'r.example.org/a:${{ github.sha }}', platforms: 'linux/amd64, linux/arm64',
      build-args: "A=1,2\\n\\"B=x\\"", secrets: 'npm=${{ secrets.NPM }}'"""
    steps = f"{CHECKOUT}, {{uses: docker/setup-buildx-action@v3}}, {LOGIN}, {build(inputs)}"
    task = task_of(steps)
    (step,) = task.steps()
    assert step.build is not None and not task.has_docker
    assert [(one.name, one.text) for one in step.build.args] == [("A", "1,2"), ("B", "x")]
    assert [one.text for one in step.build.platforms] == ["linux/amd64", "linux/arm64"]
    assert (step.build.context.text, step.build.dockerfile.text, step.build.target.text) == ("web", "web/Prod", "run")
    assert (step.build.push.text, {one.name for one in step.secrets}) == ("true", {"pass", "npm"})
    (step,) = task_of(steps, **of_pull_request()).steps()
    assert step.build is not None and (step.build.push.text, {one.name for one in step.secrets}) == ("false", {"npm"})


def test_push_input_is_a_boolean_and_not_any_text() -> None:
    inputs = """tags: a, push: "${{ github.ref_type == 'tag' && 'true' || 'false' }}" """
    _, step = task_of(build(inputs)).steps()
    assert step.build is not None and step.build.push.text == "false"


def test_build_without_a_context_gets_the_commit_without_git_and_needs_no_runner() -> None:
    task = task_of(build("tags: a, file: web/Prod"))
    copy, step = task.steps()
    assert task.checkout is not None and not task.has_tools and task.context_of(copy).image == "alpine:3"
    assert "find _context -name .git" in copy.script
    assert (step.build.context.text, step.build.dockerfile.text) == ("_context", "_context/web/Prod")
    assert len(list(task_of(build("tags: a, build-args: BUILDKIT_CONTEXT_KEEP_GIT_DIR=1")).steps())) == 1


def test_copy_of_a_build_context_is_gone_before_the_next_step() -> None:
    steps = own_steps(task_of(f"{build('tags: a')}, {build('tags: b, context: .')}, {build('tags: c')}"))
    assert [one.script == "rm -rf _context" for one in steps] == [False, False, True, False, False, False]


def test_value_from_an_earlier_step_reaches_the_build_through_a_variable() -> None:
    _, preparation, step = own_steps(task_of("{id: v, run: x}, " + build("tags: 'a:${{ steps.v.outputs.v }}'")))
    assert '"a:${STEPS_V_V-}" >"$PISTAGE_ENV/BUILD_TAG_1"' in (preparation.script or "")
    assert step.build is not None and step.build.tags == (BuildValue(variable="BUILD_TAG_1"),)


def test_digest_is_available_until_the_next_build() -> None:
    first, use = build("tags: a", "id: one,"), "{run: 'echo ${{ steps.one.outputs.digest }}'}"
    assert "${BUILD_DIGEST-}" in scripts(what_runs(workflow(f"{first}, {use}"))["a"])
    assert "digest has no value" in said(workflow(f"{first}, {build('tags: b')}, {use}"))


def test_github_token_for_a_registry_becomes_a_stored_secret() -> None:
    login = LOGIN.replace("secrets.PASS", "secrets.GITHUB_TOKEN")
    assert converted(workflow(f"{login}, {build('tags: a, push: true')}")).secrets == ("ghcr-token",)


def test_login_before_a_script_uses_the_engine_even_if_the_script_hides_docker() -> None:
    task = task_of(f"{LOGIN}, {{run: ./publish}}")
    assert task.has_docker and "docker login --password-stdin" in scripts(list(task.steps()))


@pytest.mark.parametrize(
    ("script", "files", "expected"),
    [
        ("if ! docker info; then exit 0; fi", {}, True),
        ("timeout 300 docker compose up", {}, True),
        ("retry 3 /usr/bin/docker-compose up", {}, True),
        ("echo $(docker ps)", {}, True),
        ("ENGINE=docker; $ENGINE ps", {}, True),
        ("make test", {"Makefile": "test: up\n\tx\nup:\n\t@docker compose up\n"}, True),
        ("make lint", {"Makefile": "lint:\n\tx\nup:\n\t@docker compose up\n"}, False),
        ("make -C e2e", {"e2e/Makefile": "COMPOSE ?= docker compose\nup:\n\t$(COMPOSE) up\n"}, True),
        ("just test", {"justfile": "test *args: up\n    x\nup:\n    docker compose up\n"}, True),
        ("task a", {"Taskfile.yml": "tasks:\n  a:\n    deps: [b]\n  b:\n    cmds:\n      - docker ps\n"}, True),
        ("task a", {"Taskfile.yml": "tasks:\n  a:\n    cmds: [x]\n  b:\n    cmds:\n      - docker ps\n"}, False),
        ("bash ci/test.sh", {"ci/test.sh": "docker run a"}, True),
        ("npm run e2e", {"package.json": '{"scripts": {"a": "${b}", "e2e": "docker compose up"}}'}, True),
        ("mvn verify", {"pom.xml": "<module>db</module>", "db/pom.xml": "org.testcontainers"}, True),
        ("./gradlew test", {"settings.gradle": "include 'a', ':b:c'", "b/c/build.gradle": "testcontainers"}, True),
        ("cd api && go test", {"api/go.mod": "github.com/testcontainers/testcontainers-go v1"}, True),
        ("pytest", {"pyproject.toml": "testcontainers"}, True),
        ("go test", {"go.mod": "github.com/testcontainers/testcontainers-go v1 // indirect"}, False),
        ("cd docker; echo docker is fine # docker ps", {}, False),
    ],
)
def test_job_that_uses_docker_gets_an_engine(script: str, files: dict[str, str], expected: bool) -> None:
    assert task_of(f"{CHECKOUT}, {{run: '{script}'}}", {"pom.xml": "", "go.mod": ""} | files).has_docker is expected


def test_testcontainers_get_an_engine_whichever_language_is_set_up() -> None:
    files = {"go.mod": "github.com/testcontainers/testcontainers-go v1"}
    found = [task_of(f"{{uses: actions/setup-{one}@v5}}, {{run: x}}", files).has_docker for one in ("node", "go")]
    assert found == [True, True]


def test_service_with_an_underscore_is_renamed_only_if_no_container_uses_its_name() -> None:
    text = "on: push\njobs: {a: {runs-on: ubuntu-latest, services: {my_db: {image: redis}}, steps: [{run: x}]}}"
    assert "my-db:" in converted(text).text and lint_pipeline(converted(text).text, actions=None).errors == ()
    assert "not a host name" in said(text.replace("services", "container: i, services"))


@pytest.mark.parametrize(
    ("steps", "command"),
    [
        ("{uses: browser-actions/setup-chrome@v2}", "install -y /tmp/chrome.deb"),
        ("{uses: actions/checkout@v4, with: {repository: a/b}}", 'git init -q "."'),
        ("{uses: actions-rs/clippy-check@v1, with: {token: t, args: --all}}", "cargo clippy --all\n"),
        ("{uses: actions-rs/cargo@v1, with: {command: test, use-cross: true}}", "--locked cross\ncross test\n"),
        ("{uses: actions-rs/cargo@v1, with: {command: test, use-cross: false}}", "cargo test\n"),
        ("{uses: ibiqlik/action-yamllint@v3, with: {strict: true, no_warnings: false}}", "yamllint --strict .\n"),
        ("{uses: dominikh/staticcheck-action@v1, with: {version: 2025.1}}", "staticcheck@2025.1\n"),
        ("{uses: lycheeverse/lychee-action@v2, with: {args: a.md, fail: true}}", "a.md || status=$?"),
        ("{uses: thedoctor0/zip-release@v1, with: {type: zip, exclusions: a b}}", '"release.zip" . -x a b\n'),
        ("{uses: superfly/flyctl-actions/setup-flyctl@v1, with: {version: 0.3.1}}", "fly.sh 0.3.1\n"),
        ("{uses: paambaati/codeclimate-action@v9, with: {coverageCommand: make cover}}", "make cover\n"),
        (
            "{uses: pypa/gh-action-pypi-publish@v1, with: {skip-existing: true}}",
            '-existing -u __token__ -p "${SECRET_PYPI',
        ),
        (
            "{uses: peter-evans/repository-dispatch@v3, with: {token: '${{ secrets.T }}', repository: a/b,"
            " event-type: c}}",
            "/repos/a/b/dispatches",
        ),
        (
            "{uses: peter-evans/dockerhub-description@v4, with: {password: '${{ secrets.P }}',"
            " short-description: '${{ github.event.repository.description }}'}}",
            "-X PATCH",
        ),
        ("{uses: crazy-max/ghaction-docker-meta@v5, with: {images: a, tags: 'type=raw,value=b,event=x'}}", 'add "b"'),
        ("{uses: crazy-max/ghaction-docker-buildx@v3, with: {qemu-version: latest}}, {run: make}", "make"),
        (f"{CHECKOUT}, {{run: composer install}}", "@composer zip opcache gd\n"),
        ("{run: npx playwright install chromium}", "playwright install --with-deps chromium"),
        ("{uses: oven-sh/setup-bun@v2, with: {bun-version: 1.2.3}}", "npm install --global bun@1.2.3"),
        ("{uses: aquasecurity/trivy-action@v1, with: {scan-type: fs, format: sarif, output: a}}", "trivy fs .\n"),
        ("{uses: ruby/setup-ruby@v1, with: {ruby-version: 3, bundler-cache: true}}", "BUNDLE_FROZEN=true"),
        (
            f"{CHECKOUT}, {{uses: ramsey/composer-install@v3, with: {{dependency-versions: lowest}}}}",
            "update --prefer-lowest",
        ),
        (
            "{id: r, uses: dtolnay/rust-toolchain@beta}, {run: 'cargo +${{ steps.r.outputs.name }} test'}",
            "cargo +beta test",
        ),
    ],
)
def test_task_has_what_the_runner_or_the_action_provided(steps: str, command: str) -> None:
    lock = '{"packages": [{"require": {"ext-gd": "*"}, "require-dev": {"ext-amqp": "*"}}]}'
    files = {"composer.lock": lock, "composer.json": '{"require": {"ext-zend-opcache": "*"}}'}
    assert command in scripts(list(task_of(steps, files).steps())) + "\n"


def test_problem_matcher_is_dropped_only_if_the_step_does_nothing_else() -> None:
    matcher = 'echo "::add-matcher::${{ runner.tool_cache }}/php.json"'
    assert len(own_steps(task_of(f"{{run: '{matcher}'}}, {{run: x}}"))) == 1
    assert len(own_steps(task_of(f"{{run: '{matcher}; x'}}, {{run: x}}"))) == 2


def test_user_name_in_an_image_name_becomes_a_variable() -> None:
    result = converted(workflow(build("tags: '${{ secrets.HUB_USER }}/a'")))
    assert (result.variables, result.secrets, result.actions) == (("HUB_USER",), (), ())


def test_site_for_github_pages_becomes_an_artifact() -> None:
    task = task_of("{uses: actions/configure-pages@v5}, {run: x}, {uses: actions/upload-pages-artifact@v4}")
    assert [(one.name, one.paths) for one in task.artifacts] == [("github-pages", ("_site",))]


@pytest.mark.parametrize("last", [build("tags: a, context: ."), "{uses: softprops/action-gh-release@v2}, {run: y}"])
def test_files_of_a_script_reach_later_containers_without_a_checkout(last: str) -> None:
    (task,) = plan_at(a_commit(converted(workflow(f"{{run: x}}, {last}")).text), RELEASE).tasks
    assert task.shares_workspace


def test_release_gets_a_manual_input_through_a_variable() -> None:
    step = "{uses: softprops/action-gh-release@v2, with: {tag_name: 'v${{ inputs.v }}'}}"
    text = converted(workflow(step, top="on: {push: , workflow_dispatch: {inputs: {v: {}}}}")).text
    (task,) = plan_at(a_commit(text), RELEASE).tasks
    assert "PUBLISH_RELEASE_TAG" in (next(iter(task.steps())).script or "")


def test_login_stays_for_a_program_that_reads_it() -> None:
    task = task_of(f"{LOGIN}, {build('tags: a, push: true')}, {{run: cosign sign a}}")
    assert "docker login" in scripts(list(task.steps()))


@pytest.mark.parametrize("following", [f"{LOGIN}, {build('tags: a')}, {{run: x}}", "{run: x, working-directory: web}"])
def test_cache_does_not_depend_on_the_next_step(following: str) -> None:
    task = task_of(f"{{uses: actions/cache@v4, with: {{path: a, key: k}}}}, {following}")
    assert [(step.cache.paths, step.workdir) for step in own_steps(task) if step.cache] == [(("a",), "/workspace")]


def test_files_of_an_earlier_job_never_come_from_the_cache_of_another_commit() -> None:
    steps = "{uses: actions/cache@v4, with: {path: dist, key: 'k-${{ github.sha }}', restore-keys: k-}}, {run: x}"
    text = workflow(steps) + f"  b: {{runs-on: ubuntu-latest, needs: a, steps: [{steps}]}}\n"
    assert {name: one[0].cache is not None for name, one in what_runs(text).items()} == {"a": True, "b": False}


def test_each_cache_spans_the_task() -> None:
    steps = "{uses: actions/setup-go@v5}, {uses: actions/setup-node@v4, with: {cache: pnpm}}, {run: x}, {run: y}"
    task = task_of(steps)
    cached = [step for step in own_steps(task) if step.cache is not None]
    assert [(step.cache.key, step.cache.spans_task) for step in cached if step.cache] == [
        ("go-a", True),
        ("pnpm", True),
    ]


def test_cache_is_saved_at_the_step_of_its_save_action() -> None:
    steps = """{id: c, uses: actions/cache/restore@v4, with: {path: sdk, key: k}},
      {run: install, if: steps.c.outputs.cache-hit != 'true'},
      {uses: actions/cache/save@v4, with: {path: other, key: o}},
      {uses: actions/cache/save@v4, if: always(), with: {path: sdk, key: '${{ steps.c.outputs.cache-primary-key }}'}},
      {run: spoil}"""
    restore, install, save, _ = own_steps(task_of(steps))
    assert (restore.cache.saving_step, restore.cache.spans_task, save.when) == (save.name, False, "always")
    assert "STEPS_C_CACHE_HIT" in install.script


def test_npm_cache_omits_the_logs_that_change_in_every_run() -> None:
    task = task_of("{uses: actions/setup-node@v4, with: {cache: npm}}, {run: x}")
    assert [step.cache.paths for step in own_steps(task) if step.cache] == [("~/.npm/_cacache",)]


def test_cache_is_restored_even_if_the_next_script_is_skipped() -> None:
    steps = "{uses: actions/cache@v4, with: {path: a, key: k}}, {run: x, if: github.ref_type == 'tag'}, {run: y}"
    assert [step.cache is not None for step in what_runs(workflow(steps))["a"]] == [True, False]


def test_release_action_becomes_publish_release_and_later_scripts_return_to_their_image() -> None:
    inputs = "{tag_name: 'v${{ steps.v.outputs.v }}', draft: true, files: \"a/*\\nb\"}"
    result = converted(
        workflow(f"{{id: v, run: x}}, {{uses: softprops/action-gh-release@v2, with: {inputs}}}, {{run: y}}")
    )
    assert lint_pipeline(result.text, actions=None).errors == () and result.text.count("image: buildpack-deps") == 2
    assert all(one in result.text for one in ("RELEASE_TAG", "dep: Publish Release", "{files: [a/*, b], draft: true}"))


@pytest.mark.parametrize("value", ["true", "false", "legacy"])
def test_make_latest_becomes_the_input_latest(value: str) -> None:
    text = converted(workflow(f"{{uses: softprops/action-gh-release@v2, with: {{make_latest: {value}}}}}")).text
    assert lint_pipeline(text, actions=None).errors == ()
    assert ("{latest: legacy}" if value == "legacy" else f"{{latest: '{value}'}}") in text


@pytest.mark.parametrize(
    ("action", "inputs"),
    [
        ("actions/create-release", "tag_name: v1, commitish: '${{ github.sha }}'"),
        ("softprops/action-gh-release", "tag_name: v1"),
    ],
)
@pytest.mark.parametrize("owner", ["actions/", "shogo82148/actions-"])
def test_asset_is_renamed_and_attached_to_the_earlier_draft(action: str, inputs: str, owner: str) -> None:
    asset = "upload_url: '${{ steps.r.outputs.upload_url }}', asset_path: out/a, asset_name: b"
    steps = f"{{id: r, uses: {action}@v1, with: {{{inputs}, draft: true}}}}"
    text = converted(workflow(f"{steps}, {{uses: {owner}upload-release-asset@v1, with: {{{asset}}}}}")).text
    assert lint_pipeline(text, actions=None).errors == ()
    assert 'cp "out/a" "_uploads/b"' in text and "{tag: v1, files: [_uploads/b], draft: true}" in text


@pytest.mark.parametrize("action", COMMAND_ACTIONS)
def test_command_action_passes_lint_and_refuses_an_unknown_input(action: str) -> None:
    needed = {"paambaati": "coverageCommand: a,", "awalsh128": "packages: a,"}.get(action.partition("/")[0], "")
    needed += "command: test," if action == "actions-rs/cargo" else ""
    result = converted(workflow(f"{{uses: {action}@v1, with: {{{needed}}}}}"))
    assert lint_pipeline(result.text, actions=None).errors == ()
    assert "'novel' is not converted" in said(workflow(f"{{uses: {action}@v1, with: {{{needed} novel: 1}}}}"))


@pytest.mark.parametrize(
    ("steps", "todo"),
    [
        (build("tags: a, network: host"), "'network' is not converted"),
        (build("outputs: 'type=local,dest=out'"), "only for an image"),
        (build("tags: '${{ secrets.TOKEN }}/a'"), "write that part literally"),
        (
            "{id: v, run: x}, " + build("tags: 'a:${{ env.V }}'", "env: {V: '${{ steps.v.outputs.v }}'},"),
            "expression of env.V",
        ),
        ("{run: sudo add-apt-repository ppa:a/b && go test}", "the runner had add-apt-repository"),
        (build("secrets: a=b"), "not a stored secret"),
        ("{id: v, run: x}, " + build("tags: a, push: '${{ steps.v.outputs.p }}'"), "write it as a condition"),
        ("{id: v, run: x}, " + build("tags: a", "if: steps.v.outputs.p,"), "only a script can test"),
        ("{uses: docker/metadata-action@v5, with: {images: a, tags: type=pep440}}", "'pep440' is not converted"),
        ("{uses: docker/metadata-action@v5, with: {images: a, tags: 'type=sha,x=1'}}", "'x' of a tag rule"),
        ("{uses: docker/metadata-action@v5, with: {images: a, tags: '{{base_ref}}'}}", "'base_ref' is not converted"),
        (build("secrets: 'a=${{ github.token }}'"), "not a stored secret"),
        ("{uses: erlef/setup-beam@v1, with: {elixir-version: 1.18, otp-version: latest}}", "version of OTP"),
        ("{uses: thedoctor0/zip-release@v1, with: {type: tar}}", "'type' is not converted"),
        ("{uses: softprops/action-gh-release@v2, with: {append_body: true}}", "'append_body' is not converted"),
        ("{uses: ncipollo/release-action@v1, with: {commit: main}}", "'commit' is not converted"),
        ("{uses: actions/upload-release-asset@v1, with: {upload_url: '${{ secrets.U }}'}}", "not from this job"),
        ("{uses: pypa/gh-action-pypi-publish@v1, with: {repository-url: a}}", "only with 'password'"),
        ("{uses: peter-evans/repository-dispatch@v3, with: {token: '${{ secrets.GITHUB_TOKEN }}'}}", "stored 'token'"),
        ("{uses: peaceiris/actions-gh-pages@v4, with: {personal_token: t, keep_files: true}}", "'keep_files' is not"),
        ("{run: x, env: {A B: c}}", "not a valid variable name"),
        ("{run: git push}", "no credentials"),
        ("{uses: ruby/setup-ruby@v1}, {uses: shivammathur/setup-php@v2}, {run: x}", "php needs its official image"),
        ("{run: timeout 5 aws s3 ls}", "the runner had aws, and this task does not: add `awscli: '*'`"),
        ("{run: bundle install}", "the runner had bundle"),
        (
            "{uses: actions/cache/restore@v4, with: {path: a, key: k}}, {id: b, run: x},"
            " {uses: actions/cache/save@v4, if: always() && steps.b.outputs.ok, with: {path: a, key: k}}",
            "only a script can test its condition",
        ),
        ("{run: cargo install a}", "the runner had cargo"),
        ("{run: xvfb-run npm test}", "apt-get install xvfb"),
        ("{run: google-chrome --version}", "the runner had google-chrome"),
        ("{run: sudo service mysql start}", "use 'services'"),
        ("{uses: shivammathur/setup-php@v2, with: {tools: novel}}", "installs novel"),
        ("{uses: actions/setup-go@v5}, {uses: actions/setup-go@v5, with: {go-version: 1.22}}", "another version"),
    ],
)
def test_what_cannot_be_converted_is_a_todo(steps: str, todo: str) -> None:
    assert todo in said(workflow(steps))
