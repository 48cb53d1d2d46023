"""Tests of the `CI_*` and `DRONE_*` environment variables that Drone and Woodpecker plugin images expect.

Their values come from the run, its ID and its parameters.
"""

import re
from dataclasses import replace

import pytest

from pistage.core.ids import make_id, time_of
from pistage.core.plans.plugin_variables import FROM_PARAMETERS, PluginStepInfo, plugin_variables
from tests.support import manual

FACTS = PluginStepInfo(
    run_name="Build", run_number=7, task="main", step="send", workspace="/workspace", created_at=1, started_at=2
)


def test_plugin_variables_describe_the_run() -> None:
    known = plugin_variables(FACTS, {})
    assert (known["CI_PIPELINE_NUMBER"], known["DRONE_BUILD_NUMBER"], known["CI_WORKFLOW_NAME"]) == ("7", "7", "Build")
    assert (known["CI_PIPELINE_STATUS"], known["CI_PIPELINE_EVENT"]) == ("success", "manual")
    assert not [name for name in known if "COMMIT" in name or "REPO" in name]
    later = plugin_variables(replace(FACTS, has_failed=True, is_scheduled=True), {})
    assert (later["CI_PIPELINE_STATUS"], later["CI_PIPELINE_EVENT"]) == ("failure", "cron")


@pytest.mark.parametrize(
    "repository",
    [
        "team/app",
        "https://git.example.org/team/app.git",
        "git@git.example.org:team/app.git",
        "https://x.org/a/team/app/",
    ],
)
def test_repository_is_split_into_owner_and_name_variables(repository: str) -> None:
    known = plugin_variables(FACTS, {"repo": repository})
    assert (known["CI_REPO"], known["CI_REPO_OWNER"], known["DRONE_REPO_NAME"]) == ("team/app", "team", "app")
    assert ("CI_REPO_URL" in known) == ("://" in repository)


def test_branch_or_tag_variable_is_derived_from_the_ref() -> None:
    assert plugin_variables(FACTS, {"ref": "refs/heads/a/b"})["CI_COMMIT_BRANCH"] == "a/b"
    assert plugin_variables(FACTS, {"ref": "refs/tags/v1"})["DRONE_TAG"] == "v1"
    assert plugin_variables(FACTS, {"ref": "refs/heads/a", "branch": "b"})["CI_COMMIT_BRANCH"] == "b"
    assert "CI_COMMIT_BRANCH" not in plugin_variables(FACTS, {"ref": "main"})


@pytest.mark.parametrize(
    ("given", "event", "ref"),
    [
        ({"tag": "v1"}, "tag", "refs/tags/v1"),
        ({"tag": "v1", "event": "tag", "branch": "main"}, "tag", "refs/tags/v1"),
        ({"tag": "v1", "ref": "v1"}, "tag", "refs/tags/v1"),
        ({"ref": "refs/tags/v1", "tag": "", "event": ""}, "tag", "refs/tags/v1"),
        ({"ref": "refs/tags/v1", "event": "push"}, "tag", "refs/tags/v1"),
        ({"ref": "refs/tags/v1", "event": "tag_push"}, "tag", "refs/tags/v1"),
        ({"ref": "refs/tags/v1", "event": "manual"}, "manual", "refs/tags/v1"),
        ({"tag": "latest", "ref": "refs/heads/main"}, "manual", "refs/heads/main"),
        ({"tag": "latest", "event": "push", "branch": "main"}, "push", "refs/heads/main"),
        ({"branch": "refs/heads/main"}, "manual", "refs/heads/main"),
        ({"tag": "refs/heads/main"}, "manual", "refs/heads/main"),
        ({"ref": "refs/pull/7/head"}, "pull_request", "refs/pull/7/head"),
    ],
)
def test_event_and_ref_variables_are_derived_from_each_other(given: dict[str, str], event: str, ref: str) -> None:
    known = plugin_variables(FACTS, given)
    assert (known["DRONE_BUILD_EVENT"], known["DRONE_COMMIT_REF"]) == (event, ref)


def test_pull_request_variable_is_derived_from_the_ref() -> None:
    assert plugin_variables(FACTS, {"ref": "refs/merge-requests/7/head"})["CI_COMMIT_PULL_REQUEST"] == "7"


def test_repository_links_omit_credentials() -> None:
    known = plugin_variables(FACTS, {"repo": "https://ada:secret@x.org/team/app.git"})
    assert (known["DRONE_REPO_LINK"], known["CI_FORGE_URL"]) == ("https://x.org/team/app", "https://x.org")
    known = plugin_variables(FACTS, {"repo": "git@x.org:team/app.git"})
    assert known["CI_REPO_CLONE_URL"] == known["CI_REPO_CLONE_SSH_URL"] == "git@x.org:team/app.git"


def test_id_encodes_its_creation_time() -> None:
    assert time_of(make_id(1_700_000_000_123, bytes(10))) == 1_700_000_000_123


def test_manual_lists_the_plugin_variables_of_each_parameter() -> None:
    rows = [re.findall(r"`(\w+)`", row) for row in re.findall(r"^\| `.*\|$", manual.TEXT, re.MULTILINE)]
    for names, variables in FROM_PARAMETERS:
        assert any({*names, *variables} <= set(row) for row in rows), names
    for repository in ("https://x.org/a/b", "git@x.org:a/b"):
        assert [name for name in plugin_variables(FACTS, {"repo": repository}) if f"`{name}`" not in manual.TEXT] == []


@pytest.mark.parametrize("wrong", ["main", "release/2026.1", "abc1234"])
def test_only_a_hash_is_accepted_as_a_commit(wrong: str) -> None:
    known = plugin_variables(FACTS, {"commit": wrong, "before": wrong, "sha": "0123abcd"})
    assert (known["DRONE_COMMIT_SHA"], known.get("DRONE_COMMIT_BEFORE")) == ("0123abcd", None)
