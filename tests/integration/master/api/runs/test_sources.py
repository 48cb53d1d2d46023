"""Tests of the API features with which users run an existing pipeline again, possibly with changes.

The API returns the pipeline file, parameters and inputs of runs, schedules and actions (reusable pipelines). It can
also preview a schedule and start it manually.
"""

from pathlib import Path

from tests.support.master.fakes import a_master

GREET = """\
# Greets somebody. It takes a name.
name: Greet
with: {who: world, times: 3, loud:}
run: echo {{ .who }} {{ .times }} {{ .loud }}
"""


async def test_run_source_has_the_pipeline_file_and_given_parameters(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        _, run = await api.call("POST", "/api/v1/runs", json={"definition": GREET, "with": {"loud": True}})
        _, source = await api.call("GET", f"/api/v1/runs/{run['id']}/source")
        assert source == {
            "definition": GREET,
            "action": None,
            "start_node": None,
            "with": {"loud": "true"},
            "untrusted": False,
        }
        await api.call("PUT", "/api/v1/actions/Greet", data=GREET)
        _, source = await api.call("GET", f"/api/v1/runs/{run['id']}/source")
        assert source["action"] == "Greet"
        await api.call("PUT", "/api/v1/actions/Greet", data=GREET + "\n")
        _, source = await api.call("GET", f"/api/v1/runs/{run['id']}/source")
        assert source["action"] is None


async def test_paused_schedule_can_be_run_manually(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        schedule = {"cron": "0 2 1 1 *", "with": {"loud": "yes", "times": 1.50}, "enabled": False}
        await api.call("PUT", "/api/v1/schedules/yearly", json={"definition": GREET, "schedule": schedule})
        status, run = await api.call("POST", "/api/v1/schedules/yearly/run")
        assert (status, run["name"], run["started_by"]["name"]) == (201, "Greet", "")
        _, source = await api.call("GET", "/api/v1/schedules/yearly/source")
        assert source == {
            "definition": GREET,
            "action": None,
            "start_node": None,
            "with": {"loud": "yes", "times": 1.5},
            "untrusted": False,
        }
        assert (await api.call("POST", "/api/v1/schedules/other/run"))[0] == 404


async def test_crontab_preview_returns_the_next_times(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        _, shown = await api.call("GET", "/api/v1/crontab?cron=0+0+1+1+*&timezone=Asia/Tokyo&next=2")
        assert [time[4:] for time in shown["next"]] == ["-12-31T15:00:00.000Z"] * 2
        status, refused = await api.call("GET", "/api/v1/crontab?cron=often")
        assert (status, refused["code"]) == (422, "invalid")


async def test_schedule_from_a_pipeline_file_can_be_run_manually(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await api.call("POST", "/api/v1/runs", data="name: Nightly\nrun: date\nschedule: 0 2 * * *\n")
        status, run = await api.call("POST", "/api/v1/schedules/Nightly/run")
        assert (status, run["name"]) == (201, "Nightly")


async def test_actions_expose_their_description_versions_and_dependents(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await api.call("PUT", "/api/v1/actions/Greet", data=GREET)
        await api.call("PUT", "/api/v1/actions/Greet", data=GREET + "description: waves\n")
        await api.call("PUT", "/api/v1/actions/User", data="name: User\nuses: {a: [{dep: Greet}]}\n")
        _, listed = await api.call("GET", "/api/v1/actions")
        assert {one["name"]: one["about"] for one in listed["items"]}["Greet"] == "waves"
        assert all(one["about"] for one in listed["items"] if one["is_predefined"])
        _, versions = await api.call("GET", "/api/v1/actions/Greet/versions")
        assert [one["version"] for one in versions["items"]] == [2, 1]
        _, first = await api.call("GET", "/api/v1/actions/Greet?version=1")
        assert first["text"] == GREET
        assert (await api.call("GET", "/api/v1/actions/Greet?version=3"))[0] == 404
        _, used = await api.call("GET", "/api/v1/actions/Greet/dependents")
        assert used == {"used_by": [{"kind": "action", "name": "User"}]}


async def test_lint_returns_the_inputs_and_triggers_of_a_pipeline_file(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        _, found = await api.call("POST", "/api/v1/lint", data=GREET + "schedule: 0 2 * * *\nafter: [Build]\n")
        assert found["inputs"]["properties"] == {"who": {"default": "world"}, "times": {"default": 3}, "loud": {}}
        assert found["inputs"]["required"] == ["loud"]
        assert found["triggers"] == {"schedules": ["Greet"], "after": ["Build"]}
        _, wrong = await api.call("POST", "/api/v1/lint", data="name: a\nrunn: x\n")
        assert wrong["inputs"] is None
