"""Tests of the environment variables that describe a run's repository, ref and commit to steps and plugins.

These values are the run's Git context. A pipeline file cannot override them.
"""

import re
from collections.abc import Mapping
from typing import Any

from pistage.agent.attempt.env_vars import step_environment
from pistage.core.plans.git import Checkout, GitEvent, GitFacts, RemoteTree
from pistage.core.plans.git_variables import git_variables
from pistage.core.plans.plan import Parameter
from tests.support.agent.fake_master import an_assign, script, task
from tests.support.master.repositories import a_pull_request, a_push
from tests.support.paths import ROOT

RUN_URL = "https://ci.example.org/runs/1"


def variables(git: GitFacts | None, handed: Mapping[str, str] | None = None, **fields: Any) -> Mapping[str, str]:
    step = script("true", **fields)
    assign = an_assign(task(step, checkout=git and Checkout()), git=git, run_url=RUN_URL)
    return step_environment(assign, step, "a", now_ms=0, handed=handed)


def test_step_cannot_override_git_variables() -> None:
    claims = {"PISTAGE_GIT_BRANCH": "main", "CI": "false"}
    env = variables(a_pull_request(7), claims, env=claims)
    names = ("EVENT", "BRANCH", "REF", "PULL_REQUEST", "PULL_REQUEST_BASE")
    assert [env[f"PISTAGE_GIT_{name}"] for name in names] == ["pull_request", "", "refs/pull/7", "7", "main"]
    assert (env["CI"], env["PISTAGE_RUN_URL"]) == ("true", RUN_URL)


def test_run_without_git_context_has_only_the_run_url() -> None:
    assert [name for name in variables(None) if re.search("GIT|URL|^CI", name)] == ["PISTAGE_RUN_URL"]
    assert variables(None, is_plugin=True)["CI_PIPELINE_URL"] == RUN_URL


def test_commit_message_is_truncated_and_stripped_of_nul_bytes() -> None:
    env = variables(a_push(message="a\0b" + "c" * 200_000), is_plugin=True)
    assert env["PISTAGE_GIT_MESSAGE"] == env["CI_COMMIT_MESSAGE"] == "ab" + "c" * 1997


def test_plugin_settings_cannot_override_git_variables() -> None:
    parameters = tuple(Parameter(name=name, value="x/y", origin="") for name in ("tag", "repo", "deploy_to"))
    claims = {"CI_COMMIT_TAG": "v1", "DRONE_BRANCH": "main", "CI_REPO": "x/y"}
    git = a_push("topic", url="https://git.example.org/shop/prices")
    env = variables(git, claims, is_plugin=True, env=claims, parameters=parameters)
    names = ("CI_COMMIT_TAG", "DRONE_BRANCH", "CI_REPO", "CI_PIPELINE_EVENT", "CI_COMMIT_SHA", "DRONE_DEPLOY_TO")
    assert [env.get(name) for name in names] == [None, "topic", "shop/prices", "push", git.commit, "x/y"]


def test_git_config_variables_of_a_step_are_preserved() -> None:
    env = variables(a_push(), env={"GIT_CONFIG_COUNT": "1", "GIT_CONFIG_KEY_0": "user.name"})
    assert [env[f"GIT_CONFIG_{name}"] for name in ("COUNT", "KEY_0", "KEY_1")] == ["2", "user.name", "safe.directory"]


def test_only_a_local_run_gets_the_lfs_filters_without_asking() -> None:
    tree = RemoteTree(repository="prices", repository_id="1", user="ada", bundle="")
    assert "filter.lfs.clean" in variables(a_push(event=GitEvent.LOCAL)).values()
    assert "filter.lfs.clean" not in variables(a_push(event=GitEvent.LOCAL, remote=tree)).values()


def test_every_git_variable_is_documented() -> None:
    text = (ROOT / "docs/guides/checkout.md").read_text()
    assert set(re.findall(r"`(PISTAGE_GIT_\w+|CI)`", text)) == set(git_variables(a_push()))
