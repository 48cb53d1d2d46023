"""Tests of what `why` tells an operator to do for a task that no agent can take."""

import asyncio

import pytest

from pistage.cli.commands.cluster.serve import _file_of_permissions
from pistage.core.demand import PERMISSIONS
from pistage.core.features import Feature
from tests.support.master.fakes import a_master, an_agent

NEEDS_DOCKER = "name: Test\nimage: busybox\ndocker: true\nrun: docker info\n"
NEEDS_BUILD = "name: Image\nbuild: {context: .}\n"
WITHOUT_PERMISSIONS = tuple(one for one in Feature if one not in PERMISSIONS)
FILE = "/etc/pistage/agent.yaml"


async def remedies_of(api, text):
    run = await api.submit(text)
    async with asyncio.timeout(60):
        while True:
            _, why = await api.call("GET", f"/api/v1/runs/{run['id']}/why")
            if waiting := why["tasks"][0]["waiting"]:
                return waiting["remedies"]


@pytest.mark.parametrize(("text", "setting"), [(NEEDS_BUILD, "allow_build"), (NEEDS_DOCKER, "allow_docker")])
async def test_task_that_lacks_only_a_permission_names_the_line_and_the_file(tmp_path, text, setting):
    async with (
        a_master(tmp_path) as api,
        an_agent(api, features=WITHOUT_PERMISSIONS, runtimes=("host",), config_file="/without/an/engine.yaml"),
        an_agent(api, features=WITHOUT_PERMISSIONS, config_file=FILE),
    ):
        (advice,) = await remedies_of(api, text)
        assert advice["remedy"] == {"code": "enable_setting", "agent": "fake", "setting": setting, "file": FILE}
        assert f"add the line `{setting}: true` to {FILE}" in advice["hint"]


async def test_agent_without_a_file_is_told_the_flag(tmp_path):
    async with a_master(tmp_path) as api, an_agent(api, features=WITHOUT_PERMISSIONS):
        (advice,) = await remedies_of(api, NEEDS_BUILD)
        assert advice["hint"] == "restart the agent fake with `--allow-build`"


async def test_permission_is_not_suggested_if_it_would_not_help(tmp_path):
    async with a_master(tmp_path) as api, an_agent(api, features=WITHOUT_PERMISSIONS, config_file=FILE):
        assert await remedies_of(api, NEEDS_BUILD + "agent: {gpu: 'true'}\n") == []


async def test_cluster_without_agents_is_told_to_add_one(tmp_path):
    async with a_master(tmp_path) as api:
        assert [one["remedy"] for one in await remedies_of(api, NEEDS_BUILD)] == [{"code": "add_agent"}]


def test_file_is_not_named_if_a_flag_or_a_variable_overrides_it(tmp_path, monkeypatch):
    file = tmp_path / "agent.yaml"
    file.write_text("allow_build: false\n")
    assert _file_of_permissions(file, {}) == str(file)
    assert _file_of_permissions(None, {}) == ""
    assert _file_of_permissions(file, {"allow_build": False}) == ""
    monkeypatch.setenv("PISTAGE_ALLOW_BUILD", "false")
    assert _file_of_permissions(file, {}) == ""
