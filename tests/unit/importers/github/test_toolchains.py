"""The image and the tools that replace a GitHub runner."""

import pytest

from pistage.importers.github.runner import RUNNER_USER, SET_UP_NAME, START_NAME
from pistage.predefined import predefined_actions
from tests.support.core.definition.commits import a_commit, plan_at
from tests.support.importers.imports import all_converted, converted, jobs, said, what_runs, workflow

DEFAULTS = {"node": "<23", "python": "<3.13", "pyyaml": "*", "gh": "*", "go-yq": "*"}
RUNNER = "buildpack-deps:noble"


def machine_of(steps: str, files: dict[str, str] | None = None, job: str = "") -> tuple[str, dict[str, str]]:
    """Return the last step's image, and the tools that are not the defaults."""
    step = what_runs(workflow(f"{{uses: actions/checkout@v4}}, {steps}, {{run: x}}", job), files)["a"][-1]
    return step.context, dict(set(step.tools) - DEFAULTS.items())


def set_up(language: str, version: str) -> str:
    return f"{{uses: actions/setup-{language}@v4, with: {{{language}-version: '{version}'}}}}"


@pytest.mark.parametrize("script", ["./gradlew bundle", "npm run php", "go() { :; }; go", "pip install a", "nc -z a"])
def test_no_word_of_a_script_chooses_the_machine(script: str) -> None:
    step = what_runs(workflow(f"{{run: '{script}'}}", "runs-on: ubuntu-22.04,"))["a"][0]
    assert (step.context, dict(step.tools)) == ("buildpack-deps:jammy", DEFAULTS)


@pytest.mark.parametrize(
    ("language", "version", "expected"),
    [
        ("go", "stable", "*"),
        ("go", "^1.22", "1"),
        ("go", "1.21.x", "1.21"),
        ("go", "1.22.3", "1.22"),
        ("node", "", "22"),
        ("node", "lts/Iron", "20"),
        ("node", "v20.1.2", "20"),
        ("node", "^20.1 || ^22.2", "22"),
        ("node", ">=18 <21.0.0", "20"),
        ("node", ">=18", "24"),
        ("python", ">=3.9,<3.13", "3.12"),
        ("python", ">=3.9, <4.0", "3"),
        ("python", "~=3.12.1", "3.12"),
        ("python", "==3.12.*", "3.12"),
        ("python", "3.10", "3.10"),
        ("java", "1.8", "8"),
        ("java", "21.0.2", "21"),
    ],
)
def test_set_up_action_becomes_a_tool(language: str, version: str, expected: str) -> None:
    image, tools = machine_of(set_up(language, version))
    assert (image, tools[language]) == (RUNNER, expected)


@pytest.mark.parametrize(
    ("steps", "files", "image", "tools"),
    [
        (f"{set_up('node', '20')}, {set_up('java', '21')}", {}, RUNNER, {"node": "20", "java": "21", "maven": "3"}),
        (
            "{uses: actions/setup-go@v5, with: {go-version-file: go.mod}}",
            {"go.mod": "go 1.22.3"},
            RUNNER,
            {"go": "1.22"},
        ),
        ("{run: make}", {"go.mod": "", "Cargo.toml": ""}, RUNNER, {"go": "1.26", "rust": "1.96"}),
        ("{run: make, working-directory: api}", {"api/go.mod": "go 1.23.1"}, RUNNER, {"go": "1.23"}),
        ("{run: make}", {"go.mod": "go 1.18"}, RUNNER, {"go": "1.26"}),
        ("{run: make}", {"pom.xml": "<release>21</release>"}, RUNNER, {"java": "21", "maven": "3"}),
        ("{run: make}", {"pom.xml": "<release>8</release>"}, RUNNER, {"java": "17", "maven": "3"}),
        ("{uses: actions/setup-go@v5}", {}, RUNNER, {"go": "1.26"}),
        ("{uses: ruby/setup-ruby@v1}", {"Gemfile": "ruby '3.2.2'"}, "ruby:3.2.2", {}),
        ("{uses: ruby/setup-ruby@v1}", {}, "ruby:3.4", {}),
        ("{run: x, working-directory: api}", {"api/pom.xml": ""}, RUNNER, {"java": "17", "maven": "3"}),
        ("{uses: golangci/golangci-lint-action@v8}", {}, RUNNER, {"go": "*"}),
        (set_up("dotnet", "8.x"), {}, "mcr.microsoft.com/dotnet/sdk:8.0", {}),
        (
            f"{{uses: ruby/setup-ruby@v1}}, {set_up('go', '1.24')}",
            {".ruby-version": "3.3.1"},
            "ruby:3.3.1",
            {"go": "1.24"},
        ),
        (
            "{uses: erlef/setup-beam@v1, with: {elixir-version: 1.18.x, otp-version: 27.3}}",
            {},
            "elixir:1.18-otp-27",
            {},
        ),
        ("{run: composer install}", {"composer.json": "{}"}, "php:8.3", {}),
        (set_up("node", "20"), {"composer.json": "{}"}, RUNNER, {"node": "20"}),
        ("{uses: dtolnay/rust-toolchain@1.80.1, with: {components: clippy}}", {}, RUNNER, {"rust": "1.80"}),
        (
            "{uses: dtolnay/rust-toolchain@stable}",
            {"rust-toolchain.toml": 'channel = "1.85.0"'},
            RUNNER,
            {"rust": "1.85"},
        ),
        ("{uses: dtolnay/rust-toolchain@stable}", {"rust-toolchain": "nightly\n"}, "rust:1.96", {}),
        ("{uses: dtolnay/rust-toolchain@stable, with: {targets: wasm32-wasip1}}", {}, "rust:1.96", {}),
        ("{uses: dtolnay/rust-toolchain@stable}, {run: rustup show}", {}, "rust:1.96", {}),
        ("{uses: dtolnay/rust-toolchain@stable}, {uses: dtolnay/rust-toolchain@nightly}", {}, "rust:1.96", {}),
        ("{run: rustup target add a}", {}, "rust:1.96", {}),
        ("{run: 'x # rustup is not used'}", {}, RUNNER, {}),
        ("{uses: actions-rs/cargo@v1, with: {command: test, toolchain: nightly}}", {}, "rust:1.96", {}),
        ("{run: cargo +beta test}", {"Cargo.toml": ""}, "rust:1.96", {}),
    ],
)
def test_actions_and_manifests_choose_the_machine(steps: str, files, image: str, tools: dict[str, str]) -> None:
    assert machine_of(steps, files) == (image, tools)


@pytest.mark.parametrize(
    ("action", "versions", "mode"),
    [("v5", "1.22, 1.23", "auto"), ("v6", "1.22, 1.23", None), ("v6", "1.24.0, 1.24.5", None)],
)
def test_go_matrix_keeps_its_versions_and_downloads_others_only_if_the_action_did(
    action: str, versions: str, mode: str | None
) -> None:
    step = set_up("go", "${{ matrix.v }}").replace("v4", action)
    found = what_runs(workflow(f"{step}, {{run: x}}", f"strategy: {{matrix: {{v: [{versions}]}}}},"))
    assert [(dict(one.tools)["go"], one.env.get("GOTOOLCHAIN")) for (one,) in found.values()] == [
        (version, mode) for version in versions.split(", ")
    ]


def test_two_jobs_share_one_list_of_programs() -> None:
    text = converted(workflow() + "  b: {runs-on: ubuntu-latest, steps: [{run: y}]}\n").text
    seconds = [list(task.steps())[1] for task in plan_at(a_commit(text)).tasks]
    assert text.count("netcat-openbsd") == 1
    assert [(one.name, "netcat-openbsd" in one.script) for one in seconds] == [(SET_UP_NAME, True)] * 2


def test_only_the_installation_runs_as_root() -> None:
    (task,) = plan_at(a_commit(converted(workflow()).text)).tasks
    users = [(step.name, step.user) for step in task.steps()]
    assert users == [(START_NAME, RUNNER_USER), (SET_UP_NAME, "root"), ("x", RUNNER_USER)]
    assert not task.needs_engine


def test_programs_are_cached_for_one_image_before_any_step_of_the_job_runs() -> None:
    (task,) = plan_at(a_commit(converted(workflow()).text)).tasks
    (cache,) = [step.cache for step in task.steps() if step.cache]
    assert cache.is_exact_only and "/var/lib/dpkg/status" in cache.files
    assert not cache.spans_task and not cache.saving_step


def test_container_after_a_release_is_set_up_again() -> None:
    text = converted(workflow("{run: x}, {uses: softprops/action-gh-release@v2}, {run: y}, {run: z}")).text
    (task,) = plan_at(a_commit(text), actions=predefined_actions()).tasks
    last = list(task.steps())[-4:]
    assert [step.name for step in last] == [START_NAME, SET_UP_NAME, "y", "z"]
    assert len({step.context for step in last}) == 1 and task.context_of(last[0]).image == RUNNER


@pytest.mark.parametrize(("job", "image"), [("container: own,", ""), ("", "own")])
def test_own_image_gets_only_the_tools_of_set_up_actions(job: str, image: str) -> None:
    text = workflow(f"{set_up('node', '20')}, {{run: aws s3 ls}}", job)
    (file,) = all_converted(text, {"go.mod": ""}, image)
    (task,) = plan_at(a_commit(file.text)).tasks
    assert [(task.context_of(step).image, step.tools) for step in task.steps()] == [("own", (("node", "20"),))]
    assert ("shell: bash -e" in file.text) == bool(image)
    assert [step.user for step in task.steps()] == [None]


def test_library_that_starts_a_browser_is_reported() -> None:
    files = {"package.json": '{"devDependencies": {"puppeteer": "24"}}'}
    assert "package.json names puppeteer, but the image has no browser" in said(workflow(), "changed", files)


def test_version_files_are_found_below_the_path_of_a_checkout_only_in_its_job() -> None:
    set_up = "{uses: actions/setup-node@v4, with: {node-version-file: app/.nvmrc}}, {run: x}"
    moved = f"steps: [{{uses: actions/checkout@v4, with: {{path: ./app}}}}, {set_up}]"
    assert said(jobs(a=moved), files={".nvmrc": "20"}) == ""
    assert "app/.nvmrc" in said(jobs(a=moved, b=f"steps: [{set_up}]"), files={".nvmrc": "20"})
