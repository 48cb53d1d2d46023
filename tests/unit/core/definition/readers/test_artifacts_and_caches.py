"""Tests of parsing the pipeline file keys for artifacts, test reports and caches.

`artifacts` and `reports` store a task's files, `files` fetches the artifacts of other tasks, and `cache` keeps
directories between runs. A runtime expression is a template that is evaluated during the run.
"""

import json

import pytest

from pistage.core import limits
from pistage.core.codec import from_json, to_json
from pistage.core.definition import lint_pipeline
from pistage.core.definition.planner.runtime_expressions import NeededTask, ResolutionError, resolve_task
from pistage.core.model import State
from pistage.core.paths.patterns import PathPatternError, clean_pattern
from pistage.core.plans.artifacts_and_caches import Artifact, Cache, FilesFrom, KeepWhen, ReportPaths
from pistage.core.plans.plan import Plan, Task
from pistage.core.plans.resolved_tasks import with_runtime_values
from tests.support.core.definition.documents import only_step, only_task, plan_of, refused

TEXT = """
name: a
image: i
uses:
  build:
    outputs: [version]
    artifacts: {dist: dist/, 'test report': [report.html, 'logs/**/*.txt']}
    steps: [{run: x}]
  use:
    needs: [build]
"""


ALONE = {"steps": [{"run": "x"}]}


def use_of(**keys: object) -> Task:
    return plan_of(document(**keys)).task_of("use")


def document(**keys: object) -> str:
    return TEXT + "".join(f"    {key}: {json.dumps(value)}\n" for key, value in (ALONE | keys).items())


def message(text: str, actions: dict[str, str] | None = None) -> str:
    (finding,) = refused(text, actions)
    return f"{finding['message']} | {finding['hint']}"


def test_an_artifact_is_a_path_a_list_or_a_mapping() -> None:
    plan = plan_of(document())
    assert plan.task_of("build").artifacts == (
        Artifact(name="dist", paths=("dist",)),
        Artifact(name="test report", paths=("report.html", "logs/**/*.txt"), needs_each_path=True),
    )
    assert from_json(Plan, to_json(Plan, plan)) == plan
    asked = {"paths": "out/", "exclude": ["out/tmp"], "when": "always", "keep": "30d", "every": "10m", "resume": True}
    assert use_of(artifacts={"a": asked | {"missing": "ignore"}}).artifacts == (
        Artifact(
            name="a",
            paths=("out",),
            exclude=("out/tmp",),
            when=KeepWhen.ALWAYS,
            keep_s=30 * 86_400,
            every_s=600,
            is_resumed=True,
            may_be_missing=True,
        ),
    )


def test_keep_forever_is_the_longest_retention() -> None:
    (artifact,) = use_of(artifacts={"a": {"paths": "x", "keep": "forever"}}).artifacts
    assert artifact.keep_s == limits.KEEP_FOREVER_S
    assert use_of(artifacts={"a": {"paths": "x", "keep": "99999999d"}}).artifacts[0].keep_s == limits.KEEP_FOREVER_S


def test_files_refers_to_artifacts_of_needed_tasks() -> None:
    task = use_of(files={"in/": "build.dist", ".": "build.test report"})
    assert task.files == (
        FilesFrom(directory="in", task="build", artifact="dist", is_required=True),
        FilesFrom(directory="", task="build", artifact="test report", is_required=True),
    )


@pytest.mark.parametrize(
    "keys", [{"artifacts": {"a": "x"}}, {"files": {"x": "build.dist"}}, {"reports": {"junit": "x"}}]
)
def test_containers_of_a_task_with_files_share_their_workspace(keys: dict[str, object]) -> None:
    assert use_of(**keys).shares_workspace and not use_of().shares_workspace
    assert "remove 'workspace: own'" in message(document(workspace="own", **keys))


def test_reports_are_paths_grouped_by_kind() -> None:
    task = use_of(reports={"junit": "target/*.xml", "coverage": ["a.lcov", "b.out"]})
    assert task.reports == ReportPaths(junit=("target/*.xml",), coverage=("a.lcov", "b.out"), decides=True)


def test_single_step_file_can_have_artifacts_reports_and_a_cache() -> None:
    task = only_task("name: a\nimage: i\nrun: x\nartifacts: {a: b}\nreports: {junit: c}\ncache: {paths: d, key: e}\n")
    assert task.artifacts and task.reports and next(iter(task.steps())).cache == Cache(paths=("d",), key="e")


def test_a_cache_may_be_anywhere_in_a_container() -> None:
    asked = "{paths: [/root/.npm/, ~/.m2, node_modules], key: node22, files: package-lock.json}"
    step = only_step(f"name: a\nimage: i\nrun: x\ncache: {asked}\n")
    assert step.cache == Cache(
        paths=("/root/.npm", "~/.m2", "node_modules"),
        key="node22",
        files=("package-lock.json",),
        is_exact_by_default=True,
    )


@pytest.mark.parametrize(
    ("text", "clean"),
    [("dist/", "dist"), ("./a//b", "a/b"), (".", "."), ("./", "."), ("**/*.xml", "**/*.xml"), (" a", " a"), ("…", "…")],
)
def test_paths_are_normalized(text: str, clean: str) -> None:
    assert clean_pattern(text) == clean


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("/workspace/dist", "is absolute"),
        ("~/x", "in a home directory"),
        ("../a", "contains '..'"),
        ("a/..", "contains '..'"),
        ("!a", "starts with '!'"),
        ("a\nb", "control character"),
        ("a" * 5_000, "too long"),
    ],
)
def test_invalid_or_escaping_path_is_rejected(text: str, problem: str) -> None:
    with pytest.raises(PathPatternError, match=problem):
        clean_pattern(text)


@pytest.mark.parametrize("text", ["/", "~", "~/", "//"])
def test_cache_cannot_be_the_root_or_home_directory(text: str) -> None:
    with pytest.raises(PathPatternError, match="whole root or home directory"):
        clean_pattern(text, may_be_anywhere=True)


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"artifacts": "dist/"}, "artifacts must be a mapping of names to paths"),
        ({"artifacts": {"a": None}}, "the artifact 'a' has no paths"),
        ({"artifacts": {"a": []}}, "has no paths"),
        ({"artifacts": {"a": "/workspace/dist/x"}}, "is absolute | write it below /workspace: dist/x"),
        ({"artifacts": {"a": ["b", "!c"]}}, "list the files to omit in 'exclude'"),
        ({"artifacts": {"a.b": "x"}}, "'a.b' is not a valid artifact name"),
        ({"artifacts": {"Report": "x", "report": "y"}}, "collide on some file systems"),
        ({"artifacts": {"a": {"paths": "x", "every": "1s"}}}, "must be a duration from 10s to 7d"),
        ({"artifacts": {"a": {"paths": "x", "keep": "for ever"}}}, "must be a duration or forever"),
        ({"artifacts": {"a": {"paths": "x", "when": "allways"}}}, "did you mean 'always'?"),
        ({"artifacts": {"a": {"paths": "x", "missing": True}}}, "must be fail or ignore"),
        ({"artifacts": {"a": {"path": "x"}}}, "did you mean 'paths'?"),
        ({"files": {"in": "build"}}, "does not name a task's artifact"),
        ({"files": {"in": "other.dist"}}, "'needs' does not list 'other' | it needs build"),
        ({"files": {"in": "build.dits"}}, "declares no artifact 'dits' | its artifacts are dist, test report"),
        ({"files": {"in/": "build.dist", "./in": "build.test report"}}, "two artifacts go to the directory './in'"),
        ({"files": {"/in": "build.dist"}}, "the directory '/in' in files is absolute"),
        ({"files": {"i*": "build.dist"}}, "write the name of one directory"),
        ({"reports": "junit.xml"}, "reports must be a mapping with 'junit' or 'coverage'"),
        ({"reports": {"junits": "x"}}, "did you mean 'junit'?"),
        ({"cache": {"paths": "x", "key": "a", "save": "step"}}, "without 'save'"),
        ({"artifacts": {"a": {"paths": "x", "keep": "{{ .needs.build.outputs.version }}"}}}, "too late for this key"),
    ],
)
def test_invalid_artifacts_files_and_reports_are_rejected(keys: dict[str, object], expected: str) -> None:
    assert any(expected in f"{one['message']} | {one['hint']}" for one in refused(document(**keys)))


@pytest.mark.parametrize(
    ("cache", "expected"),
    [
        ("{paths: x}", "a cache has no 'key'"),
        ("{key: x}", "a cache has no 'paths'"),
        ("x", "must be a mapping"),
        ("{paths: /, key: x}", "matches the whole root or home directory"),
        ("{paths: x, key: ' '}", "cache.key is empty"),
        ("{paths: [a/../b], key: x}", "contains '..'"),
        (f"{{paths: x, key: {'k' * 501}}}", "has 501 characters"),
    ],
)
def test_invalid_cache_is_rejected(cache: str, expected: str) -> None:
    assert expected in message(f"name: a\nimage: i\nrun: x\ncache: {cache}\n")


def test_cache_keys_and_paths_may_be_runtime_expressions() -> None:
    steps = [{"run": "x", "cache": {"paths": ["c-{{ .matrix.v }}"], "key": "k{{ .matrix.v }}", "files": "l"}}]
    artifacts = {"a": {"paths": "p/{{ .matrix.v }}/", "exclude": ["{{ .needs.build.outputs.version }}"]}}
    reports = {"junit": "{{ .matrix.v }}.xml"}
    use = use_of(steps=steps, matrix={"v": ["1.20"]}, artifacts=artifacts, reports=reports)
    left = NeededTask(name="build", state=State.SUCCEEDED, outputs='{"version": "./7/"}')
    (leg,) = resolve_task(use, [left]).legs or ()
    made = with_runtime_values(use, leg.task.values)
    assert next(iter(made.steps())).cache == Cache(
        paths=("c-1.20",), key="k1.20", files=("l",), is_exact_by_default=True
    )
    assert made.artifacts == (Artifact(name="a", paths=("p/1.20",), exclude=("7",)),)
    assert made.reports == ReportPaths(junit=("1.20.xml",), decides=True)


@pytest.mark.parametrize("version", ["../x", "/etc", ""])
def test_runtime_path_outside_the_workspace_fails_the_task(version: str) -> None:
    task = use_of(artifacts={"a": "{{ .needs.build.outputs.version }}"})
    left = NeededTask(name="build", state=State.SUCCEEDED, outputs=json.dumps({"version": version}))
    with pytest.raises(ResolutionError, match="of its files"):
        resolve_task(task, [left])


def test_caller_must_declare_the_artifacts_and_reports_of_an_action() -> None:
    action = "name: B\nuses: {m: {artifacts: {a: x}, reports: {junit: y}, steps: [{image: i, run: x}]}}\n"
    use = "name: a\nuses: {m: {artifacts: {b: x}, steps: [{dep: B}]}}\n"
    found = [str(one["message"]) for one in refused(use, {"B": action})]
    assert ["produces the artifact 'a'" in found[0], "has 'reports'" in found[1]] == [True, True]
    use = "name: a\nuses: {m: {artifacts: {a: x}, reports: {junit: z}, steps: [{dep: B}]}}\n"
    assert plan_of(use, {"B": action}).tasks[0].reports == ReportPaths(junit=("z",), decides=True)
    beside = "name: a\nuses: {m: [{dep: B, cache: {paths: x, key: y}}]}\n"
    assert "'cache' has no effect on a step with 'dep'" in message(beside, {"B": "name: B\nimage: i\nrun: x\n"})


def test_pipeline_json_supports_artifacts_and_caches() -> None:
    step = {"image": "i", "cache": {"paths": "~/x", "key": "k-{{ .matrix.v }}"}, "settings": {"a-b": [1, 2]}}
    first = {"name": "t", "steps": [step], "matrix": {"v": [1]}, "artifacts": {"out": "a-{{ .matrix.v }}"}}
    then = {"name": "u", "dependencies": ["t"], "files": {"in": "t.out"}, "steps": [{"image": "i"}]}
    plan = plan_of(json.dumps({"name": "a", "pipelineTasks": [first, then]}))
    (leg,) = resolve_task(plan.tasks[0], []).legs or ()
    made = with_runtime_values(plan.tasks[0], leg.task.values)
    made_step = next(iter(made.steps()))
    assert (made_step.cache, made.artifacts[0].paths) == (Cache(paths=("~/x",), key="k-1"), ("a-1",))
    assert made_step.env == {"PLUGIN_A_B": "1,2"} and made_step.is_plugin
    assert plan.tasks[1].files == (FilesFrom(directory="in", task="t", artifact="out", is_required=True),)


def test_lint_accepts_paths_from_run_parameters() -> None:
    text = "name: a\nimage: i\nrun: x\nartifacts: {a: '{{ .where }}'}\ncache: {paths: '{{ .p }}', key: '{{ .k }}'}\n"
    result = lint_pipeline(text, actions=None)
    assert result.findings == () and result.parameters_needed == ("k", "p", "where")


@pytest.mark.parametrize("first", ["paths: [a]", "modules: a"])
def test_touch_beside_the_artifacts_gets_a_hint_that_works(first: str) -> None:
    start = "name: a\nimage: i\nrun: x\n"
    (finding,) = lint_pipeline(f"{start}artifacts: {{{first}, touch: false}}", actions=None).findings
    assert only_task(start + finding.hint.removeprefix("write ")).artifacts[0].keeps_times
    assert only_task(f"{start}artifacts: {{{first}, touch: b}}").artifacts[1].name == "touch"


def test_step_of_a_cache_must_follow_in_its_container() -> None:
    text = "name: a\nimage: i\ntasks: {t: [{name: a, run: x}, {run: y, cache: {paths: o, key: k, step: %s}}, %s]}"
    task = only_task(text % ("b", "{name: b, run: z}"))
    assert [step.cache.saving_step for step in task.steps() if step.cache] == ["b"]
    for wrong in (("a", "{run: z}"), ("b", "{name: b, image: j, run: z}")):
        assert [one["code"] for one in refused(text % wrong)] == ["unknown-step"]


def test_step_of_an_artifact_must_exist_and_excludes_checkpoints() -> None:
    text = "name: a\nimage: i\ntasks: {t: {steps: [{run: x}, {name: b, run: y}], artifacts: {o: {paths: o, %s}}}}"
    task = only_task(text % "step: b")
    assert task.artifacts[0].steps == (list(task.steps())[1].id,)
    assert [one["code"] for one in refused(text % "step: c, every: 10m")] == ["no-effect", "unknown-step"]


def test_the_hint_for_an_exclusion_in_a_cache_names_no_key_that_caches_lack() -> None:
    with pytest.raises(PathPatternError) as caught:
        clean_pattern("!deps/own", may_be_anywhere=True)
    assert caught.value.hint == "name only the paths to include"
